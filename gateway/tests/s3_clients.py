#!/usr/bin/env python3
"""Exercises an S3 endpoint with boto3 and with hand-made requests, as clients do, and as clients should not.

usage: s3_clients.py ENDPOINT ACCESS_KEY SECRET_KEY [--region R] [--domain D] [--big BYTES] [--only SUBSTRING]
                     [--other-access-key K --other-secret-key S]

Exit status 0 when every check passed. Every bucket that it makes begins with `clients-` and is removed again.
"""

import argparse
import base64
import datetime
import hashlib
import hmac
import http.client
import io
import os
import random
import socket
import sys
import threading
import time
import traceback
import urllib.parse
import zlib

import boto3
import botocore
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

PART = 5 << 20
CHECKS = []


def check(function):
    CHECKS.append(function)
    return function


class World:
    """The endpoint, and a bucket of its own for each check."""

    def __init__(self, arguments):
        self.arguments = arguments
        self.url = urllib.parse.urlsplit(arguments.endpoint)
        self.region = arguments.region
        self.s3 = self.client()
        self.bucket = None

    def client(self, key=None, secret=None, **options):
        options.setdefault("signature_version", "s3v4")
        options.setdefault("s3", {"addressing_style": "path"})
        options.setdefault("retries", {"max_attempts": 1})
        if options["signature_version"] is None:
            del options["signature_version"]
        return boto3.client(
            "s3",
            endpoint_url=self.arguments.endpoint,
            region_name=self.region,
            aws_access_key_id=key or self.arguments.access_key,
            aws_secret_access_key=secret or self.arguments.secret_key,
            config=Config(**options),
        )

    def connection(self):
        kind = http.client.HTTPSConnection if self.url.scheme == "https" else http.client.HTTPConnection
        return kind(self.url.netloc, timeout=60)

    def request(self, method, target, headers=None, body=None):
        connection = self.connection()
        connection.request(method, target, body=body, headers=headers or {})
        response = connection.getresponse()
        content = response.read()
        connection.close()
        return response, content

    def sign(self, method, path, headers=None, payload="UNSIGNED-PAYLOAD", query=None, secret=None, key=None,
             date=None, region=None, host=None):
        """SigV4 by hand: the headers to send, and what chunks are signed with."""
        now = date or datetime.datetime.now(datetime.timezone.utc)
        stamp, day = now.strftime("%Y%m%dT%H%M%SZ"), now.strftime("%Y%m%d")
        scope = f"{day}/{region or self.region}/s3/aws4_request"
        headers = {name.lower(): value for name, value in (headers or {}).items()}
        headers.update({"host": host or self.url.netloc, "x-amz-date": stamp, "x-amz-content-sha256": payload})
        names = sorted(headers)
        pairs = sorted((query or {}).items())
        text = "&".join(f"{urllib.parse.quote(k, safe='~')}={urllib.parse.quote(v, safe='~')}" for k, v in pairs)
        canonical = "\n".join(
            [method, urllib.parse.quote(path, safe="/~"), text]
            + [f"{name}:{headers[name].strip()}" for name in names]
            + ["", ";".join(names), payload]
        )
        to_sign = "\n".join(["AWS4-HMAC-SHA256", stamp, scope, hashlib.sha256(canonical.encode()).hexdigest()])
        signing = ("AWS4" + (secret or self.arguments.secret_key)).encode()
        for piece in scope.split("/"):
            signing = hmac.new(signing, piece.encode(), hashlib.sha256).digest()
        signature = hmac.new(signing, to_sign.encode(), hashlib.sha256).hexdigest()
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={key or self.arguments.access_key}/{scope}, "
            f"SignedHeaders={';'.join(names)}, Signature={signature}"
        )
        target = urllib.parse.quote(path, safe="/~") + (f"?{text}" if text else "")
        return target, headers, (signing, stamp, scope, signature)

    def raw(self, method, path, headers=None, body=None, extra=None, **options):
        target, signed, _ = self.sign(method, path, headers, **options)
        signed.update(extra or {})
        return self.request(method, target, signed, body)

    def put(self, key, body=b"", **options):
        return self.s3.put_object(Bucket=self.bucket, Key=key, Body=body, **options)

    def get(self, key, **options):
        return self.s3.get_object(Bucket=self.bucket, Key=key, **options)["Body"].read()

    def absent(self, key):
        expect_error("404", lambda: self.s3.head_object(Bucket=self.bucket, Key=key))


def expect_error(code, call):
    try:
        call()
    except ClientError as error:
        found = error.response["Error"]["Code"]
        assert found == code, f"expected {code}, got {found}: {error}"
        return error.response
    raise AssertionError(f"expected {code}, but it succeeded")


def expect_status(pair, status, code=None):
    response, content = pair
    assert response.status == status, f"expected {status}, got {response.status}: {content[:500]}"
    assert code is None or f"<Code>{code}</Code>".encode() in content, f"expected {code}: {content[:500]}"
    assert response.getheader("x-amz-request-id"), "no x-amz-request-id"
    return response, content


def crc32(data):
    return base64.b64encode(zlib.crc32(data).to_bytes(4, "big")).decode()


def noise(size, seed=1):
    return random.Random(seed).randbytes(size)


# --- buckets -------------------------------------------------------------------------------------------------------


@check
def buckets_are_made_found_and_removed(w):
    name = w.bucket
    assert name in [bucket["Name"] for bucket in w.s3.list_buckets()["Buckets"]]
    assert w.s3.head_bucket(Bucket=name)["ResponseMetadata"]["HTTPStatusCode"] == 200
    location = w.s3.get_bucket_location(Bucket=name)["LocationConstraint"]
    assert location == (None if w.region == "us-east-1" else w.region), location
    assert "Status" not in w.s3.get_bucket_versioning(Bucket=name)
    grants = w.s3.get_bucket_acl(Bucket=name)["Grants"]
    assert [grant["Permission"] for grant in grants] == ["FULL_CONTROL"], grants
    again = lambda: w.s3.create_bucket(Bucket=name, **constraint(w))
    if w.region == "us-east-1":
        assert again()["Location"] == f"/{name}"
    else:
        expect_error("BucketAlreadyOwnedByYou", again)
    elsewhere = {"CreateBucketConfiguration": {"LocationConstraint": "mars-north-1"}}
    expect_error("IllegalLocationConstraintException", lambda: w.s3.create_bucket(Bucket=name + "-x", **elsewhere))
    expect_status(w.raw("PUT", "/Bad_Name"), 400, "InvalidBucketName")
    w.put("a", b"1")
    expect_error("BucketNotEmpty", lambda: w.s3.delete_bucket(Bucket=name))
    w.s3.delete_object(Bucket=name, Key="a")
    w.s3.delete_bucket(Bucket=name)
    expect_error("404", lambda: w.s3.head_bucket(Bucket=name))
    expect_error("NoSuchBucket", lambda: w.s3.list_objects_v2(Bucket=name))
    expect_error("NoSuchBucket", lambda: w.s3.put_object(Bucket=name, Key="k", Body=b"x"))
    expect_error("NoSuchBucket", lambda: w.s3.delete_bucket(Bucket=name))
    w.s3.create_bucket(Bucket=name, **constraint(w))
    w.put("a", b"anew")
    assert w.get("a") == b"anew"


@check
def a_bucket_in_the_host_is_taken_for_nothing_else(w):
    name = f"{w.bucket}-key"
    at = {"host": f"{w.bucket}.{w.arguments.domain or 'localhost'}:{w.url.port or 80}"}
    answers = [w.raw("PUT", f"/{name}", {"content-length": "0"}, **at), w.raw("GET", "/", query={"list-type": "2"}, **at),
               w.raw("DELETE", f"/{name}", **at)]
    if w.arguments.domain:
        assert [response.status for response, _ in answers] == [200, 200, 204], answers
        assert f"<Key>{name}</Key>".encode() in answers[1][1], answers
    else:
        for answer in answers:
            assert b"`domain`" in expect_status(answer, 400, "InvalidRequest")[1], answer
    assert name not in [bucket["Name"] for bucket in w.s3.list_buckets()["Buckets"]]


def constraint(w):
    if w.region == "us-east-1":
        return {}
    return {"CreateBucketConfiguration": {"LocationConstraint": w.region}}


@check
def questions_that_have_no_answer_are_answered_clearly(w):
    for code, call in [
        ("NoSuchBucketPolicy", w.s3.get_bucket_policy),
        ("NoSuchLifecycleConfiguration", w.s3.get_bucket_lifecycle_configuration),
        ("NoSuchTagSet", w.s3.get_bucket_tagging),
        ("NoSuchCORSConfiguration", w.s3.get_bucket_cors),
    ]:
        expect_error(code, lambda: call(Bucket=w.bucket))
    w.put("k", b"x")
    assert w.s3.get_object_tagging(Bucket=w.bucket, Key="k")["TagSet"] == []
    assert w.s3.get_object_acl(Bucket=w.bucket, Key="k")["Grants"][0]["Permission"] == "FULL_CONTROL"


# --- objects -------------------------------------------------------------------------------------------------------


@check
def objects_of_many_sizes_come_back(w):
    for size in [0, 1, 15, 3904, 3905, 40_000, 65_536, 1_000_003, (10 << 20) - 1, 10 << 20, (10 << 20) + 1, 23 << 20]:
        data = noise(size, size)
        tag = w.put(f"size/{size}", data)["ETag"]
        assert tag == f'"{hashlib.md5(data).hexdigest()}"', tag
        got = w.s3.get_object(Bucket=w.bucket, Key=f"size/{size}")
        assert got["ContentLength"] == size and got["ETag"] == tag
        assert got["Body"].read() == data, size
        head = w.s3.head_object(Bucket=w.bucket, Key=f"size/{size}")
        assert head["ContentLength"] == size and head["ETag"] == tag


@check
def an_empty_upload_gets_100_continue(w):
    """The AWS CLI takes a response in place of "100 Continue" for that of its next request too."""
    target, signed, _ = w.sign("PUT", f"/{w.bucket}/empty", None)
    head = "".join(f"{name}: {value}\r\n" for name, value in (signed | {"expect": "100-continue", "content-length": "0"}).items())
    connection = w.connection()
    connection.connect()
    with connection.sock, connection.sock.makefile("rb") as responses:
        connection.send(f"PUT {target} HTTP/1.1\r\n{head}\r\n".encode())
        assert [responses.readline() for _ in range(3)] == [b"HTTP/1.1 100 Continue\r\n", b"\r\n", b"HTTP/1.1 200 OK\r\n"]


@check
def strange_keys_come_back(w):
    keys = ["a b", "a+b", "ä/ö/ü", "日本語", "a//b", "/leading", "trailing/", "%41", "a?b#c&d=e", "..", "a/../b", "~!@$^*()_=-;:',",
            "x" * 1024, "a\tb", "emoji😀", "<a>&amp;", "a\rb", "a\r\nb", "a\x01b", "\x00", "a\ufffeb"]
    for key in keys:
        w.put(key, key.encode())
    for key in keys:
        assert w.get(key) == key.encode(), key
    listed = [entry["Key"] for page in pages(w, "list_objects_v2") for entry in page.get("Contents", [])]
    assert listed == sorted(keys, key=lambda key: key.encode()), listed
    expect_error("KeyTooLongError", lambda: w.put("x" * 1025, b""))
    done = w.s3.delete_objects(Bucket=w.bucket, Delete={"Objects": [{"Key": key} for key in keys]})
    assert len(done["Deleted"]) == len(keys) and "Errors" not in done, done
    assert w.s3.list_objects_v2(Bucket=w.bucket)["KeyCount"] == 0
    # XML 1.0 has no such character, and answers to uploads are XML.
    upload = w.s3.create_multipart_upload(Bucket=w.bucket, Key="a\x01b")["UploadId"]
    assert w.s3.list_parts(Bucket=w.bucket, Key="a\x01b", UploadId=upload)["UploadId"] == upload
    begun = w.s3.list_multipart_uploads(Bucket=w.bucket, EncodingType="url")["Uploads"]
    assert [(one["Key"], one["UploadId"]) for one in begun] == [("a%01b", upload)], begun
    w.s3.abort_multipart_upload(Bucket=w.bucket, Key="a\x01b", UploadId=upload)


@check
def headers_and_metadata_come_back(w):
    given = dict(ContentType="text/x-test; charset=utf-8", CacheControl="max-age=3", ContentDisposition="attachment; filename=a",
                 ContentEncoding="gzip", ContentLanguage="de", Expires=datetime.datetime(2030, 1, 2, 3, 4, 5, tzinfo=datetime.timezone.utc),
                 Metadata={"one": "1", "two-words": "a b  c", "empty": ""})
    w.put("k", b"x", **given)
    for answer in [w.s3.head_object(Bucket=w.bucket, Key="k"), w.s3.get_object(Bucket=w.bucket, Key="k")]:
        for name in ["ContentType", "CacheControl", "ContentDisposition", "ContentEncoding", "ContentLanguage", "Metadata"]:
            assert answer[name] == given[name], (name, answer[name])
        assert answer["ExpiresString"] == "Wed, 02 Jan 2030 03:04:05 GMT", answer["ExpiresString"]
        age = datetime.datetime.now(datetime.timezone.utc) - answer["LastModified"]
        assert abs(age.total_seconds()) < 60, age
        listed = w.s3.list_objects_v2(Bucket=w.bucket)["Contents"][0]
        assert listed["LastModified"] == answer["LastModified"], (listed, answer["LastModified"])
    # What boto3 sends as UTF-8 it reads as Latin-1.
    name = 'attachment; filename="résumé 名.pdf"'
    w.put("named", b"x", ContentDisposition=name)
    assert w.s3.head_object(Bucket=w.bucket, Key="named")["ContentDisposition"].encode("latin-1").decode() == name
    w.put("plain", b"x")
    assert w.s3.head_object(Bucket=w.bucket, Key="plain")["ContentType"] == "binary/octet-stream"
    overridden = w.s3.get_object(Bucket=w.bucket, Key="k", ResponseContentType="a/b", ResponseCacheControl="no-store",
                                 ResponseContentDisposition="inline", ResponseContentEncoding="identity",
                                 ResponseContentLanguage="fr")
    assert (overridden["ContentType"], overridden["CacheControl"]) == ("a/b", "no-store"), overridden
    assert (overridden["ContentDisposition"], overridden["ContentLanguage"]) == ("inline", "fr")
    expect_error("MetadataTooLarge", lambda: w.put("k", b"x", Metadata={"a": "x" * 2100}))


@check
def what_is_not_supported_is_refused(w):
    expect_error("NotImplemented", lambda: w.put("k", b"x", WebsiteRedirectLocation="/"))
    expect_error("InvalidStorageClass", lambda: w.put("k", b"x", StorageClass="GLACIER"))
    expect_error("AccessControlListNotSupported", lambda: w.put("k", b"x", ACL="public-read"))
    expect_error("InvalidArgument", lambda: w.s3.get_object(Bucket=w.bucket, Key="k", VersionId="abc"))
    w.put("k", b"x", ACL="bucket-owner-full-control", StorageClass="STANDARD")
    w.put("k", b"x", ACL="private")


@check
def ranges_come_back(w):
    data = noise(12_345_678)
    w.put("k", data)
    size = len(data)
    for text, first, end in [
        ("bytes=0-0", 0, 1), ("bytes=0-99", 0, 100), ("bytes=1048570-1048580", 1048570, 1048581),
        ("bytes=10485750-10485770", 10485750, 10485771), ("bytes=12345677-", size - 1, size), ("bytes=-1", size - 1, size),
        ("bytes=-100000000", 0, size), ("bytes=12345000-99999999", 12345000, size), ("bytes=3000000-9000000", 3000000, 9000001),
    ]:
        got = w.s3.get_object(Bucket=w.bucket, Key="k", Range=text)
        assert got["ResponseMetadata"]["HTTPStatusCode"] == 206
        assert got["ContentRange"] == f"bytes {first}-{end - 1}/{size}", (text, got["ContentRange"])
        assert got["Body"].read() == data[first:end], text
        head = w.s3.head_object(Bucket=w.bucket, Key="k", Range=text)
        assert head["ContentLength"] == end - first, text
        assert head["ResponseMetadata"]["HTTPStatusCode"] == 206, text
    for odd in ["bytes=9-2", "bytes=0-1,5-6", "items=0-1"]:
        got = w.s3.get_object(Bucket=w.bucket, Key="k", Range=odd)
        assert got["ResponseMetadata"]["HTTPStatusCode"] == 200 and got["Body"].read() == data, odd
    for bad in ["bytes=12345678-", "bytes=99999999-100000000", "bytes=-0"]:
        response = expect_error("InvalidRange", lambda: w.s3.get_object(Bucket=w.bucket, Key="k", Range=bad))
        assert response["ResponseMetadata"]["HTTPStatusCode"] == 416, bad
    w.put("empty", b"")
    response = expect_error("InvalidRange", lambda: w.s3.get_object(Bucket=w.bucket, Key="empty", Range="bytes=0-"))
    assert response["Error"]["ActualObjectSize"] == "0", response
    for read in [w.s3.get_object, w.s3.head_object]:
        got = read(Bucket=w.bucket, Key="empty", Range="bytes=-5")
        assert (got["ResponseMetadata"]["HTTPStatusCode"], got["ContentLength"]) == (200, 0), got
        assert "ContentRange" not in got, got


@check
def conditions_hold(w):
    tag = w.put("k", b"1")["ETag"]
    get = lambda **conditions: w.s3.get_object(Bucket=w.bucket, Key="k", **conditions)["Body"].read()
    past = datetime.datetime(2020, 1, 1, tzinfo=datetime.timezone.utc)
    future = datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(hours=1)
    other = '"' + "0" * 32 + '"'
    assert get(IfMatch=tag) == b"1" and get(IfNoneMatch=other) == b"1"
    assert get(IfModifiedSince=past) == b"1" and get(IfUnmodifiedSince=future) == b"1"
    expect_error("PreconditionFailed", lambda: get(IfMatch=other))
    expect_error("PreconditionFailed", lambda: get(IfUnmodifiedSince=past))
    expect_error("304", lambda: get(IfNoneMatch=tag))
    expect_error("304", lambda: get(IfModifiedSince=future))
    expect_error("304", lambda: get(IfNoneMatch=f"{other}, {tag}", Range="bytes=100-"))
    assert get(IfMatch=f"{other}, {tag}") == b"1"
    expect_error("412", lambda: w.s3.head_object(Bucket=w.bucket, Key="k", IfMatch=other))
    # Writes.
    expect_error("PreconditionFailed", lambda: w.put("k", b"2", IfNoneMatch="*"))
    w.put("new", b"1", IfNoneMatch="*")
    expect_error("PreconditionFailed", lambda: w.put("k", b"2", IfMatch=other))
    assert w.get("k") == b"1"
    second = w.put("k", b"2", IfMatch=tag)["ETag"]
    expect_error("PreconditionFailed", lambda: w.put("k", b"3", IfMatch=tag))
    expect_error("NoSuchKey", lambda: w.put("none", b"3", IfMatch=tag))
    w.absent("none")
    expect_error("PreconditionFailed", lambda: w.s3.delete_object(Bucket=w.bucket, Key="k", IfMatch=tag))
    w.s3.delete_object(Bucket=w.bucket, Key="k", IfMatch=second)
    w.absent("k")


@check
def one_of_many_conditional_puts_wins(w):
    outcomes = []

    def put(number):
        try:
            w.put("k", str(number).encode(), IfNoneMatch="*")
            outcomes.append(number)
        except ClientError as error:
            assert error.response["Error"]["Code"] in ("PreconditionFailed", "ConditionalRequestConflict"), error

    threads = [threading.Thread(target=put, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(outcomes) == 1, outcomes
    assert w.get("k") == str(outcomes[0]).encode()


@check
def deletes_happen(w):
    w.s3.delete_object(Bucket=w.bucket, Key="never")
    w.put("k", b"1")
    w.s3.delete_object(Bucket=w.bucket, Key="k")
    w.absent("k")
    expect_error("NoSuchKey", lambda: w.get("k"))
    keys = [f"many/{number:04}" for number in range(60)]
    for key in keys:
        w.put(key, b"x")
    names = [{"Key": key} for key in keys]
    done = w.s3.delete_objects(Bucket=w.bucket, Delete={"Objects": names[:30] + [{"Key": "never"}]})
    assert len(done["Deleted"]) == 31 and "Errors" not in done
    done = w.s3.delete_objects(Bucket=w.bucket, Delete={"Objects": names[30:], "Quiet": True})
    assert "Deleted" not in done and "Errors" not in done
    assert w.s3.list_objects_v2(Bucket=w.bucket)["KeyCount"] == 0
    expect_error("MalformedXML", lambda: w.s3.delete_objects(Bucket=w.bucket, Delete={"Objects": [{"Key": "a"}] * 1001}))
    # The body's digest is verified.
    body = b"<Delete><Object><Key>a</Key></Object></Delete>"
    wrong = base64.b64encode(hashlib.md5(b"other").digest()).decode()
    w.put("a", b"1")
    expect_status(w.raw("POST", f"/{w.bucket}", {"content-md5": wrong}, body, query={"delete": ""}), 400, "BadDigest")
    assert w.get("a") == b"1"


# --- checksums -----------------------------------------------------------------------------------------------------


@check
def checksums_are_verified_and_returned(w):
    data = noise(100_000)
    for name in ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256"]:
        field = f"Checksum{name}"
        try:
            done = w.put(f"sum/{name}", data, ChecksumAlgorithm=name)
        except botocore.exceptions.MissingDependencyException:
            continue  # boto3 computes this kind only with the CRT
        except Exception as error:
            if "CRT" in str(error):
                continue
            raise
        assert done[field], done
        head = w.s3.head_object(Bucket=w.bucket, Key=f"sum/{name}", ChecksumMode="ENABLED")
        assert head[field] == done[field] and head["ChecksumType"] == "FULL_OBJECT", head
        assert w.get(f"sum/{name}", ChecksumMode="ENABLED") == data
        listed = w.s3.list_objects_v2(Bucket=w.bucket, Prefix=f"sum/{name}")["Contents"][0]
        assert name in listed["ChecksumAlgorithm"], listed
    sha256 = base64.b64encode(hashlib.sha256(data).digest()).decode()
    assert w.put("given", data, ChecksumSHA256=sha256)["ChecksumSHA256"] == sha256
    response, _ = expect_status(w.raw("PUT", f"/{w.bucket}/none", body=data), 200)
    assert response.getheader("x-amz-checksum-crc64nvme"), "a default checksum is computed"
    for header, value in [
        ("content-md5", base64.b64encode(hashlib.md5(b"other").digest()).decode()),
        ("x-amz-checksum-crc32", crc32(b"other")),
        ("x-amz-checksum-sha1", base64.b64encode(hashlib.sha1(b"other").digest()).decode()),
        ("x-amz-checksum-sha256", base64.b64encode(hashlib.sha256(b"other").digest()).decode()),
        ("x-amz-checksum-crc32c", "AAAAAA=="),
        ("x-amz-checksum-crc64nvme", "AAAAAAAAAAA="),
        ("x-amz-checksum-sha512", base64.b64encode(hashlib.sha512(b"other").digest()).decode()),
        ("x-amz-checksum-xxhash128", "AAAAAAAAAAAAAAAAAAAAAA=="),
    ]:
        expect_status(w.raw("PUT", f"/{w.bucket}/wrong", {header: value}, data), 400, "BadDigest")
        w.absent("wrong")
    expect_status(w.raw("PUT", f"/{w.bucket}/wrong", {"content-md5": "nonsense"}, data), 400, "InvalidDigest")
    expect_status(w.raw("PUT", f"/{w.bucket}/wrong", {"x-amz-checksum-crc32": "nonsense"}, data), 400, "BadDigest")
    wrong = hashlib.sha256(b"other").hexdigest()
    expect_status(w.raw("PUT", f"/{w.bucket}/wrong", body=data, payload=wrong), 400, "XAmzContentSHA256Mismatch")
    w.absent("wrong")


def chunk(data, size):
    return [data[at : at + size] for at in range(0, len(data), size)]


@check
def unsigned_chunks_with_trailers_are_taken(w):
    data = noise(3_000_000)

    def send(key, sizes, trailer, decoded=None, announced="x-amz-checksum-crc32", cut=0):
        body = b"".join(b"%x\r\n%s\r\n" % (len(piece), piece) for piece in chunk(data, sizes)) + b"0\r\n"
        body += (trailer + "\r\n" if trailer else "").encode() + b"\r\n"
        headers = {"x-amz-decoded-content-length": str(decoded or len(data)), "content-encoding": "aws-chunked",
                   "x-amz-trailer": announced, "content-length": str(len(body))}
        return w.raw("PUT", f"/{w.bucket}/{key}", headers, body, payload="STREAMING-UNSIGNED-PAYLOAD-TRAILER")

    right = f"x-amz-checksum-crc32:{crc32(data)}"
    for sizes in [8192, 65_536, 1 << 20, 1 << 30]:
        response, _ = expect_status(send(f"chunked/{sizes}", sizes, right), 200)
        assert response.getheader("x-amz-checksum-crc32") == crc32(data)
        assert w.get(f"chunked/{sizes}") == data
        assert "ContentEncoding" not in w.s3.head_object(Bucket=w.bucket, Key=f"chunked/{sizes}")
    expect_status(send("bad", 65_536, f"x-amz-checksum-crc32:{crc32(b'other')}"), 400, "BadDigest")
    expect_status(send("bad", 65_536, ""), 400)
    expect_status(send("bad", 65_536, right, decoded=len(data) + 1), 400, "IncompleteBody")
    expect_status(send("bad", 65_536, right, decoded=len(data) - 1), 400, "IncompleteBody")
    expect_status(send("bad", 65_536, right, announced="x-amz-meta-a"), 400, "InvalidRequest")
    w.absent("bad")


@check
def signed_chunks_are_verified(w):
    data = noise(200_000)
    empty = hashlib.sha256(b"").hexdigest()

    def send(key, tamper=None, trailer=False):
        kind = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" + ("-TRAILER" if trailer else "")
        headers = {"x-amz-decoded-content-length": str(len(data)), "content-encoding": "aws-chunked"}
        if trailer:
            # With such a date, the gateway reads the request's head twice.
            headers |= {"x-amz-trailer": "x-amz-checksum-crc32", "expires": "0"}
        target, headers, (signing, stamp, scope, previous) = w.sign("PUT", f"/{w.bucket}/{key}", headers, payload=kind)
        sign = lambda text: hmac.new(signing, text.encode(), hashlib.sha256).hexdigest()
        body = b""
        for number, piece in enumerate(chunk(data, 65_536) + [b""]):
            previous = sign("\n".join(["AWS4-HMAC-SHA256-PAYLOAD", stamp, scope, previous, empty, hashlib.sha256(piece).hexdigest()]))
            if tamper == number:
                piece = bytes([piece[0] ^ 1]) + piece[1:] if piece else piece
            body += b"%x;chunk-signature=%s\r\n" % (len(piece), previous.encode()) + (piece + b"\r\n" if piece else b"")
        if trailer:
            line = f"x-amz-checksum-crc32:{crc32(data)}"
            signature = sign("\n".join(["AWS4-HMAC-SHA256-TRAILER", stamp, scope, previous, hashlib.sha256((line + "\n").encode()).hexdigest()]))
            if tamper == "trailer":
                signature = "0" * 64
            body += f"{line}\r\nx-amz-trailer-signature:{signature}\r\n".encode()
        return w.request("PUT", target, headers, body + b"\r\n")

    expect_status(send("signed"), 200)
    assert w.get("signed") == data
    expect_status(send("trailer", trailer=True), 200)
    assert w.get("trailer") == data
    for tamper in [0, 2]:
        expect_status(send("bad", tamper), 403, "SignatureDoesNotMatch")
    expect_status(send("bad", "trailer", trailer=True), 403, "SignatureDoesNotMatch")
    w.absent("bad")


# --- who may -------------------------------------------------------------------------------------------------------


@check
def nobody_else_gets_in(w):
    w.put("k", b"secret")
    for method, target in [("GET", f"/{w.bucket}/k"), ("GET", f"/{w.bucket}"), ("GET", "/"), ("PUT", f"/{w.bucket}/x"),
                           ("DELETE", f"/{w.bucket}/k"), ("GET", f"/{w.bucket}?acl")]:
        expect_status(w.request(method, target, {"content-length": "0"}), 403, "AccessDenied")
    expect_status(w.request("POST", f"/{w.bucket}?delete", body=b"<Delete><Object><Key>k</Key></Object></Delete>"), 403, "AccessDenied")
    bad = w.client(secret="wrong" * 8)
    expect_error("SignatureDoesNotMatch", lambda: bad.get_object(Bucket=w.bucket, Key="k"))
    expect_error("SignatureDoesNotMatch", lambda: bad.put_object(Bucket=w.bucket, Key="k", Body=b"x" * 100_000))
    expect_error("InvalidAccessKeyId", lambda: w.client(key="NOBODY").list_buckets())
    old = datetime.datetime.now(datetime.timezone.utc) - datetime.timedelta(minutes=20)
    expect_status(w.raw("GET", f"/{w.bucket}/k", date=old), 403, "RequestTimeTooSkewed")
    expect_status(w.raw("GET", f"/{w.bucket}/k", region="mars-north-1"), 400, "AuthorizationHeaderMalformed")
    expect_status(w.raw("GET", f"/{w.bucket}/k", {"x-amz-expected-bucket-owner": "somebody"}), 403, "AccessDenied")
    assert w.get("k") == b"secret"
    arguments = w.arguments
    if arguments.other_access_key:
        other = w.client(arguments.other_access_key, arguments.other_secret_key)
        assert w.bucket not in [bucket["Name"] for bucket in other.list_buckets()["Buckets"]]
        expect_error("AccessDenied", lambda: other.get_object(Bucket=w.bucket, Key="k"))
        expect_error("AccessDenied", lambda: other.put_object(Bucket=w.bucket, Key="x", Body=b"x"))
        expect_error("AccessDenied", lambda: other.list_objects_v2(Bucket=w.bucket))
        expect_error("403", lambda: other.head_bucket(Bucket=w.bucket))
        expect_error("AccessDenied", lambda: other.delete_bucket(Bucket=w.bucket))
        expect_error("BucketAlreadyExists", lambda: other.create_bucket(Bucket=w.bucket, **constraint(w)))
        mine = w.bucket + "-other"
        other.create_bucket(Bucket=mine, **constraint(w))
        try:
            copy = {"Bucket": w.bucket, "Key": "k"}
            expect_error("AccessDenied", lambda: other.copy_object(Bucket=mine, Key="stolen", CopySource=copy))
        finally:
            other.delete_bucket(Bucket=mine)


@check
def headers_that_nobody_signed_are_refused(w):
    w.put("secret", b"secret")
    for extra in [{"x-amz-acl": "private"}, {"x-amz-copy-source": f"/{w.bucket}/secret"}, {"x-amz-meta-a": "b"}]:
        expect_status(w.raw("PUT", f"/{w.bucket}/x", body=b"x", extra=extra), 403, "AccessDenied")
        url = w.s3.generate_presigned_url("put_object", Params={"Bucket": w.bucket, "Key": "x"})
        target = url[len(w.arguments.endpoint.rstrip("/")) :]
        expect_status(w.request("PUT", target, extra, b"x"), 403, "AccessDenied")
        w.absent("x")
    url = w.s3.generate_presigned_url("get_object", Params={"Bucket": w.bucket, "Key": "secret"})
    target = url[len(w.arguments.endpoint.rstrip("/")) :]
    expect_status(w.request("GET", target, {"x-amz-acl": "private"}), 403, "AccessDenied")


@check
def memory_that_cannot_be_reached_is_declined_and_never_stored_as_nothing(w):
    w.put("old", b"old bytes")
    upload = w.s3.create_multipart_upload(Bucket=w.bucket, Key="parts")["UploadId"]
    dc = "00007f12a4000000:00100000:0001a2b3:0000:0012ab:1:00000000000000000000ffff0a000007"
    declined = [dc, dc + ";", dc + ":00007f12a4000000:0000000000100000", "01" + "23" * 43]
    asking = w.client()

    def with_token(token):
        asking.meta.events.unregister("before-sign.s3", unique_id="rdma")
        asking.meta.events.register("before-sign.s3", lambda request, **_: request.headers.add_header("x-amz-rdma-token", token), unique_id="rdma")

    for token in declined:
        with_token(token)
        for key in ["new", "old"]:
            response = expect_error("RDMANotSupported", lambda: asking.put_object(Bucket=w.bucket, Key=key))
            assert response["ResponseMetadata"]["HTTPStatusCode"] == 501
            assert response["ResponseMetadata"]["HTTPHeaders"]["x-amz-rdma-reply"] == "501"
        expect_error("RDMANotSupported", lambda: asking.upload_part(Bucket=w.bucket, Key="parts", UploadId=upload, PartNumber=1))
        got = asking.get_object(Bucket=w.bucket, Key="old")
        assert got["Body"].read() == b"old bytes"
        assert got["ResponseMetadata"]["HTTPHeaders"]["x-amz-rdma-reply"] == "501"
        assert asking.head_object(Bucket=w.bucket, Key="old")["ContentLength"] == 9
    for token in ["nonsense", "rc:1:2:3:4", dc[1:], "rc:" + "0" * 32 + ":0:0:1"]:
        with_token(token)
        expect_error("InvalidRDMAToken", lambda: asking.put_object(Bucket=w.bucket, Key="new"))
        expect_error("InvalidRDMAToken", lambda: asking.get_object(Bucket=w.bucket, Key="old"))
    w.absent("new")
    assert w.get("old") == b"old bytes"
    assert "Parts" not in w.s3.list_parts(Bucket=w.bucket, Key="parts", UploadId=upload)
    w.s3.abort_multipart_upload(Bucket=w.bucket, Key="parts", UploadId=upload)
    for path in ["/.s3rdma-rc/connect", "/.hipobj-rc/prepare"]:
        expect_status(w.raw("POST", path, secret="wrong"), 403, "SignatureDoesNotMatch")
        expect_status(w.raw("POST", path, extra={"x-amz-rdma-psn": "1"}), 403, "AccessDenied")


@check
def presigned_urls_work_and_end(w):
    root = w.arguments.endpoint.rstrip("/")
    for version in ["s3v4", None, "s3"]:
        s3 = w.client(signature_version=version)
        make = lambda call, seconds=60, **more: s3.generate_presigned_url(
            call, Params={"Bucket": w.bucket, "Key": "pre signed+ä", **more}, ExpiresIn=seconds)[len(root) :]
        data = noise(70_000)
        expect_status(w.request("PUT", make("put_object"), body=data), 200)
        response, content = expect_status(w.request("GET", make("get_object", ResponseContentType="a/b")), 200)
        assert content == data and response.getheader("content-type") == "a/b"
        expect_status(w.request("HEAD", make("head_object")), 200)
        expect_status(w.request("GET", make("get_object").replace("pre", "post")), 403, "SignatureDoesNotMatch")
        expect_status(w.request("PUT", make("get_object"), body=b"x"), 403, "SignatureDoesNotMatch")
        late = make("get_object", 1)
        time.sleep(2.1)
        expect_status(w.request("GET", late), 403, "AccessDenied")
        expect_status(w.request("DELETE", make("delete_object")), 204)
    # As the SDKs for JavaScript and Ruby presign: what is said of the object, and of the bucket's owner, stands in the query.
    for more, status in [("x-amz-meta-of=m%20e&X-Amz-Meta-At=%C3%A4&x-amz-tagging=a%3D1&x-amz-checksum-crc32=AAAAAA%3D%3D", 200),
                         ("x-amz-acl=public-read", 400), ("x-amz-expected-bucket-owner=111122223333", 403)]:
        request = AWSRequest("PUT", f"{root}/{w.bucket}/moved?{more}")
        credentials = Credentials(w.arguments.access_key, w.arguments.secret_key)
        S3SigV4QueryAuth(credentials, "s3", w.region, 60).add_auth(request)
        expect_status(w.request("PUT", request.url[len(root) :], body=b"x"), status)
    assert w.s3.head_object(Bucket=w.bucket, Key="moved")["Metadata"] == {"of": "m e", "at": "=?UTF-8?B?w6Q=?="}
    assert w.s3.get_object_tagging(Bucket=w.bucket, Key="moved")["TagSet"] == [{"Key": "a", "Value": "1"}]
    target, headers, _ = w.sign("GET", f"/{w.bucket}/k")
    signed = w.s3.generate_presigned_url("get_object", Params={"Bucket": w.bucket, "Key": "k"})[len(root) :]
    expect_status(w.request("GET", signed, headers), 400, "InvalidArgument")


@check
def forms_need_a_policy(w):
    # None is version 2, which boto3 takes for forms unless told otherwise.
    for version in ["s3v4", None]:
        s3 = w.client(signature_version=version)
        form = s3.generate_presigned_post(w.bucket, "form/${filename}", Fields={"Content-Type": "a/b"},
                                          Conditions=[["starts-with", "$key", "form/"], {"Content-Type": "a/b"},
                                                      ["content-length-range", 1, 1000]])
        assert ("signature" in form["fields"]) == (version is None), form
        send = lambda fields, data: w.request("POST", f"/{w.bucket}", *multipart(fields, data, filename=str(version)))
        fields = form["fields"]
        response, content = send(fields, b"from a form")
        assert response.status == 204, (response.status, content)
        got = w.s3.get_object(Bucket=w.bucket, Key=f"form/{version}")
        assert got["Body"].read() == b"from a form" and got["ContentType"] == "a/b"
        response, content = send(fields, b"x" * 1001)
        assert response.status in (400, 403), (response.status, content)
        _, content = expect_status(send({**fields, "key": "elsewhere"}, b"x"), 403, "AccessDenied")
        assert b"Invalid according to Policy: Policy Condition failed: " in content, content
        unsigned = {name: value for name, value in fields.items() if name.lower() in ("key", "content-type")}
        response, content = send(unsigned, b"x")
        assert response.status in (400, 403), (response.status, content)
        response, content = send({**fields, "policy": fields["policy"][:-8] + "AAAAAAA="}, b"x")
        assert response.status in (400, 403), (response.status, content)
        w.absent("elsewhere")


@check
def forms_bring_any_file(w):
    form = w.client(signature_version="s3v4").generate_presigned_post(w.bucket, "form/${filename}", Fields={"acl": "private"},
                                                                     Conditions=[["starts-with", "$acl", "p"]])
    send = lambda data, fields=form["fields"], **more: w.request("POST", f"/{w.bucket}", *multipart(fields, data, **more))
    # A browser may send the file's folder, OkHttp sends the part's length, and much of the last looks like the file's end.
    for name, stored, data in [("one.png", "one.png", b""), ("C:\\a\\zwei ä.png", "zwei ä.png", noise(3_000_000)), ("/a/b", "b", b"\r" * 8_000_000)]:
        expect_status(send(data, filename=name, header=f"Content-Length: {len(data)}\r\n"), 204)
        assert w.get(f"form/{stored}") == data, name
    expect_status(send(b"x", {**form["fields"], "acl": "public-read"}), 400, "AccessControlListNotSupported")


def multipart(fields, data, filename="f", header=""):
    boundary = "boundary" + os.urandom(8).hex()
    body = b""
    for name, value in fields.items():
        body += f'--{boundary}\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{value}\r\n'.encode()
    body += f'--{boundary}\r\nContent-Disposition: form-data; name="file"; filename="{filename}"\r\n'.encode()
    body += f"Content-Type: a/b\r\n{header}\r\n".encode() + data
    body += f"\r\n--{boundary}--\r\n".encode()
    return {"content-type": f"multipart/form-data; boundary={boundary}", "content-length": str(len(body))}, body


# --- bad bodies ----------------------------------------------------------------------------------------------------


@check
def bodies_that_end_early_leave_nothing(w):
    target, headers, _ = w.sign("PUT", f"/{w.bucket}/cut", {"content-length": "5000000"})
    text = f"PUT {target} HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in headers.items()) + "\r\n"
    with socket.create_connection((w.url.hostname, w.url.port), timeout=30) as connection:
        connection.sendall(text.encode() + b"x" * 1_000_000)
        connection.shutdown(socket.SHUT_WR)
        answer = connection.recv(65536)
        assert b" 200 " not in answer.split(b"\r\n")[0], answer
    with socket.create_connection((w.url.hostname, w.url.port), timeout=30) as connection:
        connection.sendall(text.encode() + b"x" * 1_000_000)
    time.sleep(0.3)
    w.absent("cut")
    connection = w.connection()
    target, headers, _ = w.sign("PUT", f"/{w.bucket}/cut")
    connection.putrequest("PUT", target, skip_host=True)
    for name, value in {**headers, "transfer-encoding": "chunked"}.items():
        connection.putheader(name, value)
    connection.endheaders()
    connection.send(b"5\r\nhello\r\n0\r\n\r\n")
    response = connection.getresponse()
    expect_status((response, response.read()), 411, "MissingContentLength")
    too_large = {"content-length": str((5 << 30) + 1), "expect": "100-continue"}
    target, headers, _ = w.sign("PUT", f"/{w.bucket}/cut", too_large)
    text = f"PUT {target} HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in headers.items()) + "\r\n"
    with socket.create_connection((w.url.hostname, w.url.port), timeout=30) as connection:
        connection.sendall(text.encode())
        assert b"EntityTooLarge" in connection.recv(65536)


@check
def a_refused_upload_gets_its_answer(w):
    """The answer arrives although the body was not read, with and without 100-continue."""
    data = b"x" * 8_000_000
    response, content = w.raw("PUT", f"/{w.bucket}/k", body=data, secret="wrong")
    expect_status((response, content), 403, "SignatureDoesNotMatch")
    # The same connection goes on after a small refused body.
    connection = w.connection()
    for _ in range(3):
        target, headers, _ = w.sign("PUT", f"/{w.bucket}/k", {"x-amz-checksum-crc32": crc32(b"other")})
        connection.request("PUT", target, body=b"small", headers=headers)
        response = connection.getresponse()
        assert response.status == 400, response.read()
        response.read()


# --- listings ------------------------------------------------------------------------------------------------------


def pages(w, call, **options):
    return list(w.s3.get_paginator(call).paginate(Bucket=w.bucket, **options))


@check
def listings_are_complete_and_in_order(w):
    keys = [f"{a}/{b}/{c}" for a in "abc" for b in "xy" for c in range(4)] + ["a", "b", "zz", "a b/c d", "ü/ö"]
    for key in keys:
        w.put(key, b"1")
    ordered = sorted(keys, key=lambda key: key.encode())
    for call, size in [("list_objects_v2", 1000), ("list_objects_v2", 3), ("list_objects", 7), ("list_objects", 1)]:
        found = [entry["Key"] for page in pages(w, call, PaginationConfig={"PageSize": size}) for entry in page.get("Contents", [])]
        assert found == ordered, (call, size, found)
    for call, size in [("list_objects_v2", 1000), ("list_objects_v2", 2), ("list_objects", 2)]:
        all_pages = pages(w, call, Delimiter="/", PaginationConfig={"PageSize": size})
        names = [entry["Key"] for page in all_pages for entry in page.get("Contents", [])]
        prefixes = [entry["Prefix"] for page in all_pages for entry in page.get("CommonPrefixes", [])]
        assert names == ["a", "b", "zz"], names
        assert prefixes == ["a b/", "a/", "b/", "c/", "ü/"], prefixes
    page = w.s3.list_objects_v2(Bucket=w.bucket, Prefix="a/", Delimiter="/")
    assert [entry["Prefix"] for entry in page["CommonPrefixes"]] == ["a/x/", "a/y/"] and page["KeyCount"] == 2
    page = w.s3.list_objects_v2(Bucket=w.bucket, Prefix="a/x", StartAfter="a/x/1", FetchOwner=True)
    assert [entry["Key"] for entry in page["Contents"]] == ["a/x/2", "a/x/3"]
    assert page["Contents"][0]["Owner"]["ID"]
    page = w.s3.list_objects_v2(Bucket=w.bucket, MaxKeys=0)
    assert page["KeyCount"] == 0 and not page["IsTruncated"] and "Contents" not in page
    page = w.s3.list_objects(Bucket=w.bucket, Marker="c/y/2")
    assert [entry["Key"] for entry in page["Contents"]] == ["c/y/3", "zz", "ü/ö"]
    assert w.s3.list_objects_v2(Bucket=w.bucket, Prefix="nothing")["KeyCount"] == 0
    encoded = expect_status(w.raw("GET", f"/{w.bucket}", query={"list-type": "2", "encoding-type": "url", "prefix": "a b"}), 200)[1]
    assert b"<Key>a%20b/c%20d</Key>" in encoded, encoded
    plain = expect_status(w.raw("GET", f"/{w.bucket}", query={"list-type": "2", "prefix": "a b"}), 200)[1]
    assert b"<Key>a b/c d</Key>" in plain, plain
    expect_error("InvalidArgument", lambda: w.s3.list_objects_v2(Bucket=w.bucket, ContinuationToken="nonsense"))
    expect_status(w.raw("GET", f"/{w.bucket}", query={"max-keys": "-1"}), 400, "InvalidArgument")


@check
def buckets_without_versions_are_emptied_by_version(w):
    for number in range(5):
        w.put(f"a b/{number}", b"1")
    found = [entry for page in pages(w, "list_object_versions", PaginationConfig={"PageSize": 2}) for entry in page["Versions"]]
    assert [(entry["Key"], entry["VersionId"], entry["IsLatest"]) for entry in found] == [
        (f"a b/{number}", "null", True) for number in range(5)], found
    names = [{"Key": entry["Key"], "VersionId": entry["VersionId"]} for entry in found]
    assert "Errors" not in w.s3.delete_objects(Bucket=w.bucket, Delete={"Objects": names})
    assert w.s3.list_objects_v2(Bucket=w.bucket)["KeyCount"] == 0


# --- copies --------------------------------------------------------------------------------------------------------


@check
def copies_are_made(w):
    data = noise(11_000_000)
    tag = w.put("from", data, Metadata={"a": "1"}, ContentType="x/y")["ETag"]
    source = {"Bucket": w.bucket, "Key": "from"}
    done = w.s3.copy_object(Bucket=w.bucket, Key="to", CopySource=source)
    assert done["CopyObjectResult"]["ETag"] == tag
    head = w.s3.head_object(Bucket=w.bucket, Key="to")
    assert head["Metadata"] == {"a": "1"} and head["ContentType"] == "x/y" and w.get("to") == data
    w.s3.copy_object(Bucket=w.bucket, Key="to", CopySource=source, MetadataDirective="REPLACE", Metadata={"b": "2"}, TaggingDirective="REPLACE")
    head = w.s3.head_object(Bucket=w.bucket, Key="to")
    assert head["Metadata"] == {"b": "2"} and head["ContentType"] == "binary/octet-stream"
    expect_error("InvalidRequest", lambda: w.s3.copy_object(Bucket=w.bucket, Key="from", CopySource=source))
    w.s3.copy_object(Bucket=w.bucket, Key="from", CopySource=source, MetadataDirective="REPLACE", Metadata={"c": "3"})
    assert w.get("from") == data and w.s3.head_object(Bucket=w.bucket, Key="from")["Metadata"] == {"c": "3"}
    other = '"' + "0" * 32 + '"'
    expect_error("PreconditionFailed", lambda: w.s3.copy_object(Bucket=w.bucket, Key="x", CopySource=source, CopySourceIfMatch=other))
    expect_error("PreconditionFailed", lambda: w.s3.copy_object(Bucket=w.bucket, Key="x", CopySource=source, CopySourceIfNoneMatch=tag))
    w.s3.copy_object(Bucket=w.bucket, Key="x", CopySource=source, CopySourceIfMatch=tag)
    expect_error("NoSuchKey", lambda: w.s3.copy_object(Bucket=w.bucket, Key="x", CopySource={"Bucket": w.bucket, "Key": "none"}))
    expect_error("NoSuchBucket", lambda: w.s3.copy_object(Bucket=w.bucket, Key="x", CopySource={"Bucket": "clients-none", "Key": "k"}))
    second = w.bucket + "-2"
    w.s3.create_bucket(Bucket=second, **constraint(w))
    w.s3.copy_object(Bucket=second, Key="ä b+c", CopySource=source)
    w.s3.copy_object(Bucket=w.bucket, Key="back", CopySource={"Bucket": second, "Key": "ä b+c"})
    assert w.get("back") == data
    w.s3.delete_object(Bucket=second, Key="ä b+c")
    w.s3.delete_bucket(Bucket=second)


# --- multipart -----------------------------------------------------------------------------------------------------


@check
def uploads_in_parts_become_objects(w):
    parts = [noise(PART, 1), noise(PART + 12_345, 2), noise(1000, 3)]
    data = b"".join(parts)
    upload = w.s3.create_multipart_upload(Bucket=w.bucket, Key="k", Metadata={"a": "1"}, ContentType="x/y")
    at = dict(Bucket=w.bucket, Key="k", UploadId=upload["UploadId"])
    tags = {}
    for number in [3, 1, 2]:
        tags[number] = w.s3.upload_part(PartNumber=number, Body=parts[number - 1], **at)["ETag"]
        assert tags[number] == f'"{hashlib.md5(parts[number - 1]).hexdigest()}"'
    w.absent("k")
    listed = w.s3.list_parts(**at)
    assert [(part["PartNumber"], part["Size"], part["ETag"]) for part in listed["Parts"]] == [
        (number, len(parts[number - 1]), tags[number]) for number in [1, 2, 3]]
    page = w.s3.list_parts(MaxParts=2, **at)
    assert page["IsTruncated"] and page["NextPartNumberMarker"] == 2
    assert [part["PartNumber"] for part in w.s3.list_parts(PartNumberMarker=2, **at)["Parts"]] == [3]
    uploads = w.s3.list_multipart_uploads(Bucket=w.bucket)["Uploads"]
    assert [(entry["Key"], entry["UploadId"]) for entry in uploads] == [("k", upload["UploadId"])]
    complete = lambda numbers, tags=tags, **more: w.s3.complete_multipart_upload(
        MultipartUpload={"Parts": [{"PartNumber": number, "ETag": tags[number]} for number in numbers]}, **at, **more)
    expect_error("InvalidPartOrder", lambda: complete([2, 1]))
    expect_error("InvalidPart", lambda: complete([1, 2], {1: tags[1], 2: tags[1]}))
    expect_error("InvalidPart", lambda: complete([1, 7], {1: tags[1], 7: tags[1]}))
    expect_error("EntityTooSmall", lambda: complete([1, 3, 4], {**tags, 4: w.s3.upload_part(PartNumber=4, Body=b"x", **at)["ETag"]}))
    done = complete([1, 2, 3])
    expected = hashlib.md5(b"".join(hashlib.md5(part).digest() for part in parts)).hexdigest() + "-3"
    assert done["ETag"] == f'"{expected}"', done["ETag"]
    assert complete([1, 2, 3])["ETag"] == done["ETag"], "completing again gives the same answer"
    got = w.s3.get_object(Bucket=w.bucket, Key="k", ChecksumMode="ENABLED")
    assert got["Metadata"] == {"a": "1"} and got["ContentType"] == "x/y" and got["ETag"] == done["ETag"]
    assert got["Body"].read() == data
    edge = len(parts[0])
    assert w.get("k", Range=f"bytes={edge - 10}-{edge + 9}") == data[edge - 10 : edge + 10]
    second = w.s3.get_object(Bucket=w.bucket, Key="k", PartNumber=2)
    assert second["Body"].read() == parts[1] and second["PartsCount"] == 3
    assert second["ContentRange"] == f"bytes {edge}-{edge + len(parts[1]) - 1}/{len(data)}"
    assert w.s3.head_object(Bucket=w.bucket, Key="k", PartNumber=3)["ContentLength"] == 1000
    expect_error("InvalidPart", lambda: w.s3.get_object(Bucket=w.bucket, Key="k", PartNumber=4))
    expect_error("NoSuchUpload", lambda: w.s3.upload_part(PartNumber=1, Body=b"x", **at))
    assert "Uploads" not in w.s3.list_multipart_uploads(Bucket=w.bucket)


@check
def uploads_can_be_let_go(w):
    at = dict(Bucket=w.bucket, Key="k", UploadId=w.s3.create_multipart_upload(Bucket=w.bucket, Key="k")["UploadId"])
    tag = w.s3.upload_part(PartNumber=1, Body=b"x", **at)["ETag"]
    w.s3.abort_multipart_upload(**at)
    expect_error("NoSuchUpload", lambda: w.s3.abort_multipart_upload(**at))
    expect_error("NoSuchUpload", lambda: w.s3.upload_part(PartNumber=1, Body=b"x", **at))
    expect_error("NoSuchUpload", lambda: w.s3.list_parts(**at))
    parts = {"Parts": [{"PartNumber": 1, "ETag": tag}]}
    expect_error("NoSuchUpload", lambda: w.s3.complete_multipart_upload(MultipartUpload=parts, **at))
    expect_error("NoSuchUpload", lambda: w.s3.list_parts(Bucket=w.bucket, Key="k", UploadId="nonsense"))
    w.absent("k")
    many = sorted((key, w.s3.create_multipart_upload(Bucket=w.bucket, Key=key)["UploadId"])
                  for key in ["a", "a", "b/1", "b/2", "c"])
    found = [(entry["Key"], entry["UploadId"]) for page in pages(w, "list_multipart_uploads", PaginationConfig={"PageSize": 2})
             for entry in page.get("Uploads", [])]
    assert found == many, (found, many)
    page = w.s3.list_multipart_uploads(Bucket=w.bucket, Delimiter="/")
    assert [entry["Prefix"] for entry in page["CommonPrefixes"]] == ["b/"] and len(page["Uploads"]) == 3
    # They go with their bucket, but not before it does.
    w.put("k", b"x")
    expect_error("BucketNotEmpty", lambda: w.s3.delete_bucket(Bucket=w.bucket))
    assert len(w.s3.list_multipart_uploads(Bucket=w.bucket)["Uploads"]) == len(many)
    w.s3.delete_object(Bucket=w.bucket, Key="k")
    w.s3.delete_bucket(Bucket=w.bucket)
    w.s3.create_bucket(Bucket=w.bucket, **constraint(w))
    assert "Uploads" not in w.s3.list_multipart_uploads(Bucket=w.bucket)


@check
def uploads_keep_conditions_and_checksums(w):
    parts = [noise(PART, 1), noise(70_000, 2)]
    data = b"".join(parts)

    def upload(key, complete=None, algorithm=None, kind=None):
        more = {name: value for name, value in [("ChecksumAlgorithm", algorithm), ("ChecksumType", kind)] if value}
        at = dict(Bucket=w.bucket, Key=key, UploadId=w.s3.create_multipart_upload(Bucket=w.bucket, Key=key, **more)["UploadId"])
        listed = []
        for number, part in enumerate(parts, 1):
            sums = {"ChecksumAlgorithm": algorithm} if algorithm else {}
            done = w.s3.upload_part(PartNumber=number, Body=part, **sums, **at)
            entry = {"PartNumber": number, "ETag": done["ETag"]}
            if algorithm:
                entry[f"Checksum{algorithm}"] = done[f"Checksum{algorithm}"]
            listed.append(entry)
        try:
            return w.s3.complete_multipart_upload(MultipartUpload={"Parts": listed}, **(complete or {}), **at)
        except ClientError:
            w.s3.abort_multipart_upload(**at)
            raise

    done = upload("sha", algorithm="SHA256")
    sums = b"".join(hashlib.sha256(part).digest() for part in parts)
    assert done["ChecksumSHA256"] == base64.b64encode(hashlib.sha256(sums).digest()).decode() + "-2", done
    assert done["ChecksumType"] == "COMPOSITE"
    upload("sha", {"ChecksumSHA256": done["ChecksumSHA256"]}, "SHA256")
    done = upload("crc", algorithm="CRC32", kind="FULL_OBJECT")
    assert done["ChecksumCRC32"] == crc32(data) and done["ChecksumType"] == "FULL_OBJECT", done
    assert w.get("crc", ChecksumMode="ENABLED") == data
    upload("crc", {"ChecksumCRC32": crc32(data), "ChecksumType": "FULL_OBJECT", "MpuObjectSize": len(data)}, "CRC32", "FULL_OBJECT")
    expect_error("BadDigest", lambda: upload("bad", {"ChecksumCRC32": crc32(b"other"), "ChecksumType": "FULL_OBJECT"}, "CRC32", "FULL_OBJECT"))
    expect_error("PreconditionFailed", lambda: upload("crc", {"IfNoneMatch": "*"}))
    expect_error("PreconditionFailed", lambda: upload("crc", {"IfMatch": '"' + "0" * 32 + '"'}))
    upload("fresh", {"IfNoneMatch": "*"})
    w.absent("bad")
    expect_error("InvalidRequest", lambda: w.s3.create_multipart_upload(Bucket=w.bucket, Key="x", ChecksumAlgorithm="SHA256", ChecksumType="FULL_OBJECT"))


@check
def parts_can_be_copied(w):
    data = noise(PART * 2 + 5000)
    w.put("from", data)
    source = {"Bucket": w.bucket, "Key": "from"}
    at = dict(Bucket=w.bucket, Key="to", UploadId=w.s3.create_multipart_upload(Bucket=w.bucket, Key="to")["UploadId"])
    copy = lambda number, text, **more: w.s3.upload_part_copy(PartNumber=number, CopySource=source, CopySourceRange=text, **more, **at)
    ranges = [(0, PART), (PART, PART * 2), (PART * 2, len(data))]
    parts = []
    for number, (first, end) in enumerate(ranges, 1):
        done = copy(number, f"bytes={first}-{end - 1}")["CopyPartResult"]
        assert done["ETag"] == f'"{hashlib.md5(data[first:end]).hexdigest()}"'
        parts.append({"PartNumber": number, "ETag": done["ETag"]})
    expect_error("InvalidArgument", lambda: copy(4, "bytes=5-"))
    expect_error("InvalidRequest", lambda: copy(4, f"bytes=0-{len(data)}"))
    expect_error("PreconditionFailed", lambda: copy(4, "bytes=0-1", CopySourceIfMatch='"' + "0" * 32 + '"'))
    w.s3.complete_multipart_upload(MultipartUpload={"Parts": parts}, **at)
    assert w.get("to") == data


@check
def the_transfer_manager_works(w):
    size = w.arguments.big
    data = noise(size)
    w.s3.upload_fileobj(io.BytesIO(data), w.bucket, "big", Config=boto3.s3.transfer.TransferConfig(
        multipart_threshold=8 << 20, multipart_chunksize=8 << 20, max_concurrency=4))
    target = io.BytesIO()
    w.s3.download_fileobj(w.bucket, "big", target)
    assert target.getvalue() == data

    class Stream(io.RawIOBase):
        """Cannot seek: boto3 sends it in chunks."""

        def __init__(self):
            self.inner = io.BytesIO(data)

        def readable(self):
            return True

        def readinto(self, buffer):
            return self.inner.readinto(buffer)

    w.s3.upload_fileobj(Stream(), w.bucket, "stream")
    assert w.get("stream") == data


@check
def a_replaced_object_is_read_as_one_version(w):
    versions = [bytes([number]) * 3_000_000 for number in range(4)]
    stop = threading.Event()
    w.put("k", versions[0])

    def write():
        number = 0
        while not stop.is_set():
            number += 1
            w.put("k", versions[number % 4])

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for _ in range(15):
            got = w.get("k")
            assert len(got) == 3_000_000 and got.count(got[:1]) == len(got), "a mix of versions"
    finally:
        stop.set()
        writer.join()


def remove(w):
    for page in pages(w, "list_multipart_uploads"):
        for entry in page.get("Uploads", []):
            w.s3.abort_multipart_upload(Bucket=w.bucket, Key=entry["Key"], UploadId=entry["UploadId"])
    for page in pages(w, "list_objects_v2"):
        names = [{"Key": entry["Key"]} for entry in page.get("Contents", [])]
        if names:
            w.s3.delete_objects(Bucket=w.bucket, Delete={"Objects": names})
    w.s3.delete_bucket(Bucket=w.bucket)


def run_checks(checks, text, options=(), world=World):
    """Runs checks that make and remove what they need; `options` are further arguments of the script, with the keywords of `add_argument`."""
    parser = argparse.ArgumentParser(description=text, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("endpoint")
    for name, keywords in options:
        parser.add_argument(name, **keywords)
    parser.add_argument("access_key")
    parser.add_argument("secret_key")
    parser.add_argument("--region", default="us-east-1")
    parser.add_argument("--only", default="", help="run only checks whose name contains this")
    world = world(parser.parse_args())
    failed = 0
    for function in (function for function in checks if world.arguments.only in function.__name__):
        begun = time.monotonic()
        try:
            function(world)
            verdict = "ok"
        except Exception:  # noqa: BLE001 - every failure is told, and the next check is run
            traceback.print_exc()
            failed += 1
            verdict = "FAILED"
        print(f"{verdict:7} {time.monotonic() - begun:6.2f} s  {function.__name__.replace('_', ' ')}", flush=True)
    print(f"{failed} failed" if failed else "all passed")
    return 1 if failed else 0


def main(checks, remove):
    """Runs checks, each with a bucket that is removed after it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("endpoint")
    parser.add_argument("access_key")
    parser.add_argument("secret_key")
    parser.add_argument("--region", default="us-east-1")
    parser.add_argument("--domain", help="the domain below which the endpoint takes hosts for buckets")
    parser.add_argument("--big", type=int, default=30 << 20, help="bytes of the largest object (default 30 MiB)")
    parser.add_argument("--only", default="", help="run only checks whose name contains this")
    parser.add_argument("--other-access-key", help="another user, who is not root and owns nothing")
    parser.add_argument("--other-secret-key")
    arguments = parser.parse_args()
    failed = []
    for function in (function for function in checks if arguments.only in function.__name__):
        world = World(arguments)
        world.bucket = f"clients-{os.urandom(5).hex()}"
        begun = time.monotonic()
        try:
            world.s3.create_bucket(Bucket=world.bucket, **constraint(world))
            function(world)
            verdict = "ok"
        except Exception:  # noqa: BLE001 - every failure is told, and the next check is run
            traceback.print_exc()
            failed.append(function.__name__)
            verdict = "FAILED"
        try:
            remove(world)
        except Exception as error:  # noqa: BLE001
            if verdict == "ok":
                print(f"cleaning up failed: {error}", file=sys.stderr)
                failed.append(function.__name__ + " (clean-up)")
        print(f"{verdict:7} {time.monotonic() - begun:6.2f} s  {function.__name__.replace('_', ' ')}", flush=True)
    print(f"{len(failed)} failed" if failed else "all passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(CHECKS, remove))

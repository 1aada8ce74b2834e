#!/usr/bin/env python3
"""Appends with boto3 and OpenDAL, and checks the errors that Amazon documents.

usage: s3_append.py ENDPOINT ACCESS_KEY SECRET_KEY [--region R] [--only SUBSTRING]

The endpoint needs a master key, and must accept SSE-C. Every bucket is removed again.
"""

import hashlib
import io
import sys
from concurrent.futures import ThreadPoolExecutor

import opendal
from boto3.s3.transfer import TransferConfig
from s3_clients import crc32, expect_error, expect_status, main, multipart, noise
from s3_encryption import MODES, PLAIN, S3, remove

CHECKS = []
OFFSET = "x-amz-write-offset-bytes"


def check(function):
    CHECKS.append(function)
    return function


def append(w, offset, body, key="log", **options):
    return w.put(key, body, WriteOffsetBytes=offset, **options)


def rejected(w, status, code, *arguments, **options):
    response = expect_error(code, lambda: append(w, *arguments, **options))
    assert response["ResponseMetadata"]["HTTPStatusCode"] == status, response
    return response["Error"]["Message"]


def head(w):
    return w.s3.head_object(Bucket=w.bucket, Key="log", ChecksumMode="ENABLED")


@check
def responses_have_the_new_size_and_reads_the_whole_checksum(w):
    data, etags = b"", set()
    for size in (1, 4096, 300_000, 11 << 20, 7):
        record = noise(size, size)
        response = append(w, len(data), record)
        data += record
        assert (response["Size"], response["ChecksumCRC32"]) == (len(data), crc32(record)), response
        found = head(w)
        assert (found["ETag"], found["ChecksumCRC32"], found["ChecksumType"]) == (response["ETag"], crc32(data), "FULL_OBJECT"), found
        etags.add(response["ETag"])
    assert len(etags) == 5
    assert w.get("log") == data
    assert w.get("log", Range="bytes=4000-5000") == data[4000:5001]
    assert w.get("log", Range="bytes=-9") == data[-9:]
    assert w.s3.list_objects_v2(Bucket=w.bucket)["Contents"][0]["Size"] == len(data)
    copy = w.s3.copy_object(Bucket=w.bucket, Key="copy", CopySource=f"{w.bucket}/log")
    assert copy["CopyObjectResult"]["ETag"] == f'"{hashlib.md5(data).hexdigest()}"'


@check
def errors_are_those_of_s3_express(w):
    rejected(w, 404, "NoSuchKey", 1, b"x")
    assert append(w, 0, b"", Metadata={"a": "1"}, ContentType="text/plain")["Size"] == 0
    assert rejected(w, 400, "InvalidArgument", 0, b"").startswith("Request body cannot be empty")
    etag = append(w, 0, b"abc")["ETag"]
    for offset in (0, 2, 4, 2**63 - 1):
        rejected(w, 400, "InvalidWriteOffset", offset, b"x")
    rejected(w, 400, "InvalidArgument", 3, b"")
    rejected(w, 412, "PreconditionFailed", 3, b"x", IfMatch='"' + "0" * 32 + '"')
    rejected(w, 412, "PreconditionFailed", 3, b"x", IfNoneMatch="*")
    rejected(w, 400, "BadDigest", 3, b"x", ChecksumCRC32=crc32(b"y"))
    assert rejected(w, 400, "InvalidRequest", 3, b"x", ChecksumAlgorithm="SHA256").startswith("Checksum Type mismatch")
    for options in ({"Metadata": {"a": "1"}}, {"ContentType": "a/b"}, {"Tagging": "a=b"}, {"StorageClass": "STANDARD_IA"}):
        rejected(w, 400, "InvalidRequest", 3, b"x", **options)
    append(w, 3, b"d", IfMatch=etag, ContentType="text/plain")
    assert (w.get("log"), head(w)["Metadata"]) == (b"abcd", {"a": "1"})
    for status in ("Enabled", "Suspended"):
        w.s3.put_bucket_versioning(Bucket=w.bucket, VersioningConfiguration={"Status": status})
        assert "versioning" in rejected(w, 400, "InvalidRequest", 4, b"x")
        assert w.get("log", VersionId="null") == b"abcd"


@check
def an_offset_is_never_ignored(w):
    w.put("log", b"abc")
    path = f"/{w.bucket}/log"
    for value in ("", "-1", "3.0", "x"):
        expect_status(w.raw("PUT", path, {OFFSET: value}, b"x"), 400)
    expect_status(w.raw("PUT", path, {"x-tenfour-writer-id": "0" * 32}, b"x"), 400, "InvalidArgument")
    expect_status(w.raw("PUT", path, {OFFSET: "3", "x-amz-copy-source": path}), 501)
    expect_status(w.raw("POST", path, {OFFSET: "3"}, query={"uploads": ""}), 501)
    form = w.s3.generate_presigned_post(w.bucket, "log", {OFFSET: "3"}, [{OFFSET: "3"}])
    expect_status(w.request("POST", f"/{w.bucket}", *multipart(form["fields"], b"x")), 501)
    assert w.get("log") == b"abc"


@check
def one_of_several_writers_wins_and_may_repeat_itself(w):
    def write(writer):
        return w.raw("PUT", f"/{w.bucket}/log", {OFFSET: "0", "x-tenfour-writer-id": f"{writer:032x}"}, b"same")[0].status

    with ThreadPoolExecutor(8) as pool:
        statuses = list(pool.map(write, range(8)))
        assert sorted(statuses) == [200] + [400] * 7, statuses
        assert list(pool.map(write, range(8))) == statuses
    assert w.get("log") == b"same"


@check
def multipart_objects_get_a_whole_crc_and_a_sha_is_dropped(w):
    data = noise((5 << 20) + 9)
    w.s3.upload_fileobj(io.BytesIO(data), w.bucket, "log", Config=TransferConfig(multipart_threshold=5 << 20, multipart_chunksize=5 << 20))
    append(w, len(data), b"end")
    assert head(w)["ChecksumCRC32"] == crc32(data + b"end")
    assert w.get("log", PartNumber=1) == data + b"end"
    w.put("log", b"a", ChecksumAlgorithm="SHA256")
    append(w, 1, b"b", ChecksumAlgorithm="SHA256")
    assert "ChecksumSHA256" not in head(w) and w.get("log") == b"ab"


@check
def encryption_must_be_the_objects(w):
    data = noise(70_000)
    for mode in MODES:
        append(w, 0, data, mode.name, **mode.write)
        for other in (other for other in MODES if other is not mode and (mode, other) != (S3, PLAIN)):
            rejected(w, 400, "EncryptionTypeMismatch", len(data), b"x", mode.name, **other.write)
        mode.told(append(w, len(data), b"end", mode.name, **mode.write))
        assert w.get(mode.name, **mode.read) == data + b"end"
    S3.told(append(w, len(data) + 3, b" without a header", S3.name))
    assert w.get(S3.name) == data + b"end without a header"
    assert not append(w, 0, b"x", "kms", ServerSideEncryption="aws:kms").get("BucketKeyEnabled")
    rejected(w, 400, "EncryptionTypeMismatch", 1, b"x", "kms", ServerSideEncryption="aws:kms", BucketKeyEnabled=True)


@check
def a_retry_outlasts_changes_of_the_bucket(w):
    def write(key, body):
        expect_status(w.raw("PUT", f"/{w.bucket}/{key}", {OFFSET: "0", "x-tenfour-writer-id": "1" * 32}, body), 200)

    write("empty", b""), write("empty", b""), write("log", b"abc")
    rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}
    w.s3.put_bucket_encryption(Bucket=w.bucket, ServerSideEncryptionConfiguration={"Rules": [rule]})
    write("empty", b""), write("log", b"abc")
    rejected(w, 400, "EncryptionTypeMismatch", 3, b"x")
    w.s3.put_bucket_versioning(Bucket=w.bucket, VersioningConfiguration={"Status": "Enabled"})
    write("empty", b""), write("log", b"abc")
    assert w.get("log") == b"abc"


@check
def a_read_waits_for_the_next_append(w):
    def read(offset, wait_ms):
        return w.raw("GET", f"/{w.bucket}/log", {"range": f"bytes={offset}-", "x-tenfour-wait-ms": str(wait_ms)})

    with ThreadPoolExecutor(1) as pool:
        for offset, status_without_data in ((0, 404), (3, 416)):
            waiting = pool.submit(read, offset, 20_000)
            expect_status(read(offset, 200), status_without_data)
            append(w, offset, b"abc")
            assert expect_status(waiting.result(), 206)[1] == b"abc"
    expect_status(read(0, 20_001), 400, "InvalidArgument")


@check
def opendal_appends(w):
    operator = opendal.Operator(
        "s3", bucket=w.bucket, endpoint=w.arguments.endpoint, region=w.region, access_key_id=w.arguments.access_key,
        secret_access_key=w.arguments.secret_key, disable_config_load="true", disable_ec2_metadata="true")
    w.put("log", b"boto3 ")
    for key in ("log", "new"):
        for record in (b"one ", b"two"):
            operator.write(key, record, append=True)
    assert (w.get("log"), w.get("new")) == (b"boto3 one two", b"one two")
    assert head(w)["ChecksumCRC32"] == crc32(b"boto3 one two")


if __name__ == "__main__":
    sys.exit(main(CHECKS, remove))

#!/usr/bin/env python3
"""Exercises encryption at rest with boto3 and the AWS CLI: SSE-S3, SSE-KMS and SSE-C, buckets' defaults, and policies that demand it.

usage: s3_encryption.py ENDPOINT ACCESS_KEY SECRET_KEY [--region R] [--only SUBSTRING]

The endpoint has a master key, encrypts nothing by itself, and takes clients' keys (over TLS, or by `sse_c_without_tls`). Exit status 0 when every
check passed. Every bucket that it makes is removed again.
"""

import base64
import contextlib
import hashlib
import io
import json
import os
import sys
import tempfile
import urllib.parse
import urllib.request

from awscli.clidriver import create_clidriver
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from s3_clients import PART, expect_error, expect_status, main, multipart, noise, pages

CHECKS = []
PACKAGE = 65508
SSE = "x-amz-server-side-encryption"


def check(function):
    CHECKS.append(function)
    return function


class Mode:
    """How something is encrypted: what writes, reads and copies of it say, and what answers say."""

    def __init__(self, name, write=(), key=None, answer=(), is_md5=True):
        self.name, self.answer, self.is_md5, self.key = name, dict(answer), is_md5, key
        customer = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": key} if key else {}
        self.read = customer
        self.write = {**dict(write), **customer}
        self.source = {f"CopySource{name}": value for name, value in customer.items()}
        # Of some operations boto3 does not know that the key is encoded.
        self.encoded = {}
        if key:
            md5 = base64.b64encode(hashlib.md5(key).digest()).decode()
            self.answer = {"SSECustomerAlgorithm": "AES256", "SSECustomerKeyMD5": md5}
            self.encoded = {**self.answer, "SSECustomerKey": base64.b64encode(key).decode()}

    def told(self, response):
        found = {name: value for name, value in response.items()
                 if name.startswith(("ServerSide", "SSEC")) or name == "BucketKeyEnabled"}
        assert found == self.answer, (self.name, found)
        assert ("SSEKMSKeyId" in response) == (self.answer.get("ServerSideEncryption") == "aws:kms"), response


PLAIN = Mode("plain")
S3 = Mode("SSE-S3", {"ServerSideEncryption": "AES256"}, answer={"ServerSideEncryption": "AES256"})
KMS = Mode("SSE-KMS", {"ServerSideEncryption": "aws:kms"}, answer={"ServerSideEncryption": "aws:kms"}, is_md5=False)
ARN = "arn:aws:kms:us-east-1:000000000000:key/default"
BY_ARN = Mode("SSE-KMS by ARN", {**KMS.write, "SSEKMSKeyId": ARN}, answer=KMS.answer, is_md5=False)
ONE = Mode("SSE-C", key=b"1" * 32, is_md5=False)
OTHER = Mode("SSE-C with another key", key=b"2" * 32, is_md5=False)
MODES = [PLAIN, S3, KMS, ONE, OTHER]
ENCRYPTED = [S3, KMS, ONE]


def md5(data):
    return f'"{hashlib.md5(data).hexdigest()}"'


def status(response):
    return response["ResponseMetadata"]["HTTPStatusCode"]


def refused(code, text, call, http=400):
    response = expect_error(code, call)
    assert status(response) == http and text in response["Error"]["Message"], response


def is_there(w, key, data, mode, ranges=()):
    """The object comes back, whole and in parts, and says how it is encrypted."""
    head = w.s3.head_object(Bucket=w.bucket, Key=key, **mode.read)
    mode.told(head)
    assert head["ContentLength"] == len(data), head
    got = w.s3.get_object(Bucket=w.bucket, Key=key, **mode.read)
    mode.told(got)
    assert got["Body"].read() == data, (mode.name, key)
    for first, last in ranges:
        piece = w.get(key, Range=f"bytes={first}-{last}", **mode.read)
        assert piece == data[first:last + 1], (mode.name, key, first, last)


def encrypt_by_default(w, algorithm=None, **more):
    rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": algorithm, **more}}
    w.s3.put_bucket_encryption(Bucket=w.bucket, ServerSideEncryptionConfiguration={"Rules": [rule]})


# --- objects -------------------------------------------------------------------------------------------------------


@check
def objects_of_many_sizes_come_back_in_each_mode(w):
    sizes = [0, 1, PACKAGE, 65537, 3 * PACKAGE + 17, (10 << 20) + 12345]
    for mode in ENCRYPTED:
        for size in sizes:
            data, key = noise(size, size + 1), f"{size}"
            stored = w.put(key, data, **mode.write)
            mode.told(stored)
            assert (stored["ETag"] == md5(data)) == mode.is_md5, (mode.name, size, stored["ETag"])
            places = [0, PACKAGE - 1, PACKAGE, size // 2, size - 1]
            places = sorted({place for place in places if 0 <= place < size})
            is_there(w, key, data, mode, zip(places, places[1:]))
            if size:
                assert w.get(key, Range="bytes=-7", **mode.read) == data[-7:]


@check
def what_is_said_of_an_object_and_its_conditions_hold(w):
    for mode in MODES:
        stored = w.put("k", b"hello", Metadata={"a": "b"}, ContentType="a/b", ChecksumAlgorithm="SHA256", Tagging="a=1", **mode.write)
        head = w.s3.head_object(Bucket=w.bucket, Key="k", ChecksumMode="ENABLED", **mode.read)
        assert (head["Metadata"], head["ContentType"], head["ETag"]) == ({"a": "b"}, "a/b", stored["ETag"]), head
        assert base64.b64decode(head["ChecksumSHA256"]) == hashlib.sha256(b"hello").digest()
        expect_error("304", lambda: w.get("k", IfNoneMatch=stored["ETag"], **mode.read))
        expect_error("PreconditionFailed", lambda: w.get("k", IfMatch='"0"', **mode.read))
        assert w.get("k", IfMatch=stored["ETag"], **mode.read) == b"hello"
        expect_error("PreconditionFailed", lambda: w.put("k", b"x", IfNoneMatch="*", **mode.write))
        expect_error("InvalidRange", lambda: w.get("k", Range="bytes=5-", **mode.read))
        known = w.s3.get_object_attributes(Bucket=w.bucket, Key="k", ObjectAttributes=["ETag", "ObjectSize"], **mode.encoded)
        assert (known["ETag"], known["ObjectSize"]) == (stored["ETag"].strip('"'), 5), known


@check
def versions_keep_their_own_encryption(w):
    w.s3.put_bucket_versioning(Bucket=w.bucket, VersioningConfiguration={"Status": "Enabled"})
    stored = [(mode, w.put("k", mode.name.encode(), **mode.write)["VersionId"]) for mode in MODES]
    for mode, version in stored:
        got = w.s3.get_object(Bucket=w.bucket, Key="k", VersionId=version, **mode.read)
        mode.told(got)
        assert got["Body"].read() == mode.name.encode()
    for _, version in stored:
        w.s3.delete_object(Bucket=w.bucket, Key="k", VersionId=version)


@check
def a_context_and_a_bucket_key_are_told(w):
    context = base64.b64encode(json.dumps({"project": "ä"}).encode()).decode()
    stored = w.put("k", b"x", ServerSideEncryption="aws:kms", SSEKMSEncryptionContext=context, BucketKeyEnabled=True)
    assert stored["SSEKMSEncryptionContext"] == context and stored["BucketKeyEnabled"] is True, stored
    got = w.s3.get_object(Bucket=w.bucket, Key="k")
    assert got["BucketKeyEnabled"] is True and got["SSEKMSKeyId"] == stored["SSEKMSKeyId"], got
    assert got["Body"].read() == b"x"
    w.put("again", b"x", ServerSideEncryption="aws:kms", SSEKMSKeyId=stored["SSEKMSKeyId"])


# --- keys of clients -----------------------------------------------------------------------------------------------


@check
def who_has_not_the_key_gets_nothing(w):
    w.put("k", b"secret", **ONE.write)
    w.put("plain", b"x")
    w.put("s3", b"x", **S3.write)
    text = "stored using a form of Server Side Encryption"
    refused("InvalidRequest", text, lambda: w.get("k"))
    refused("InvalidRequest", text, lambda: w.get("k", Range="bytes=0-1"))
    refused("AccessDenied", "Access Denied", lambda: w.get("k", **OTHER.read), 403)
    for read, http in [({}, 400), (OTHER.read, 403)]:
        assert status(expect_error(str(http), lambda: w.s3.head_object(Bucket=w.bucket, Key="k", **read))) == http
    attributes = lambda mode: w.s3.get_object_attributes(Bucket=w.bucket, Key="k", ObjectAttributes=["ETag"], **mode.encoded)
    refused("InvalidRequest", text, lambda: attributes(PLAIN))
    refused("AccessDenied", "Access Denied", lambda: attributes(OTHER), 403)
    for key in ["plain", "s3"]:
        refused("InvalidRequest", "not applicable", lambda: w.get(key, **ONE.read))
    copy = lambda **options: w.s3.copy_object(Bucket=w.bucket, Key="copy", CopySource=f"{w.bucket}/k", **options)
    refused("InvalidRequest", text, copy)
    refused("AccessDenied", "Access Denied", lambda: copy(**OTHER.source), 403)
    w.absent("copy")


@check
def headers_that_are_wrong_are_refused_as_s3_does(w):
    name = f"{SSE}-customer"
    key, of_key = base64.b64encode(ONE.key).decode(), base64.b64encode(hashlib.md5(ONE.key).digest()).decode()
    right = {f"{name}-algorithm": "AES256", f"{name}-key": key, f"{name}-key-md5": of_key}
    without = lambda part: {known: value for known, value in right.items() if known != f"{name}-{part}"}
    for code, text, headers in [
        ("InvalidArgument", "valid encryption algorithm", without("algorithm")),
        ("InvalidArgument", "appropriate secret key", without("key")),
        ("InvalidArgument", "calculated MD5 of the secret key", without("key-md5")),
        ("InvalidEncryptionAlgorithmError", "AES256", {**right, f"{name}-algorithm": "AES128"}),
        ("InvalidArgument", "secret key was invalid", {**right, f"{name}-key": "YWJj"}),
        ("InvalidArgument", "did not match", {**right, f"{name}-key-md5": key}),
        ("InvalidArgument", "incompatible", {**right, SSE: "AES256"}),
        ("InvalidArgument", "not supported", {SSE: "AES"}),
        ("InvalidArgument", "requires HTTP header", {SSE: "AES256", f"{SSE}-aws-kms-key-id": "k"}),
        ("InvalidArgument", "JSON", {SSE: "aws:kms", f"{SSE}-context": "YWJj"}),
        ("KMS.NotFoundException", "does not exist", {SSE: "aws:kms", f"{SSE}-aws-kms-key-id": "no-such-key"}),
    ]:
        _, content = expect_status(w.raw("PUT", f"/{w.bucket}/k", headers, b"x"), 400, code)
        assert text.encode() in content, (headers, content)
    _, content = expect_status(w.raw("PUT", f"/{w.bucket}/k", {SSE: "aws:kms:dsse"}, b"x"), 501, "NotImplemented")
    assert b"aws:kms:dsse" in content
    w.put("k", b"x", **S3.write)
    for method in ["GET", "HEAD"]:
        _, content = expect_status(w.raw(method, f"/{w.bucket}/k", {SSE: "AES256"}), 400)
        assert method == "HEAD" or b"not supported for this operation" in content, content


# --- parts ---------------------------------------------------------------------------------------------------------


def upload(w, key, parts, mode, **complete):
    begun = w.s3.create_multipart_upload(Bucket=w.bucket, Key=key, **mode.write)
    mode.told(begun)
    this = {"Bucket": w.bucket, "Key": key, "UploadId": begun["UploadId"]}
    listed = []
    for number, data in enumerate(parts, 1):
        part = w.s3.upload_part(**this, PartNumber=number, Body=data, **mode.read)
        mode.told(part)
        assert (part["ETag"] == md5(data)) == mode.is_md5, (mode.name, part)
        listed.append({"PartNumber": number, "ETag": part["ETag"]})
    return w.s3.complete_multipart_upload(**this, MultipartUpload={"Parts": listed}, **complete)


@check
def uploads_in_parts_come_back_in_each_mode(w):
    parts = [noise(PART + 1, 1), noise(PART + PACKAGE, 2), noise(PART, 3), noise(7, 4)]
    data = b"".join(parts)
    edge = [0, len(parts[0])]
    edge += [edge[1] + len(parts[1]), edge[1] + len(parts[1]) + len(parts[2])]
    ranges = [(edge[1] - 1, edge[1]), (edge[1] - 100_000, edge[2] + 100_000), (edge[3] - 1, len(data) - 1)]
    for mode in ENCRYPTED:
        done = upload(w, "k", parts, mode)
        assert done.get("ServerSideEncryption") == mode.answer.get("ServerSideEncryption"), done
        assert done["ETag"].endswith('-4"'), done
        is_there(w, "k", data, mode, ranges)
        got = w.s3.get_object(Bucket=w.bucket, Key="k", PartNumber=2, **mode.read)
        assert got["Body"].read() == parts[1] and got["PartsCount"] == 4, mode.name


@check
def parts_must_have_the_key_of_their_upload(w):
    begin = lambda mode: {"Bucket": w.bucket, "Key": "k", "PartNumber": 1, "UploadId": w.s3.create_multipart_upload(
        Bucket=w.bucket, Key="k", **mode.write)["UploadId"]}
    part = begin(ONE)
    refused("InvalidRequest", "must include", lambda: w.s3.upload_part(**part, Body=b"x"))
    refused("InvalidRequest", "did not match", lambda: w.s3.upload_part(**part, Body=b"x", **OTHER.read))
    w.s3.upload_part(**part, Body=b"x", **ONE.read)
    refused("InvalidRequest", "did not request", lambda: w.s3.upload_part(**begin(PLAIN), Body=b"x", **ONE.read))
    refused("InvalidRequest", "did not match", lambda: w.s3.upload_part(**begin(S3), Body=b"x", **ONE.read))


# --- copies --------------------------------------------------------------------------------------------------------


@check
def copies_go_between_all_modes(w):
    data = noise(PACKAGE + 100)
    for source, targets in [(PLAIN, ENCRYPTED), (S3, [PLAIN, KMS]), (KMS, [S3, ONE]), (ONE, [PLAIN, OTHER, S3])]:
        w.put("from", data, **source.write)
        for target in targets:
            copied = w.s3.copy_object(Bucket=w.bucket, Key="to", CopySource=f"{w.bucket}/from", **source.source, **target.write)
            target.told(copied)
            assert (copied["CopyObjectResult"]["ETag"] == md5(data)) == target.is_md5, (source.name, target.name)
            is_there(w, "to", data, target)


@check
def a_copy_onto_itself_changes_how_an_object_is_encrypted(w):
    w.put("k", b"hello", Metadata={"a": "b"})
    onto = lambda **options: w.s3.copy_object(Bucket=w.bucket, Key="k", CopySource=f"{w.bucket}/k", **options)
    expect_error("InvalidRequest", onto)
    before = PLAIN
    for mode in [S3, KMS, ONE, OTHER, S3]:
        onto(**before.source, **mode.write)
        is_there(w, "k", b"hello", mode)
        assert w.s3.head_object(Bucket=w.bucket, Key="k", **mode.read)["Metadata"] == {"a": "b"}
        before = mode


@check
def parts_are_copied_between_modes(w):
    data = noise(PART + 70_000)
    for source, targets in [(PLAIN, [S3]), (KMS, [OTHER]), (ONE, [PLAIN, OTHER])]:
        w.put("from", data, **source.write)
        for target in targets:
            this = {"Bucket": w.bucket, "Key": "to"}
            this["UploadId"] = w.s3.create_multipart_upload(**this, **target.write)["UploadId"]
            listed = []
            for number, (first, last) in enumerate([(0, PART), (PACKAGE - 5, PACKAGE + 5)], 1):
                copied = w.s3.upload_part_copy(**this, PartNumber=number, CopySource=f"{w.bucket}/from",
                                               CopySourceRange=f"bytes={first}-{last}", **source.source, **target.read)
                target.told(copied)
                listed.append({"PartNumber": number, "ETag": copied["CopyPartResult"]["ETag"]})
            w.s3.complete_multipart_upload(**this, MultipartUpload={"Parts": listed})
            is_there(w, "to", data[:PART + 1] + data[PACKAGE - 5:PACKAGE + 6], target)


# --- defaults and policies -----------------------------------------------------------------------------------------


@check
def a_bucket_s_default_is_for_requests_that_say_nothing(w):
    ask = lambda: w.s3.get_bucket_encryption(Bucket=w.bucket)["ServerSideEncryptionConfiguration"]["Rules"]
    refused("ServerSideEncryptionConfigurationNotFoundError", "not found", ask, 404)
    w.put("before", b"x")
    for algorithm, mode in [("AES256", S3), ("aws:kms", KMS)]:
        encrypt_by_default(w, algorithm)
        [rule] = ask()
        assert rule["ApplyServerSideEncryptionByDefault"] == {"SSEAlgorithm": algorithm}, rule
        mode.told(w.put("k", b"x"))
        is_there(w, "k", b"x", mode)
        mode.told(w.s3.copy_object(Bucket=w.bucket, Key="copy", CopySource=f"{w.bucket}/before"))
        upload(w, "parts", [b"x"], Mode("default", answer=mode.answer, is_md5=mode.is_md5))
        is_there(w, "parts", b"x", mode)
        is_there(w, "before", b"x", PLAIN)
        ONE.told(w.put("own", b"x", **ONE.write))
    S3.told(w.put("own", b"x", **S3.write))
    w.s3.delete_bucket_encryption(Bucket=w.bucket)
    w.s3.delete_bucket_encryption(Bucket=w.bucket)
    refused("ServerSideEncryptionConfigurationNotFoundError", "not found", ask, 404)
    PLAIN.told(w.put("after", b"x"))
    is_there(w, "k", b"x", KMS)


@check
def a_default_that_could_not_work_is_refused(w):
    refused("KMS.NotFoundException", "no-such-key", lambda: encrypt_by_default(w, "aws:kms", KMSMasterKeyID="no-such-key"))
    refused("InvalidArgument", "not applicable", lambda: encrypt_by_default(w, "AES256", KMSMasterKeyID="k"))
    refused("NotImplemented", "aws:kms:dsse", lambda: encrypt_by_default(w, "aws:kms:dsse"), 501)
    expect_error("MalformedXML", lambda: encrypt_by_default(w, "AES128"))
    rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}
    expect_error("MalformedXML", lambda: w.s3.put_bucket_encryption(
        Bucket=w.bucket, ServerSideEncryptionConfiguration={"Rules": [rule, rule]}))
    PLAIN.told(w.put("k", b"x"))


def demand(w, condition):
    statement = {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": f"arn:aws:s3:::{w.bucket}/*",
                 "Condition": condition}
    w.s3.put_bucket_policy(Bucket=w.bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))


@check
def policies_that_demand_encryption_are_heeded(w):
    """Amazon's own examples. Parts do not say how they are encrypted: their upload does."""
    algorithm = f"s3:{SSE}-customer-algorithm"
    for condition, fitting, others in [
        ({"StringNotEquals": {f"s3:{SSE}": "aws:kms"}}, KMS, [PLAIN, S3, ONE]),
        ({"Null": {f"s3:{SSE}": "true"}}, S3, [PLAIN, ONE]),
        ({"Null": {algorithm: "true"}}, ONE, [PLAIN, S3, KMS]),
        ({"StringNotEquals": {f"s3:{SSE}-aws-kms-key-id": ARN}}, BY_ARN, [PLAIN, S3, KMS, ONE]),
    ]:
        demand(w, condition)
        for mode in others:
            refused("AccessDenied", "Access Denied", lambda: w.put("k", b"x", **mode.write), 403)
            expect_error("AccessDenied", lambda: w.s3.create_multipart_upload(Bucket=w.bucket, Key="k", **mode.write))
        w.put("k", b"x", **fitting.write)
        upload(w, "parts", [b"x"], fitting)
        is_there(w, "parts", b"x", fitting)
        w.s3.copy_object(Bucket=w.bucket, Key="copy", CopySource=f"{w.bucket}/k", **fitting.source, **fitting.write)
        expect_error("AccessDenied", lambda: w.s3.copy_object(Bucket=w.bucket, Key="c", CopySource=f"{w.bucket}/k", **fitting.source))
    w.s3.delete_bucket_policy(Bucket=w.bucket)


# --- URLs, forms, the CLI ------------------------------------------------------------------------------------------


def send(method, url, headers, body=None):
    request = urllib.request.Request(url, data=body, method=method, headers=headers)
    with urllib.request.urlopen(request) as answer:
        return answer.headers, answer.read()


@check
def presigned_urls_carry_encryption_in_headers_or_in_the_query(w):
    signed = lambda method, mode: w.s3.generate_presigned_url(method, {"Bucket": w.bucket, "Key": "k", **mode})
    headers = {SSE: "AES256"}
    answer, _ = send("PUT", signed("put_object", S3.write), headers, b"by headers")
    assert answer[SSE] == "AES256", answer.items()
    of_key = base64.b64encode(hashlib.md5(ONE.key).digest()).decode()
    customer = {f"{SSE}-customer-algorithm": "AES256", f"{SSE}-customer-key": base64.b64encode(ONE.key).decode(),
                f"{SSE}-customer-key-MD5": of_key}
    send("PUT", signed("put_object", ONE.write), customer, b"by key")
    assert send("GET", signed("get_object", ONE.read), customer)[1] == b"by key"
    # The SDK for JavaScript signs such headers as parameters.
    url = urllib.parse.urlsplit(w.arguments.endpoint)
    request = AWSRequest("PUT", f"{url.geturl()}/{w.bucket}/moved", params={SSE: "AES256"})
    S3SigV4QueryAuth(Credentials(w.arguments.access_key, w.arguments.secret_key), "s3", w.region, expires=60).add_auth(request)
    answer, _ = send("PUT", request.prepare().url, {}, b"by query")
    assert answer[SSE] == "AES256", answer.items()
    is_there(w, "moved", b"by query", S3)


@check
def forms_carry_encryption(w):
    for mode, fields in [
        (S3, {SSE: "AES256"}),
        (KMS, {SSE: "aws:kms"}),
        (ONE, {f"{SSE}-customer-algorithm": "AES256", f"{SSE}-customer-key": base64.b64encode(ONE.key).decode(),
               f"{SSE}-customer-key-MD5": base64.b64encode(hashlib.md5(ONE.key).digest()).decode()}),
    ]:
        conditions = [{name: value} for name, value in fields.items()]
        post = w.s3.generate_presigned_post(w.bucket, "form", Fields=dict(fields), Conditions=conditions)
        headers, body = multipart(post["fields"], b"by form")
        expect_status(w.request("POST", f"/{w.bucket}", headers, body), 204)
        is_there(w, "form", b"by form", mode)


@check
def the_aws_cli_encrypts_by_its_manual(w):
    os.environ.update(AWS_ACCESS_KEY_ID=w.arguments.access_key, AWS_SECRET_ACCESS_KEY=w.arguments.secret_key,
                      AWS_MAX_ATTEMPTS="1", AWS_EC2_METADATA_DISABLED="true")

    def s3(*arguments):
        """Within this process: each start of it takes seconds."""
        told = io.StringIO()
        with contextlib.redirect_stdout(told):
            status = create_clidriver().main(["--endpoint-url", w.arguments.endpoint, "--region", w.region, "s3", *arguments])
        assert status == 0, (arguments, status, told.getvalue())

    with tempfile.TemporaryDirectory() as folder:
        data, key = os.path.join(folder, "data"), os.path.join(folder, "key")
        back = os.path.join(folder, "back")
        with open(key, "wb") as file:
            file.write(ONE.key)
        of_client = ["--sse-c", "AES256", "--sse-c-key", f"fileb://{key}"]
        # What is larger than 8 MiB goes in parts.
        for mode, options, read, size in [(S3, ["--sse"], [], 5), (KMS, ["--sse", "aws:kms"], [], 70_000), (ONE, of_client, of_client, 9 << 20)]:
            with open(data, "wb") as file:
                file.write(noise(size))
            s3("cp", "--quiet", data, f"s3://{w.bucket}/cli", *options)
            mode.told(w.s3.head_object(Bucket=w.bucket, Key="cli", **mode.read))
            s3("cp", "--quiet", f"s3://{w.bucket}/cli", back, *read)
            with open(back, "rb") as file:
                assert file.read() == noise(size), mode.name


def remove(w):
    """Also where keys or policies would be in the way."""
    w.s3.delete_bucket_policy(Bucket=w.bucket)
    for page in pages(w, "list_multipart_uploads"):
        for entry in page.get("Uploads", []):
            w.s3.abort_multipart_upload(Bucket=w.bucket, Key=entry["Key"], UploadId=entry["UploadId"])
    for page in pages(w, "list_object_versions"):
        entries = page.get("Versions", []) + page.get("DeleteMarkers", [])
        names = [{"Key": entry["Key"], "VersionId": entry["VersionId"]} for entry in entries]
        if names:
            w.s3.delete_objects(Bucket=w.bucket, Delete={"Objects": names})
    w.s3.delete_bucket(Bucket=w.bucket)


if __name__ == "__main__":
    sys.exit(main(CHECKS, remove))

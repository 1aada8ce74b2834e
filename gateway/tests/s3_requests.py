#!/usr/bin/env python3
"""Sends requests as real clients write them, where S3 is more lenient than its documentation, and checks the details of the responses.

usage: s3_requests.py ENDPOINT ACCESS_KEY SECRET_KEY [--region R] [--only SUBSTRING]

It needs a gateway that accepts SSE-C and SigV2 in headers, and leaves its buckets behind.
"""

import base64
import email.utils
import functools
import hashlib
import hmac
import json
import os
import sys
import urllib.parse

from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from s3_clients import PART, constraint, crc32, expect_error, expect_status, multipart, noise, run_checks

CHECKS = []
DESCRIPTOR = "00007f12a4000000:00100000:0001a2b3:0000:0012ab:1:00000000000000000000ffff7f000001"
AES256 = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}


def check(function):
    """Registers a check, which gets a new bucket with the object `k`."""

    @functools.wraps(function)
    def run(w):
        w.bucket = f"requests-{os.urandom(5).hex()}"
        w.s3.create_bucket(Bucket=w.bucket, **constraint(w))
        w.at, w.path = {"Bucket": w.bucket, "Key": "k"}, f"/{w.bucket}/k"
        w.put("k", b"old")
        function(w)

    CHECKS.append(run)
    return run


def presign(w, method, path, query=None, headers=None, expires=300):
    request = AWSRequest(method, w.arguments.endpoint + path, params=query or {}, headers=headers or {})
    S3SigV4QueryAuth(Credentials(w.arguments.access_key, w.arguments.secret_key), "s3", w.region, expires).add_auth(request)
    return request.url.removeprefix(w.arguments.endpoint)


def sign_v2(w, text, secret=None):
    return base64.b64encode(hmac.digest((secret or w.arguments.secret_key).encode(), text.encode(), "sha1")).decode()


def form_fields(w, policy, **fields):
    encoded = base64.b64encode(policy.encode()).decode()
    return {**fields, "AWSAccessKeyId": w.arguments.access_key, "policy": encoded, "signature": sign_v2(w, encoded)}


def policy(*conditions):
    return json.dumps({"expiration": "2100-01-01T00:00:00Z", "conditions": [["starts-with", "$key", ""], *conditions]})


def post(w, fields, data, after=None):
    """Sends a form. `after` replaces the closing `--` and line break, with `BOUNDARY` for the boundary."""
    headers, body = multipart(fields, data)
    if after is not None:
        body = body[:-4] + after.replace(b"BOUNDARY", headers["content-type"].split("=")[1].encode())
    return w.request("POST", f"/{w.bucket}", {"content-type": headers["content-type"]}, body)


def encrypt(w, rule):
    w.s3.put_bucket_encryption(Bucket=w.bucket, ServerSideEncryptionConfiguration={"Rules": [rule]})


@check
def other_vendors_out_of_band_bodies_never_become_empty_objects(w):
    upload = {"partNumber": "1", "uploadId": w.s3.create_multipart_upload(**w.at)["UploadId"]}
    for name in ["x-rdma-info", "x-amz-meta-rdma-token", "x-vendor-rdma-buffer"]:
        for value in [DESCRIPTOR, "opaque", ""]:
            for method, query in [("PUT", None), ("PUT", upload), ("GET", None)]:
                expect_status(w.raw(method, w.path, {name: value}, query=query), 501, "RDMANotSupported")
    for name in ["x-amz-rdma-token", "x-amz-meta-rdma-token", "x-rdma-info"]:
        expect_status(w.request("PUT", presign(w, "PUT", w.path, {name: DESCRIPTOR})), 501)
    expect_status(w.raw("PUT", w.path, extra={"x-rdma-info": DESCRIPTOR}), 403, "AccessDenied")
    expect_status(w.raw("PUT", w.path, {"x-goog-copy-source": "/a/b"}), 501)
    assert w.get("k") == b"old"
    w.put("k", b"new", Metadata={"rdma-token": "mine"})
    assert w.get("k") == b"new" and w.s3.head_object(**w.at)["Metadata"] == {"rdma-token": "mine"}


@check
def unknown_protection_is_rejected_in_headers_queries_and_forms(w):
    for name in ["x-amz-object-lock-event-hold", "x-amz-object-lock-future", "x-amz-server-side-encryption-future", "x-amz-if-future"]:
        expect_status(w.raw("PUT", w.path, {name: "ON"}, b"new"), 501)
        expect_status(w.request("PUT", presign(w, "PUT", w.path, {name: "ON"}), body=b"new"), 501)
        expect_status(post(w, form_fields(w, policy({name: "ON"}), key="k", **{name: "ON"}), b"new"), 501)
    for method, name in [("PUT", "if-unmodified-since"), ("DELETE", "if-unmodified-since"), ("DELETE", "if-none-match")]:
        expect_status(w.raw(method, w.path, {name: "*"}), 501)
    assert w.get("k") == b"old"
    expect_status(w.raw("PUT", w.path, {"x-amz-object-lock-event-hold": "OFF"}, b"new"), 200)


@check
def unknown_query_parameters_are_ignored_but_misspelled_subresources_are_not(w):
    for method, name, value in [("DELETE", "versionid", "1"), ("DELETE", "version-id", "1"), ("DELETE", "version", "1"), ("DELETE", "uploadID", "u"),
                                ("DELETE", "Tagging", ""), ("DELETE", "taging", ""), ("PUT", "tags", ""), ("PUT", "alc", ""), ("PUT", "legalhold", ""),
                                ("PUT", "partNumber", "1"), ("PUT", "uploadId", "u")]:
        expect_status(w.raw(method, w.path, query={name: value}), 501)
    expect_status(w.raw("DELETE", f"/{w.bucket}", query={"lifecyle": ""}), 501)
    assert w.get("k") == b"old"
    for query in [{"trace": "7"}, {"nocache": ""}, {"Content-Language": "de", "_": "1"}]:
        for method, status in [("PUT", 200), ("GET", 200), ("HEAD", 200), ("DELETE", 204)]:
            expect_status(w.raw(method, w.path, query=query), status)
        expect_status(w.raw("GET", f"/{w.bucket}", query=query), 200)


@check
def a_value_counts_once_in_the_query_and_in_headers(w):
    both = {"x-amz-meta-a": "1", "x-amz-tagging": "t=1", "x-amz-acl": "private"}
    expect_status(w.request("PUT", presign(w, "PUT", w.path, both | {"Cache-Control": "no-store"}, both), both, b"new"), 200)
    head = w.s3.head_object(**w.at)
    assert (head["Metadata"], head["TagCount"], head["CacheControl"]) == ({"a": "1"}, 1, "no-store"), head
    other = {"x-amz-meta-a": "2"}
    expect_status(w.request("PUT", presign(w, "PUT", w.path, both, other), other), 400, "InvalidRequest")
    expect_status(w.request("PUT", presign(w, "PUT", w.path + "2", {"x-amz-copy-source": w.path})), 200)
    assert w.get("k2") == b"new"
    url = w.client(signature_version="s3").generate_presigned_url("put_object", w.at | {"Metadata": {"b": "2"}, "StorageClass": "STANDARD_IA"})
    url = url.removeprefix(w.arguments.endpoint)
    for headers in [{}, {"x-amz-meta-b": "2"}]:
        expect_status(w.request("PUT", url, headers, b"v2"), 200)
        head = w.s3.head_object(**w.at)
        assert (head["Metadata"], head["StorageClass"]) == ({"b": "2"}, "STANDARD_IA"), head
    expect_status(w.request("PUT", url + "&x-amz-meta-c=3", body=b"v2"), 403, "SignatureDoesNotMatch")


@check
def the_bucket_s_default_encryption_completes_a_request(w):
    copy = lambda: w.s3.copy_object(**w.at, CopySource=w.at)
    expect_error("InvalidRequest", copy)
    encrypt(w, {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms"}, "BucketKeyEnabled": True})
    assert copy()["ServerSideEncryption"] == "aws:kms" and w.get("k") == b"old"
    assert w.put("k", ServerSideEncryption="aws:kms")["BucketKeyEnabled"]


@check
def empty_headers_mean_nothing_to_operations_and_policies(w):
    names = ["acl", "grant-read", "storage-class", "tagging", "server-side-encryption", "server-side-encryption-customer-key", "object-lock-mode",
             "checksum-crc32", "sdk-checksum-algorithm", "website-redirect-location", "expected-bucket-owner", "security-token", "meta-a"]
    empty = {f"x-amz-{name}": "" for name in names}
    expect_status(w.raw("PUT", w.path, empty, b"new"), 200)
    assert w.s3.head_object(**w.at)["Metadata"] == {"a": ""}
    expect_status(w.raw("GET", w.path, empty), 200)
    expect_status(w.raw("PUT", f"/{w.bucket}-2", empty), 200)
    expect_status(w.raw("PUT", w.path, {"x-amz-copy-source": ""}), 400)
    allow_everybody(w, "s3:PutObject", Condition={"Null": {"s3:x-amz-server-side-encryption": "false"}})
    for value, status in [("AES256", 200), ("", 403)]:
        expect_status(w.request("PUT", f"/{w.bucket}/open/a", {"x-amz-server-side-encryption": value}, b"x"), status)


@check
def a_bucket_can_block_sse_c(w):
    key = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}
    w.put("before", b"secret", **key)
    upload = w.s3.create_multipart_upload(**w.at, **key)["UploadId"]
    writes = [lambda: w.put("c", **key), lambda: w.s3.create_multipart_upload(**w.at, **key), lambda: w.s3.copy_object(**w.at, CopySource=w.at, **key),
              lambda: w.s3.upload_part(**w.at, UploadId=upload, PartNumber=1, **key)]
    encrypt(w, AES256 | {"BlockedEncryptionTypes": {"EncryptionType": ["SSE-C"]}})
    for write in writes:
        expect_error("AccessDenied", write)
    assert w.get("before", **key) == b"secret"
    expect_error("MalformedXML", lambda: encrypt(w, AES256 | {"BlockedEncryptionTypes": {"EncryptionType": ["SSE-KMS"]}}))
    encrypt(w, AES256 | {"BlockedEncryptionTypes": {"EncryptionType": ["NONE"]}})
    for write in writes:
        write()
    expect_status(w.raw("POST", f"/v20180820/tags/arn:aws:s3:::{w.bucket}", {"x-amz-account-id": "000000000000"}), 405, "MethodNotAllowed")


@check
def sibling_operations_return_the_same_fields(w):
    rule = {"ID": "r", "Status": "Enabled", "Filter": {}, "Expiration": {"Days": 9}, "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 2}}
    w.s3.put_bucket_lifecycle_configuration(Bucket=w.bucket, LifecycleConfiguration={"Rules": [rule]})
    created = w.s3.create_multipart_upload(**w.at, ChecksumAlgorithm="CRC32")
    upload, chunks = w.at | {"UploadId": created["UploadId"]}, {2: noise(PART), 5: b"end"}
    parts = [{"PartNumber": n, "ETag": w.s3.upload_part(**upload, PartNumber=n, Body=data)["ETag"], "ChecksumCRC32": crc32(data)} for n, data in chunks.items()]
    assert w.s3.list_parts(**upload)["AbortRuleId"] == created["AbortRuleId"]
    first, again = (w.s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}) for _ in range(2))
    for done in (first, again):
        assert (done["ChecksumType"], done["ChecksumCRC32"]) == ("COMPOSITE", first["ChecksumCRC32"]) and 'rule-id="r"' in done["Expiration"], done
    for number, data in enumerate(chunks.values(), 1):
        for read in (w.s3.get_object, w.s3.head_object):
            got = read(**w.at, PartNumber=number, ChecksumMode="ENABLED")
            assert (got["ChecksumCRC32"], got["ChecksumType"]) == (crc32(data), "COMPOSITE"), got
    w.put("small", b"x")
    assert "Expiration" in w.s3.copy_object(Bucket=w.bucket, Key="copy", CopySource=f"{w.bucket}/small")
    assert post(w, form_fields(w, policy(), key="form"), b"x")[0].getheader("x-amz-expiration")
    assert w.s3.list_objects_v2(Bucket=w.bucket, Prefix="s")["Contents"][0]["ChecksumType"] == "FULL_OBJECT"
    assert w.s3.list_object_versions(Bucket=w.bucket, Prefix="s")["Versions"][0]["ChecksumType"] == "FULL_OBJECT"
    assert w.s3.head_bucket(Bucket=w.bucket)["BucketArn"] == f"arn:aws:s3:::{w.bucket}"


@check
def errors_name_the_request_and_the_resource(w):
    for answer, fields in [(w.raw("GET", f"/{w.bucket}/a&b"), {"Key": "a&amp;b", "BucketName": w.bucket}),
                           (w.raw("GET", "/missing"), {"BucketName": "missing"}),
                           (w.raw("DELETE", w.path, query={"uploadId": "u"}), {"UploadId": "u"}), (w.raw("GET", w.path, secret="wrong"), {})]:
        response, content = answer
        for name, value in (fields | {"RequestId": response.getheader("x-amz-request-id"), "HostId": response.getheader("x-amz-id-2")}).items():
            assert content.count(f"<{name}>{value}</{name}>".encode()) == 1, (name, content)


@check
def response_headers_are_spelled_as_by_s3(w):
    w.put("k", b"new", Metadata={"a": "1"})
    for method in ["GET", "HEAD"]:
        names = set(w.raw(method, w.path, {"range": "bytes=0-1"})[0].headers.keys())
        assert names >= {"ETag", "Content-Length", "Content-Range", "Content-Type", "Last-Modified", "Date", "x-amz-meta-a", "x-amz-request-id"}, names
    assert {"ETag", "Content-Length"} <= set(w.raw("PUT", w.path)[0].headers.keys())


@check
def values_are_parsed_leniently(w):
    bucket = f"{w.bucket}-lock"
    old_root = f"<CreateBucketConstraint><LocationConstraint>{w.region}</LocationConstraint></CreateBucketConstraint>"
    expect_status(w.raw("PUT", f"/{bucket}", {"x-amz-bucket-object-lock-enabled": "TRUE"}, old_root.encode()), 200)
    until = lambda: w.s3.get_object_retention(Bucket=bucket, Key="k")["Retention"]["RetainUntilDate"].isoformat()
    for date in ["2100-01-01T00:00:00", "2100-01-01T01:00:00+0100", "2100-01-01T00:00Z", "21000101T000000Z", "Fri, 1 Jan 2100 00:00:00 UTC"]:
        headers = {"x-amz-object-lock-mode": "GOVERNANCE", "x-amz-object-lock-retain-until-date": date, "x-amz-checksum-crc32": crc32(b"x")}
        expect_status(w.raw("PUT", f"/{bucket}/k", headers, b"x"), 200)
        assert until() == "2100-01-01T00:00:00+00:00", date
        body = f"<ObjectLockRetention><Mode>GOVERNANCE</Mode><RetainUntilDate>{date.replace('2100', '2106')}</RetainUntilDate></ObjectLockRetention>"
        expect_status(w.raw("PUT", f"/{bucket}/k", body=body.encode(), query={"retention": ""}), 200)
        assert until() == "2106-01-01T00:00:00+00:00", date
    _, listing = expect_status(w.raw("GET", f"/{w.bucket}", query={"list-type": "2", "max-keys": "", "encoding-type": "", "fetch-owner": "True"}), 200)
    assert b"<Owner>" in listing
    target, headers, _ = w.sign("GET", w.path)
    for separator in [" ", " , ", ","]:
        expect_status(w.request("GET", target, headers | {"authorization": headers["authorization"].replace(", ", separator)}), 200)


@check
def clients_can_discover_the_region(w):
    assert w.request("HEAD", f"/{w.bucket}")[0].getheader("x-amz-bucket-region") == w.region
    assert w.request("HEAD", "/missing")[0].getheader("x-amz-bucket-region") is None
    expect_status(w.raw("GET", "/", region="us-east-1"), 200)
    _, content = expect_status(w.raw("GET", f"/{w.bucket}", query={"location": ""}, region="us-east-1"), 200)
    if w.region != "us-east-1":
        assert w.region.encode() in content
        assert f"<Region>{w.region}</Region>".encode() in expect_status(w.raw("GET", w.path, region="us-east-1"), 400)[1]


@check
def invalid_values_get_their_error_codes(w):
    for value in ["bad", crc32(b"other")]:
        expect_status(w.raw("PUT", w.path, {"x-amz-checksum-crc32": value}, b"x"), 400, "BadDigest")
    expect_error("InvalidTag", lambda: w.put("k", Tagging="&".join(f"{n}=v" for n in range(11))))
    expect_status(w.raw("GET", w.path, query={"partNumber": "2"}), 400, "InvalidPart")
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Years": -1}}}
    expect_error("InvalidRetentionPeriod", lambda: w.s3.put_object_lock_configuration(Bucket=w.bucket, ObjectLockConfiguration=lock))
    for expires, status, code in [(604800, 200, None), (604801, 403, "AuthorizationQueryParametersError"), (-7, 403, "AccessDenied"),
                                  ("soon", 400, "AuthorizationQueryParametersError")]:
        expect_status(w.request("GET", presign(w, "GET", w.path, expires=expires)), status, code)


@check
def sigv2_in_headers_gets_s3_s_errors(w):
    def get(date, secret=None, key=w.arguments.access_key):
        signature = sign_v2(w, f"GET\n\n\n{date}\n{w.path}", secret)
        return w.request("GET", w.path, {"date": date, "authorization": f"AWS {key}:{signature}"})

    now = email.utils.formatdate(usegmt=True)
    for date in [now, now.replace("GMT", "+0000"), now.replace("GMT", "UTC")]:
        expect_status(get(date), 200)
    for date, code in [("Bad Date", "AccessDenied"), ("", "AccessDenied"), ("Tue, 07 Jul 1950 21:53:04 GMT", "AccessDenied"),
                       ("Tue, 07 Jul 2010 21:53:04 GMT", "RequestTimeTooSkewed"), ("Tue, 07 Jul 9999 21:53:04 GMT", "RequestTimeTooSkewed")]:
        expect_status(get(date), 403, code)
    expect_status(get(now, secret="wrong"), 403, "SignatureDoesNotMatch")
    expect_status(get(now, key="NOBODY"), 403, "InvalidAccessKeyId")
    expect_status(w.request("GET", w.path, {"date": now, "authorization": "AWS nothing"}), 400, "InvalidArgument")
    client = w.client(signature_version="s3")
    client.put_object(**w.at, Body=b"v2", Metadata={"a": "1"})
    assert [entry["Size"] for entry in client.list_objects(Bucket=w.bucket)["Contents"]] == [2]


@check
def forms_stream_files_of_any_size_whatever_follows_them(w):
    submit = b'\r\nContent-Disposition: form-data; name="submit"\r\n\r\n%s\r\n--BOUNDARY--\r\n'
    endings = [None, b"--", submit % b"Upload", submit % (b"x" * 300_000)]
    for is_encrypted in (False, True):
        sizes = [(size, after) for size in (0, 65_000, 1 << 18, 700_001) for after in endings]
        for size, after in sizes + [(10 << 20, endings[3]), ((17 << 20) + 1, None)][is_encrypted:]:
            data = noise(size)
            response, _ = expect_status(post(w, form_fields(w, policy(), key="k"), data, after), 204)
            assert response.getheader("etag") == f'"{hashlib.md5(data).hexdigest()}"' and w.get("k") == data, (size, is_encrypted)
        encrypt(w, AES256)


@check
def a_form_that_fails_at_its_end_stores_nothing(w):
    for size in (1000, 400_000):
        data = noise(size)
        limited = lambda least, most: form_fields(w, policy(["content-length-range", least, most]), key="k")
        expect_status(post(w, limited(0, size - 1), data), 400, "EntityTooLarge")
        expect_status(post(w, limited(size + 1, size + 9), data), 400, "EntityTooSmall")
        expect_status(post(w, limited(0, 1 << 30), data, after=b""), 400, "MalformedPOSTRequest")
        wrong = {"x-amz-checksum-crc32": crc32(b"other")}
        expect_status(post(w, form_fields(w, policy(wrong), key="k", **wrong), data), 400, "BadDigest")
        assert w.get("k") == b"old"
        expect_status(post(w, limited(str(size), float(size)) | {"key": "exact"}, data), 204)
        assert w.get("exact") == data


@check
def form_policies_are_parsed_leniently_and_enforced(w):
    text = '{"expiration": "2100-01-01T00:00:00+0000", "conditions": [["EQ", "\\$Key", "a,]"], {"success_action_status": 201},],}'
    fields = form_fields(w, text, key="a,]", success_action_status="201")
    expect_status(post(w, fields, b"x"), 201)
    for changed, status, code in [({"key": "k"}, 403, "AccessDenied"), ({"x-amz-meta-a": "1"}, 403, "AccessDenied"),
                                  ({"signature": "AAAA"}, 403, "SignatureDoesNotMatch")]:
        expect_status(post(w, fields | changed, b"x"), status, code)
    for missing in ["key", "policy", "signature", "AWSAccessKeyId"]:
        expect_status(post(w, {name: value for name, value in fields.items() if name != missing}, b"x"), 400, "InvalidArgument")
    expect_status(post(w, form_fields(w, policy({"bucket": "other"}), key="k"), b"x"), 403, "AccessDenied")
    expect_status(post(w, form_fields(w, policy(["content-length-range", -1, 5]), key="k"), b"x"), 400, "InvalidPolicyDocument")
    v4 = w.s3.generate_presigned_post(w.bucket, "k")["fields"]
    expect_status(post(w, v4 | {"x-amz-signature": "0" * 64}, b"x"), 403, "SignatureDoesNotMatch")
    assert w.get("k") == b"old"
    redirect = {"success_action_redirect": "https://example.com/done?a=1#top"}
    response, _ = expect_status(post(w, form_fields(w, policy(redirect), key="k", **redirect), b"x"), 303)
    location = urllib.parse.urlsplit(response.getheader("location"))
    assert location.fragment == "top" and location.query.startswith(f"a=1&bucket={w.bucket}&key=k&etag=%22"), location


def allow_everybody(w, action, **more):
    w.s3.delete_public_access_block(Bucket=w.bucket)
    statement = {"Effect": "Allow", "Principal": "*", "Action": action, "Resource": f"arn:aws:s3:::{w.bucket}/open/*", **more}
    w.s3.put_bucket_policy(Bucket=w.bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))


@check
def unsigned_forms_and_deletes_work_where_they_are_allowed(w):
    def delete(*keys):
        body = "<Delete>" + "".join(f"<Object><Key>{key}</Key></Object>" for key in keys) + "</Delete>"
        return w.request("POST", f"/{w.bucket}?delete", body=body.encode())

    def all_denied(key):
        for answer in [post(w, {"key": key}, b"x"), w.request("DELETE", f"/{w.bucket}/{key}"), delete(key)]:
            expect_status(answer, 403, "AccessDenied")

    all_denied("open/a")
    allow_everybody(w, ["s3:PutObject", "s3:DeleteObject"])
    all_denied("k")
    for key in ["open/a", "open/b"]:
        expect_status(post(w, {"key": key}, b"x"), 204)
        assert w.get(key) == b"x"
    expect_status(w.request("DELETE", f"/{w.bucket}/open/a"), 204)
    assert b"<Code>AccessDenied</Code>" in expect_status(delete("open/b", "k"), 200)[1]
    assert [entry["Key"] for entry in w.s3.list_objects_v2(Bucket=w.bucket)["Contents"]] == ["k"]
    w.s3.delete_bucket_ownership_controls(Bucket=w.bucket)
    w.s3.put_bucket_acl(Bucket=w.bucket, ACL="public-read-write")
    for key in ["by-acl", "by-acl-2"]:
        expect_status(post(w, {"key": key}, b"x"), 204)
    expect_status(w.request("DELETE", f"/{w.bucket}/by-acl"), 204)
    assert b"<Error>" not in expect_status(delete("by-acl-2"), 200)[1]
    assert [entry["Key"] for entry in w.s3.list_objects_v2(Bucket=w.bucket)["Contents"]] == ["k"]


if __name__ == "__main__":
    sys.exit(run_checks(CHECKS, __doc__))

#!/usr/bin/env python3
"""Checks `POST /bucket?bundle` as Tigris's SDK extensions send it, with Python's tarfile as the reader.

usage: s3_bundle.py ENDPOINT ACCESS_KEY SECRET_KEY READER_KEY READER_SECRET

The bucket `bucket` must exist, and the reader may read only `open/*`.
"""

import hashlib
import http.client
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import urllib.parse
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

ENDPOINT = sys.argv[1]
OWNER = Credentials(sys.argv[2], sys.argv[3])
READER = Credentials(sys.argv[4], sys.argv[5])
ERRORS = "__bundle_errors.json"


def bundle(
    keys: list[str],
    user: Credentials = OWNER,
    sent_body: bytes | None = None,
    bucket: str = "bucket",
    query: str = "bundle",
    before_reading: Callable[[], object] = lambda: None,
    **options: str,
) -> tuple[int, bytes]:
    body = json.dumps({"keys": keys}).encode()
    headers = {"Content-Type": "application/json", "X-Amz-Content-SHA256": hashlib.sha256(body).hexdigest()}
    headers |= {f"X-Tigris-Bundle-{name.replace('_', '-')}": value for name, value in {"format": "tar", **options}.items()}
    request = AWSRequest("POST", f"{ENDPOINT}/{bucket}?{query}", headers, body)
    SigV4Auth(user, "s3", "us-east-1").add_auth(request)
    connection = http.client.HTTPConnection(urllib.parse.urlsplit(ENDPOINT).netloc, timeout=60)
    connection.request("POST", f"/{bucket}?{query}", sent_body or body, dict(request.headers.items()))
    response = connection.getresponse()
    before_reading()
    return response.status, response.read()


def members(response: tuple[int, bytes], mode: str = "r|") -> list[tuple[str, bytes]]:
    status, body = response
    assert status == 200, response
    found = []
    with tarfile.open(fileobj=io.BytesIO(body), mode=mode) as archive:
        for member in archive:
            content = archive.extractfile(member)
            assert member.isreg() and content is not None, member
            found.append((member.name, content.read()))
    return found


def assert_error(response: tuple[int, bytes], status: int, text: str) -> None:
    assert response[0] == status and text.encode() in response[1], (response[0], response[1][:500])


def main() -> None:
    s3 = boto3.client("s3", endpoint_url=ENDPOINT, region_name="us-east-1", aws_access_key_id=OWNER.access_key, aws_secret_access_key=OWNER.secret_key)
    objects = {f"open/{number}": os.urandom(number * 37) for number in range(300)}
    objects |= {"large": os.urandom(11 << 20), "größe/" + "x" * 200: b"long name", "text": b"compressible " * 100_000}
    hostile_keys = ["../up", "a/../../b", "/absolute", "directory/", "line\nbreak", ERRORS, "open", "y/" + "y" * 256, "." * 1024]
    hostile = {key: key.encode() for key in hostile_keys}
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda item: s3.put_object(Bucket="bucket", Key=item[0], Body=item[1]), (objects | hostile).items()))

    keys = list(reversed(objects))
    expected = [(key, objects[key]) for key in keys]
    assert members(bundle(keys)) == expected
    assert members(bundle(keys, on_error="fail", compression="none")) == expected

    some_keys = ["text", "open/9", "text"]
    expected = [(key, objects[key]) for key in some_keys]
    assert members(bundle(some_keys, compression="gzip"), "r|gz") == expected
    status, compressed = bundle(some_keys, compression="zstd")
    assert status == 200 and len(compressed) < len(objects["text"])
    if shutil.which("zstd"):
        assert members((status, subprocess.run(["zstd", "-d"], input=compressed, capture_output=True, check=True).stdout)) == expected

    *found, last = members(bundle([*hostile, "open/1"]))
    assert [content for _, content in found] == list(hostile.values()) and last[0] == "open/1"
    for name, content in found:
        directory, file_name = name.replace("+/", "").split("/")
        assert directory == "__bundle_escaped" and urllib.parse.unquote_to_bytes(file_name) == content, name
    with tempfile.TemporaryDirectory() as root:
        subprocess.run(["tar", "-x", "-C", root], input=bundle([*hostile, "open/1"])[1], check=True)
        extracted = {str(path.relative_to(root)): path.read_bytes() for path in Path(root).rglob("*") if path.is_file()}
    assert extracted == dict([*found, last])

    *found, (name, document) = members(bundle(["missing", "open/1", "k" * 2000]))
    assert (found, name) == ([("open/1", objects["open/1"])], ERRORS)
    assert json.loads(document) == {"skipped": [{"key": "missing", "reason": "NoSuchKey"}, {"key": "k" * 2000, "reason": "InvalidArgument"}]}
    *found, (name, document) = members(bundle(["large", "open/1", "missing"], READER))
    assert [name for name, _ in found] == ["open/1"]
    assert [entry["reason"] for entry in json.loads(document)["skipped"]] == ["AccessDenied"] * 2

    assert_error(bundle([*keys, "<missing>"], on_error="fail"), 404, "<MissingKeys><Key>&lt;missing")
    assert_error(bundle(["open/1", "large"], READER, on_error="fail"), 403, "AccessDenied")
    assert_error(bundle(["open/1"], sent_body=b'{"keys": ["open/2"]}'), 400, "<Code>")
    assert_error(bundle(["open/1"], Credentials(OWNER.access_key, "wrong")), 403, "SignatureDoesNotMatch")
    assert_error(bundle(["open/1"], bucket="no-such-bucket"), 404, "NoSuchBucket")
    assert_error(bundle(["open/1"] * 5001), 400, "InvalidArgument")
    assert_error(bundle(["open/1"], format="zip"), 400, "InvalidArgument")
    assert_error(bundle(["open/1"], query="bundle&versionId=null"), 501, "NotImplemented")

    # The objects are opened together, but socket buffers hold only the first few.
    s3.put_object(Bucket="bucket", Key="open/large", Body=bytes(1 << 20))
    *found, (name, document) = members(bundle(["open/large"] * 100, READER, before_reading=lambda: s3.delete_bucket_policy(Bucket="bucket")))
    assert name == ERRORS, "the bundle continued after its user had lost access"
    assert [entry["reason"] for entry in json.loads(document)["skipped"]] == ["AccessDenied"] * (100 - len(found))


if __name__ == "__main__":
    main()

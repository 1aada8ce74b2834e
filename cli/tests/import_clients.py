"""The clients of the import test. A model of every bucket starts as MinIO's content, and follows the clients' changes.

usage: import_clients.py PHASE MODEL_FILE MINIO_URL KEY SECRET GATEWAY_URLS KEY SECRET     Needs boto3.
"""

import hashlib
import io
import json
import pickle
import random
import re
import select
import sys
import tarfile
import time
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import boto3
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import BotoCoreError, ClientError

MIB = 1 << 20
BUCKETS = ("plain", "versioned", "locked", "suspended")
ODD_KEYS = ("a b+c", "100%25", "ü/日本語", "q?x=1&y#z", "<&>'\"", "tab\there", "empty/", "long/" + "k" * 200)
HEAD_FIELDS = ("ETag", "ContentLength", "LastModified", "ContentType", "CacheControl", "Metadata", "ChecksumSHA256", "ChecksumCRC32",
               "ObjectLockMode", "ObjectLockRetainUntilDate", "ObjectLockLegalHoldStatus")
RETRY_TIMEOUT_S = 60
# A user that is imported from MinIO.
READER = ("reader", "reader-secret")


@dataclass
class Version:
    id: str
    # None for a delete marker.
    md5: str | None
    # The remaining fields are known only for MinIO's versions.
    listed: tuple[Any, ...] | None = None
    head: dict[str, Any] = field(default_factory=dict)
    tags: list[tuple[str, str]] = field(default_factory=list)


# Bucket and key → versions, newest first.
Model = dict[str, dict[str, list[Version]]]


def add_entries(http_response: Any, parsed: dict[str, Any], **_: Any) -> None:
    """Restores the order of versions and delete markers, which boto3 returns as two lists."""
    entries = {b"Version": iter(parsed.get("Versions", [])), b"DeleteMarker": iter(parsed.get("DeleteMarkers", []))}
    parsed["Entries"] = [next(entries[kind]) for kind in re.findall(rb"<(Version|DeleteMarker)>", http_response.content)]


def connect(url: str, access_key: str, secret_key: str) -> Any:
    config = Config(retries={"total_max_attempts": 1}, request_checksum_calculation="when_required", s3={"addressing_style": "path"})
    client = boto3.client("s3", endpoint_url=url, aws_access_key_id=access_key, aws_secret_access_key=secret_key, region_name="us-east-1", config=config)
    client.meta.events.register("after-call.s3.ListObjectVersions", add_entries)
    return client


phase, model_file = sys.argv[1], Path(sys.argv[2])
minio = connect(*sys.argv[3:6])
gateways = [connect(url, *sys.argv[7:9]) for url in sys.argv[6].split(",")]
s3 = gateways[0]
rng = random.Random(phase)
model: Model = {} if phase == "populate" else pickle.loads(model_file.read_bytes())


def md5(data: bytes) -> str:
    return hashlib.md5(data).hexdigest()


def status_of(request: Callable[[], Any]) -> int:
    try:
        return int(request()["ResponseMetadata"]["HTTPStatusCode"])
    except ClientError as error:
        return int(error.response["ResponseMetadata"]["HTTPStatusCode"])


def retry(request: Callable[[Any], Any]) -> Any:
    """Sends an idempotent request to any gateway, until one serves it."""
    deadline = time.monotonic() + RETRY_TIMEOUT_S
    while True:
        try:
            return request(rng.choice(gateways))
        except (BotoCoreError, ClientError) as error:
            if time.monotonic() > deadline or (isinstance(error, ClientError) and error.response["ResponseMetadata"]["HTTPStatusCode"] < 500):
                raise
            time.sleep(0.05)


def list_versions(client: Any, bucket: str, page_size: int = 1000, prefix: str = "") -> dict[str, list[Version]]:
    entries = []
    for page in client.get_paginator("list_object_versions").paginate(Bucket=bucket, Prefix=prefix, PaginationConfig={"PageSize": page_size}):
        entries += page["Entries"]
    histories: dict[str, list[Version]] = {}
    for entry in entries:
        history = histories.setdefault(entry["Key"], [])
        assert entry["IsLatest"] == (not history), entry
        history.append(Version(entry["VersionId"], entry.get("ETag"), (entry.get("ETag"), entry.get("Size"), entry["LastModified"].replace(microsecond=0))))
    return histories


def describe(client: Any, bucket: str, key: str, version: Version) -> Version:
    target = {"Bucket": bucket, "Key": key, **({} if bucket == "plain" else {"VersionId": version.id})}
    head = client.head_object(**target, ChecksumMode="ENABLED")
    tags = sorted((tag["Key"], tag["Value"]) for tag in client.get_object_tagging(**target)["TagSet"]) if key.startswith("rich") else []
    return Version(version.id, md5(client.get_object(**target)["Body"].read()), version.listed, {name: head.get(name) for name in HEAD_FIELDS}, tags)


def upload_parts(bucket: str, key: str, sizes: list[int], step: int = 1, **checksum: str) -> None:
    target = {"Bucket": bucket, "Key": key}
    upload = minio.create_multipart_upload(**target, **checksum)["UploadId"]
    parts = []
    for index, size in enumerate(sizes):
        number = 1 + index * step
        response = minio.upload_part(**target, UploadId=upload, PartNumber=number, Body=rng.randbytes(size), **checksum)
        parts.append({"PartNumber": number, **{name: response[name] for name in ("ETag", "ChecksumSHA256") if name in response}})
    minio.complete_multipart_upload(**target, UploadId=upload, MultipartUpload={"Parts": parts})


def read_source_histories(bucket: str, prefix: str = "") -> dict[str, list[Version]]:
    histories = list_versions(minio, bucket, prefix=prefix).items()
    return {key: [describe(minio, bucket, key, version) if version.md5 else version for version in history] for key, history in histories}


def populate_suspended() -> None:
    """Gives keys a null version or a null delete marker, above or below versions with ids."""
    put = partial(minio.put_object, Bucket="suspended")
    put(Key="null-below", Body=b"null")
    minio.put_bucket_versioning(Bucket="suspended", VersioningConfiguration={"Status": "Enabled"})
    for key in ("null-below", "null-above", "null-marker", "overwritten", "deleted"):
        put(Key=key, Body=b"versioned")
    minio.put_bucket_versioning(Bucket="suspended", VersioningConfiguration={"Status": "Suspended"})
    for key in ("null-above", "overwritten", "deleted"):
        put(Key=key, Body=b"null")
    minio.delete_object(Bucket="suspended", Key="null-marker")


def put_retained(data: bytes) -> None:
    until = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    minio.put_object(Bucket="locked", Key="retained", Body=data, ChecksumAlgorithm="CRC32", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until)


def populate() -> None:
    for bucket in BUCKETS:
        minio.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=bucket == "locked")
        minio.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": [{"Key": "team", "Value": "vision"}]})
        minio.put_object(Bucket=bucket, Key="0-first", Body=rng.randbytes(1000))
    minio.put_object(Bucket="versioned", Key="rich", Body=b"the null version")
    minio.put_bucket_versioning(Bucket="versioned", VersioningConfiguration={"Status": "Enabled"})
    for bucket, version_count in (("plain", 1), ("versioned", 3)):
        put = partial(minio.put_object, Bucket=bucket)
        # For a marker in `dir1/`, MinIO counts these keys against the page size, and omits later ones.
        siblings = [f"dir1-old/{number}" for number in range(12)]
        for key in [f"dir{number % 4}/{number}" for number in range(32)] + siblings + [f"case/{number}" for number in range(9)] + ["gone/1", "gone/2"]:
            for _ in range(rng.randint(2, version_count) if version_count > 1 else 1):
                put(Key=key, Body=rng.randbytes(rng.choice((0, 10, 100_000))))
            if version_count > 1 and key.startswith("dir") and rng.random() < 0.2:
                minio.delete_object(Bucket=bucket, Key=key)
        for key in ODD_KEYS:
            put(Key=key, Body=b"" if key.endswith("/") else key.encode())
        put(Key="rich", Body=b"rich", ContentType="text/x", CacheControl="no-cache", Metadata={"a": "b c"}, Tagging="k=v%201&x=", ChecksumAlgorithm="CRC32")
    minio.put_object(Bucket="plain", Key="model", Body=b"model" * 400_000)
    upload_parts("plain", "parts", [5 * MIB + 1, 6 * MIB, 17])
    upload_parts("versioned", "parts", [5 * MIB, 3], ChecksumAlgorithm="SHA256")
    upload_parts("plain", "skipped-part-number", [5 * MIB, 3], step=2, ChecksumAlgorithm="SHA256")
    upload_parts("plain", "empty-last-part", [5 * MIB, 5 * MIB + 1, 0])
    upload_parts("versioned", "one-part", [1000])
    rule = {"ID": "tmp", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 7}}
    minio.put_bucket_lifecycle_configuration(Bucket="plain", LifecycleConfiguration={"Rules": [rule]})
    statement = {"Effect": "Deny", "Principal": {"AWS": ["*"]}, "Action": ["s3:PutObject"], "Resource": ["arn:aws:s3:::plain/frozen/*"]}
    minio.put_bucket_policy(Bucket="plain", Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
    put_retained(b"locked")
    minio.put_object(Bucket="locked", Key="held", Body=b"locked", ChecksumAlgorithm="CRC32", ObjectLockLegalHoldStatus="ON")
    default_retention = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 3}}}
    minio.put_object_lock_configuration(Bucket="locked", ObjectLockConfiguration=default_retention)
    populate_suspended()
    for bucket in BUCKETS:
        model[bucket] = read_source_histories(bucket)


def current_md5(bucket: str, key: str) -> str | None:
    return next((version.md5 for version in model[bucket].get(key, [])), None)


def check_listings(client: Any, bucket: str, page_size: int) -> None:
    listed = list_versions(client, bucket, page_size)
    expected = {key: history for key, history in model[bucket].items() if history}
    assert listed.keys() == expected.keys(), (bucket, listed.keys() ^ expected.keys())
    for key, history in expected.items():
        assert [version.id for version in listed[key]] == [version.id for version in history], (bucket, key, listed[key], history)
        assert all(version.listed in (None, entry.listed) for version, entry in zip(history, listed[key], strict=True)), (bucket, key, listed[key], history)
    live_keys = sorted((key for key in expected if current_md5(bucket, key)), key=str.encode)
    paginate = partial(client.get_paginator("list_objects_v2").paginate, Bucket=bucket, PaginationConfig={"PageSize": page_size})
    assert [entry["Key"] for page in paginate() for entry in page.get("Contents", [])] == live_keys
    prefixes = [entry["Prefix"] for page in paginate(Delimiter="/") for entry in page.get("CommonPrefixes", [])]
    assert prefixes == sorted({key.split("/")[0] + "/" for key in live_keys if "/" in key}, key=str.encode), (bucket, prefixes)


def check_versions(bucket: str, key: str) -> None:
    for version in model[bucket][key]:
        if version.md5:
            found = describe(s3, bucket, key, version)
            assert found == version if version.listed else found.md5 == version.md5, (bucket, key, found, version)


def read(client: Any, bucket: str, key: str) -> str | None:
    try:
        return md5(client.get_object(Bucket=bucket, Key=key)["Body"].read())
    except client.exceptions.NoSuchKey:
        return None


def record_write(bucket: str, key: str, version_id: str, data: bytes | None) -> None:
    version = Version(version_id, None if data is None else md5(data))
    if bucket == "plain":
        model[bucket][key] = [version] if version.md5 else []
    else:
        # A null version replaces the previous one.
        model[bucket][key] = [version, *(older for older in model[bucket].get(key, []) if older.id != version_id)]


def write(client: Any, bucket: str, key: str, data: bytes | None, **conditions: str) -> None:
    """Stores an object, or deletes it if `data` is None."""
    response = client.delete_object(Bucket=bucket, Key=key) if data is None else client.put_object(Bucket=bucket, Key=key, Body=data, **conditions)
    record_write(bucket, key, response.get("VersionId", "null"), data)


def delete_version(client: Any, key: str, version: Version) -> None:
    client.delete_object(Bucket="versioned", Key=key, VersionId=version.id)
    model["versioned"][key].remove(version)


def check_bundle(bucket: str, keys: list[str]) -> None:
    url, body = f"{s3.meta.endpoint_url}/{bucket}?bundle", json.dumps({"keys": keys}).encode()
    headers = {"Content-Type": "application/json", "X-Amz-Content-SHA256": hashlib.sha256(body).hexdigest(), "X-Tigris-Bundle-Format": "tar"}
    request = AWSRequest("POST", url, headers, body)
    SigV4Auth(Credentials(*READER), "s3", "us-east-1").add_auth(request)
    with urllib.request.urlopen(urllib.request.Request(url, body, dict(request.headers.items())), timeout=RETRY_TIMEOUT_S) as response:
        content = response.read()
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        found = [(member.name, md5(content[member.offset_data:][:member.size])) for member in archive]
    assert found == [(key, current_md5(bucket, key)) for key in keys]


def first_day() -> None:
    """Every kind of request works on keys that have not arrived."""
    check_bundle("plain", ["dir0/0", "dir1/1"])
    check_bundle("versioned", ["parts", "one-part"])
    for bucket in BUCKETS:
        check_listings(s3, bucket, 7)
    for bucket in ("plain", "versioned"):
        original = minio.get_object(Bucket=bucket, Key="parts")["Body"].read()
        get_parts = partial(s3.get_object, Bucket=bucket, Key="parts")
        assert get_parts(Range="bytes=-100")["Body"].read() == original[-100:]
        assert original.startswith(get_parts(PartNumber=1)["Body"].read())
        assert s3.get_object_attributes(Bucket=bucket, Key="parts", ObjectAttributes=["ObjectParts"])["ObjectParts"]["TotalPartsCount"] > 1
        for key in (*ODD_KEYS, "rich"):
            check_versions(bucket, key)
        for marker in (".", "../"):
            assert s3.list_objects_v2(Bucket=bucket, StartAfter=marker, MaxKeys=1)["Contents"][0]["Key"] == "0-first"
        assert [read(s3, bucket, key) for key in ("absent", "case", "a//b")] == [None] * 3
        assert status_of(partial(s3.put_object, Bucket=bucket, Key="case/0", Body=b"", IfNoneMatch="*")) == 412
        assert status_of(partial(s3.put_object, Bucket=bucket, Key="case/1", Body=b"", IfMatch="0" * 32)) == 412
        write(s3, bucket, "case/2", b"matched", IfMatch=model[bucket]["case/2"][0].head["ETag"])
        write(s3, bucket, "new", b"created", IfNoneMatch="*")
        copy = s3.copy_object(Bucket=bucket, Key="copy", CopySource={"Bucket": bucket, "Key": "case/3"})
        model[bucket]["copy"] = [Version(copy.get("VersionId", "null"), current_md5(bucket, "case/3"))]
        tag_set = [{"Key": "new", "Value": "tag"}]
        s3.put_object_tagging(Bucket=bucket, Key="case/4", Tagging={"TagSet": tag_set})
        assert s3.get_object_tagging(Bucket=bucket, Key="case/4")["TagSet"] == tag_set
        for key in ("gone/1", "gone/2"):
            write(s3, bucket, key, None)
        assert status_of(partial(s3.delete_bucket, Bucket=bucket)) == 409
    delete_version(s3, "case/5", model["versioned"]["case/5"][0])
    assert read(s3, "versioned", "case/5") == current_md5("versioned", "case/5")
    for key in ("retained", "held"):
        assert status_of(partial(s3.delete_object, Bucket="locked", Key=key, VersionId=model["locked"][key][0].id)) == 403
    write(s3, "suspended", "overwritten", b"replaces the source's null version")
    write(s3, "suspended", "deleted", None)
    for key in model["suspended"]:
        assert read(s3, "suspended", key) == current_md5("suspended", key), key
    for bucket in BUCKETS:
        check_listings(gateways[1], bucket, 5)


def outage() -> None:
    """Whatever needs the source is a 503, and everything else works."""
    for bucket in ("plain", "versioned"):
        for request in (s3.get_object, s3.head_object, s3.get_object_tagging, partial(s3.put_object, IfNoneMatch="*")):
            assert [status_of(partial(request, Bucket=bucket, Key=key)) for key in ("case/6", "absent")] == [503, 503]
        assert status_of(partial(s3.list_objects_v2, Bucket=bucket)) == 503
        write(s3, bucket, "case/7", b"written without the source")
        write(s3, bucket, "case/8", None)
        for key in ("rich", "case/7", "case/8"):
            assert read(s3, bucket, key) == current_md5(bucket, key)


def cancelled() -> None:
    """Deletes objects that have arrived. Like those deleted earlier, they must not return with the next import."""
    key = ODD_KEYS[0]
    write(s3, "plain", key, None)
    delete_version(s3, key, model["versioned"][key][0])


def write_despite_crashes(bucket: str, key: str, data: bytes | None) -> None:
    """An attempt without a response may have added a version, so the clients' versions are read back."""
    retry(lambda client: write(client, bucket, key, data))
    if bucket == "versioned":
        known = {version.id: version for version in model[bucket][key]}
        listed = retry(lambda client: list_versions(client, bucket, prefix=key))[key]
        assert known.keys() <= {version.id for version in listed}
        added = [Version(version.id, model[bucket][key][0].md5) for version in listed if version.id not in known]
        assert all("-" not in version.id for version in added), "a deleted version of MinIO came back"
        model[bucket][key][1:1] = added


def work() -> None:
    """Reads, writes and deletes until the standard input is closed."""
    keys = [key for key in model["plain"] if key.startswith("dir")]
    while not select.select([sys.stdin], [], [], 0.02)[0]:
        bucket, key, choice = rng.choice(("plain", "versioned")), rng.choice(keys), rng.random()
        if choice < 0.2:
            write_despite_crashes(bucket, key, rng.choice((None, rng.randbytes(50))))
        elif choice < 0.3 and model["versioned"][key]:
            retry(partial(delete_version, key=key, version=rng.choice(model["versioned"][key])))
        elif choice < 0.33:
            retry(partial(check_listings, bucket=bucket, page_size=40))
        assert retry(partial(read, bucket=bucket, key=key)) == current_md5(bucket, key), (bucket, key)


def change_source() -> None:
    """Changes MinIO after the first pass. The rejected DELETE of `retained` must not hide its new version."""
    put_retained(b"a later version")
    for key in ("rich", "case/4"):
        minio.put_object_tagging(Bucket="plain", Key=key, Tagging={"TagSet": [{"Key": "changed", "Value": "at the source"}]})
    model["locked"] |= read_source_histories("locked", "retained")
    model["plain"] |= read_source_histories("plain", "rich")
    assert [version.head["ObjectLockLegalHoldStatus"] == "ON" for version in model["locked"]["retained"]] == [False, True]


def compare() -> None:
    """Without MinIO, the buckets equal the model."""
    for bucket in BUCKETS:
        check_listings(s3, bucket, 1000)
        for key in model[bucket]:
            check_versions(bucket, key)
        assert "Uploads" not in s3.list_multipart_uploads(Bucket=bucket)
        assert s3.get_bucket_tagging(Bucket=bucket)["TagSet"] == [{"Key": "team", "Value": "vision"}]
    assert s3.get_object_tagging(Bucket="plain", Key="case/4")["TagSet"] == [{"Key": "new", "Value": "tag"}], "the source replaced a client's tags"
    assert s3.get_bucket_versioning(Bucket="suspended")["Status"] == "Suspended"
    reader = connect(s3.meta.endpoint_url, *READER)
    assert read(reader, "plain", "rich") == current_md5("plain", "rich")
    assert status_of(partial(reader.delete_object, Bucket="plain", Key="rich")) == 403
    assert s3.head_object(Bucket="plain", Key="parts", PartNumber=1)["ContentLength"] == 5 * MIB + 1
    assert s3.get_bucket_lifecycle_configuration(Bucket="plain")["Rules"][0]["Expiration"] == {"Days": 7}
    assert "frozen" in s3.get_bucket_policy(Bucket="plain")["Policy"]
    assert s3.get_object_lock_configuration(Bucket="locked")["ObjectLockConfiguration"]["Rule"]["DefaultRetention"]["Days"] == 3


{"populate": populate, "first-day": first_day, "outage": outage, "cancelled": cancelled, "work": work, "change-source": change_source,
 "compare": compare}[phase]()
model_file.write_bytes(pickle.dumps(model))

#!/usr/bin/env python3
"""Exercises versions of objects, and the operations on single objects that know them, with boto3.

usage: as of s3_clients.py, which has what this stands on.
"""

import base64
import hashlib
import re
import sys
import urllib.parse
import zlib
from concurrent.futures import ThreadPoolExecutor

import s3_clients
from s3_clients import PART, expect_error, noise, pages

CHECKS = []


def check(function):
    CHECKS.append(function)
    return function


def versioning(w, status):
    w.s3.put_bucket_versioning(Bucket=w.bucket, VersioningConfiguration={"Status": status})


def put(w, key, data, **options):
    return w.s3.put_object(Bucket=w.bucket, Key=key, Body=data, **options).get("VersionId")


def get(w, key, **options):
    return w.s3.get_object(Bucket=w.bucket, Key=key, **options)["Body"].read()


def delete(w, key, **options):
    return w.s3.delete_object(Bucket=w.bucket, Key=key, **options)


def versions(w, **options):
    """Keys, ids, whether they are the latest, and whether they are markers, as the bucket lists them."""
    found = []
    for page in pages(w, "list_object_versions", **options):
        listed = [(entry, False) for entry in page.get("Versions", [])] + [(entry, True) for entry in page.get("DeleteMarkers", [])]
        found += [(entry["Key"], entry["VersionId"], entry["IsLatest"], is_marker) for entry, is_marker in listed]
    return found


def refused(code, call, status=None):
    """What else the refusal says."""
    try:
        call()
    except s3_clients.ClientError as error:
        response = error.response
        assert response["Error"]["Code"] == code, response
        assert status in (None, response["ResponseMetadata"]["HTTPStatusCode"]), response
        return response["ResponseMetadata"]["HTTPHeaders"]
    raise AssertionError(f"not refused with {code}")


@check
def a_bucket_keeps_versions_once_that_is_enabled(w):
    assert "Status" not in w.s3.get_bucket_versioning(Bucket=w.bucket)
    assert put(w, "k", b"0") is None
    assert get(w, "k", VersionId="null") == b"0"
    refused("NoSuchVersion", lambda: get(w, "k", VersionId="0" * 31 + "1"), 404)
    refused("InvalidArgument", lambda: get(w, "k", VersionId="what"), 400)
    versioning(w, "Enabled")
    assert w.s3.get_bucket_versioning(Bucket=w.bucket)["Status"] == "Enabled"
    ids = [put(w, "k", str(number).encode()) for number in range(1, 4)]
    assert len(set(ids)) == 3 and all(urllib.parse.quote(id, safe="") == id for id in ids), ids
    assert get(w, "k") == b"3"
    for number, id in enumerate(["null", *ids]):
        got = w.s3.get_object(Bucket=w.bucket, Key="k", VersionId=id)
        assert (got["Body"].read(), got["VersionId"]) == (str(number).encode(), id)
        head = w.s3.head_object(Bucket=w.bucket, Key="k", VersionId=id)
        assert (head["VersionId"], head["ContentLength"], head["ETag"]) == (id, 1, got["ETag"])
    assert w.s3.head_object(Bucket=w.bucket, Key="k")["VersionId"] == ids[2]
    newest_first = [ids[2], ids[1], ids[0], "null"]
    assert versions(w) == [("k", id, at == 0, False) for at, id in enumerate(newest_first)]
    assert [entry["Key"] for page in pages(w, "list_objects_v2") for entry in page["Contents"]] == ["k"]
    refused("NoSuchVersion", lambda: get(w, "k", VersionId=ids[0][:-1] + ("0" if ids[0][-1] != "0" else "1")), 404)
    refused("NoSuchVersion", lambda: get(w, "other", VersionId=ids[0]), 404)
    refused("IllegalVersioningConfigurationException", lambda: versioning(w, "Off"), 400)


@check
def a_delete_leaves_a_marker_and_the_versions(w):
    versioning(w, "Enabled")
    id = put(w, "k", b"data")
    deleted = delete(w, "k")
    marker = deleted["VersionId"]
    assert deleted["DeleteMarker"] is True and marker != id
    for call in (w.s3.get_object, w.s3.head_object):
        code = "NoSuchKey" if call == w.s3.get_object else "404"
        headers = refused(code, lambda: call(Bucket=w.bucket, Key="k"), 404)
        assert (headers["x-amz-delete-marker"], headers["x-amz-version-id"]) == ("true", marker)
        code = "MethodNotAllowed" if call == w.s3.get_object else "405"
        headers = refused(code, lambda: call(Bucket=w.bucket, Key="k", VersionId=marker), 405)
        assert (headers["x-amz-delete-marker"], headers["allow"]) == ("true", "DELETE") and "last-modified" in headers
        assert call(Bucket=w.bucket, Key="k", VersionId=id)["VersionId"] == id
    assert w.s3.list_objects_v2(Bucket=w.bucket)["KeyCount"] == 0
    assert versions(w) == [("k", id, False, False), ("k", marker, True, True)]
    refused("BucketNotEmpty", lambda: w.s3.delete_bucket(Bucket=w.bucket), 409)
    # Without the marker the object is there again.
    gone = delete(w, "k", VersionId=marker)
    assert (gone["DeleteMarker"], gone["VersionId"]) == (True, marker)
    assert get(w, "k") == b"data"
    gone = delete(w, "k", VersionId=id)
    assert "DeleteMarker" not in gone and gone["VersionId"] == id
    assert delete(w, "k", VersionId=id)["VersionId"] == id, "what is gone can be deleted again"
    refused("NoSuchKey", lambda: get(w, "k"), 404)
    assert versions(w) == []


@check
def a_bucket_of_markers_alone_is_not_empty(w):
    versioning(w, "Enabled")
    first, second = delete(w, "never/there")["VersionId"], delete(w, "never/there")["VersionId"]
    assert first != second
    refused("BucketNotEmpty", lambda: w.s3.delete_bucket(Bucket=w.bucket), 409)
    assert versions(w) == [("never/there", second, True, True), ("never/there", first, False, True)]


@check
def a_bucket_that_is_suspended_keeps_what_it_has(w):
    put(w, "old", b"before")
    versioning(w, "Enabled")
    id = put(w, "k", b"1")
    versioning(w, "Suspended")
    assert w.s3.get_bucket_versioning(Bucket=w.bucket)["Status"] == "Suspended"
    for data in (b"2", b"3"):
        assert put(w, "k", data) in (None, "null")
    assert versions(w, Prefix="k") == [("k", "null", True, False), ("k", id, False, False)]
    assert (get(w, "k"), get(w, "k", VersionId="null"), get(w, "k", VersionId=id)) == (b"3", b"3", b"1")
    deleted = delete(w, "k")
    assert (deleted["DeleteMarker"], deleted["VersionId"]) == (True, "null")
    assert versions(w, Prefix="k") == [("k", id, False, False), ("k", "null", True, True)]
    refused("MethodNotAllowed", lambda: get(w, "k", VersionId="null"), 405)
    put(w, "k", b"4")
    assert versions(w, Prefix="k") == [("k", "null", True, False), ("k", id, False, False)]
    delete(w, "old")
    assert versions(w, Prefix="old") == [("old", "null", True, True)]
    versioning(w, "Enabled")
    newer = put(w, "k", b"5")
    assert [entry[1] for entry in versions(w, Prefix="k")] == [newer, "null", id]
    delete(w, "k", VersionId="null")
    delete(w, "k", VersionId=newer)
    assert get(w, "k") == b"1"


@check
def many_versions_are_deleted_at_once(w):
    versioning(w, "Enabled")
    ids = [put(w, "a", b"1"), put(w, "a", b"2")]
    marker = delete(w, "b")["VersionId"]
    missing = "0" * 16 + "f" * 16
    names = [
        {"Key": "a", "VersionId": ids[1]},
        {"Key": "b", "VersionId": marker},
        {"Key": "c"},
        {"Key": "a", "VersionId": missing},
        {"Key": "a", "VersionId": "nonsense"},
    ]
    told = w.s3.delete_objects(Bucket=w.bucket, Delete={"Objects": names})
    deleted = {(entry["Key"], entry.get("VersionId")): entry for entry in told["Deleted"]}
    assert "DeleteMarker" not in deleted["a", ids[1]] and ("a", missing) in deleted
    assert deleted["b", marker]["DeleteMarker"] and deleted["b", marker]["DeleteMarkerVersionId"] == marker
    assert deleted["c", None]["DeleteMarker"] and deleted["c", None]["DeleteMarkerVersionId"] not in (marker, "null")
    errors = [(error["Key"], error["VersionId"], error["Code"]) for error in told["Errors"]]
    assert errors == [("a", "nonsense", "InvalidArgument")] or errors == [("a", "nonsense", "NoSuchVersion")], errors
    assert get(w, "a") == b"1"
    quiet = w.s3.delete_objects(Bucket=w.bucket, Delete={"Objects": [{"Key": "a", "VersionId": ids[0]}], "Quiet": True})
    assert "Deleted" not in quiet and "Errors" not in quiet
    assert [entry[0] for entry in versions(w)] == ["c"]


@check
def versions_are_listed_in_order_and_in_pages(w):
    put(w, "a", b"null")
    versioning(w, "Enabled")
    expected = {}
    for key in ["a", "a b+c", "d/1", "d/2", "d/e/3", "ä&<", "z"]:
        for data in (b"1", b"22"):
            expected.setdefault(key, []).insert(0, (put(w, key, data), False))
    expected["a"].append(("null", False))
    expected["d/1"].insert(0, (delete(w, "d/1")["VersionId"], True))
    every = [(key, *version) for key in sorted(expected, key=str.encode) for version in expected[key]]
    for size in (1, 2, 3, 7, 1000):
        found = versions(w, PaginationConfig={"PageSize": size})
        # Versions and markers of a page stand apart in an answer.
        assert sorted((key, id, is_marker) for key, id, _, is_marker in found) == sorted(every), size
        latest = {key: id for key, id, is_latest, _ in found if is_latest}
        assert latest == {key: ids[0][0] for key, ids in expected.items()}, size
        assert len(latest) == sum(is_latest for _, _, is_latest, _ in found), size
    rolled = []
    for page in pages(w, "list_object_versions", Delimiter="/", PaginationConfig={"PageSize": 2}):
        assert len(page.get("Versions", [])) + len(page.get("DeleteMarkers", [])) + len(page.get("CommonPrefixes", [])) <= 2
        rolled += [entry["Prefix"] for entry in page.get("CommonPrefixes", [])]
        assert not any(entry["Key"].startswith("d/") for entry in page.get("Versions", []))
    assert rolled == ["d/"]
    page = w.s3.list_object_versions(Bucket=w.bucket, Prefix="d/", Delimiter="/")
    assert [entry["Prefix"] for entry in page["CommonPrefixes"]] == ["d/e/"]
    assert [entry["Key"] for entry in page["Versions"]] == ["d/1", "d/1", "d/2", "d/2"] and len(page["DeleteMarkers"]) == 1
    assert (page["Name"], page["Prefix"], page["IsTruncated"], page["MaxKeys"]) == (w.bucket, "d/", False, 1000)
    after = w.s3.list_object_versions(Bucket=w.bucket, KeyMarker="a", VersionIdMarker=expected["a"][1][0], MaxKeys=1)
    assert [(entry["VersionId"], entry["IsLatest"]) for entry in after["Versions"]] == [("null", False)]
    rest = w.s3.list_object_versions(Bucket=w.bucket, KeyMarker="d/2")
    assert rest["Versions"][0]["Key"] == "d/e/3"
    assert "Versions" not in w.s3.list_object_versions(Bucket=w.bucket, MaxKeys=0)
    refused("InvalidArgument", lambda: w.s3.list_object_versions(Bucket=w.bucket, VersionIdMarker=expected["z"][0][0]), 400)
    sizes = w.s3.list_object_versions(Bucket=w.bucket, Prefix="z")["Versions"]
    assert [(entry["Size"], entry["StorageClass"]) for entry in sizes] == [(2, "STANDARD"), (1, "STANDARD")]
    assert all(entry["Owner"]["ID"] and entry["ETag"] for entry in sizes)


@check
def versions_and_markers_are_listed_in_one_order(w):
    """Clients that look for what was there at some time read them as they come."""
    versioning(w, "Enabled")
    for key in ("a", "b"):
        put(w, key, b"")
        delete(w, key)
    answers = []
    event = "before-parse.s3.ListObjectVersions"
    w.s3.meta.events.register(event, lambda response_dict, **_: answers.append(response_dict["body"].decode()), unique_id="order")
    w.s3.list_object_versions(Bucket=w.bucket)
    w.s3.meta.events.unregister(event, unique_id="order")
    kinds = re.findall("<(Version|DeleteMarker)>.*?<Key>(.)</Key>", answers[0])
    assert kinds == [("DeleteMarker", "a"), ("Version", "a"), ("DeleteMarker", "b"), ("Version", "b")], kinds


@check
def a_listing_goes_on_after_a_version_that_was_deleted_meanwhile(w):
    put(w, "k", b"0")
    versioning(w, "Enabled")
    ids = [put(w, "k", b"1"), put(w, "k", b"2")]
    put(w, "l", b"1")
    seen = []
    marker = {}
    for _ in range(4):
        page = w.s3.list_object_versions(Bucket=w.bucket, MaxKeys=1, **marker)
        entry = page["Versions"][0]
        seen.append((entry["Key"], entry["VersionId"]))
        delete(w, entry["Key"], VersionId=entry["VersionId"])
        marker = {"KeyMarker": page.get("NextKeyMarker", ""), "VersionIdMarker": page.get("NextVersionIdMarker", "")}
    assert seen[:3] == [("k", ids[1]), ("k", ids[0]), ("k", "null")] and seen[3][0] == "l" and versions(w) == []


@check
def uploads_in_parts_become_versions(w):
    versioning(w, "Enabled")
    small = put(w, "k", b"small")
    data = noise(PART + 10)
    upload = w.s3.create_multipart_upload(Bucket=w.bucket, Key="k", StorageClass="STANDARD_IA")["UploadId"]
    parts = []
    for number, part in enumerate([data[:PART], data[PART:]], 1):
        sent = w.s3.upload_part(Bucket=w.bucket, Key="k", UploadId=upload, PartNumber=number, Body=part)
        parts.append({"PartNumber": number, "ETag": sent["ETag"]})
    assert w.s3.list_parts(Bucket=w.bucket, Key="k", UploadId=upload)["StorageClass"] == "STANDARD_IA"
    begun = w.s3.list_multipart_uploads(Bucket=w.bucket)["Uploads"]
    assert [(entry["UploadId"], entry["StorageClass"]) for entry in begun] == [(upload, "STANDARD_IA")], begun
    complete = lambda: w.s3.complete_multipart_upload(Bucket=w.bucket, Key="k", UploadId=upload, MultipartUpload={"Parts": parts})
    id = complete()["VersionId"]
    assert complete()["VersionId"] == id, "completing again"
    newest = put(w, "k", b"newest")
    assert get(w, "k", VersionId=id) == data and get(w, "k", VersionId=small) == b"small"
    assert get(w, "k", VersionId=id, Range=f"bytes={PART - 3}-{PART + 2}") == data[PART - 3 : PART + 3]
    assert get(w, "k", VersionId=id, PartNumber=2) == data[PART:]
    assert [entry[1] for entry in versions(w)] == [newest, id, small]
    head = w.s3.head_object(Bucket=w.bucket, Key="k", VersionId=id, PartNumber=1)
    assert (head["PartsCount"], head["ContentLength"], head["StorageClass"]) == (2, PART, "STANDARD_IA")
    delete(w, "k", VersionId=id)
    assert get(w, "k") == b"newest"


@check
def an_older_version_is_restored_by_a_copy(w):
    versioning(w, "Enabled")
    old = put(w, "k", b"old", Metadata={"from": "me"}, ContentType="text/plain")
    new = put(w, "k", b"new")
    source = {"Bucket": w.bucket, "Key": "k", "VersionId": old}
    copied = w.s3.copy_object(Bucket=w.bucket, Key="k", CopySource=source)
    assert copied["CopySourceVersionId"] == old and copied["VersionId"] not in (old, new)
    got = w.s3.get_object(Bucket=w.bucket, Key="k")
    assert (got["Body"].read(), got["Metadata"], got["ContentType"]) == (b"old", {"from": "me"}, "text/plain")
    assert len(versions(w)) == 3
    refused("InvalidRequest", lambda: w.s3.copy_object(Bucket=w.bucket, Key="k", CopySource={"Bucket": w.bucket, "Key": "k"}), 400)
    marker = delete(w, "k")["VersionId"]
    headers = refused("NoSuchKey", lambda: w.s3.copy_object(Bucket=w.bucket, Key="l", CopySource={"Bucket": w.bucket, "Key": "k"}), 404)
    assert headers["x-amz-delete-marker"] == "true"
    of_marker = {**source, "VersionId": marker}
    refused("InvalidRequest", lambda: w.s3.copy_object(Bucket=w.bucket, Key="l", CopySource=of_marker), 400)
    w.s3.copy_object(Bucket=w.bucket, Key="k", CopySource=source)
    assert get(w, "k") == b"old"


@check
def parts_are_copied_from_versions_and_on_conditions(w):
    versioning(w, "Enabled")
    data = noise(PART + 100)
    old = w.s3.put_object(Bucket=w.bucket, Key="source", Body=data)
    put(w, "source", b"other")
    source = {"Bucket": w.bucket, "Key": "source", "VersionId": old["VersionId"]}
    upload = w.s3.create_multipart_upload(Bucket=w.bucket, Key="k")["UploadId"]
    part = {"Bucket": w.bucket, "Key": "k", "UploadId": upload, "CopySource": source}
    etag, other, parts = old["ETag"], '"' + "0" * 32 + '"', []
    refused("PreconditionFailed", lambda: w.s3.upload_part_copy(PartNumber=1, CopySourceIfMatch=other, **part), 412)
    refused("PreconditionFailed", lambda: w.s3.upload_part_copy(PartNumber=1, CopySourceIfNoneMatch=etag, **part), 412)
    long_ago = s3_clients.datetime.datetime(2001, 1, 1)
    refused("PreconditionFailed", lambda: w.s3.upload_part_copy(PartNumber=1, CopySourceIfUnmodifiedSince=long_ago, **part), 412)
    for number, (first, last) in enumerate([(0, PART - 1), (PART, PART + 99)], 1):
        copied = w.s3.upload_part_copy(
            PartNumber=number,
            CopySourceRange=f"bytes={first}-{last}",
            CopySourceIfMatch=etag,
            CopySourceIfModifiedSince=long_ago,
            **part,
        )
        assert copied["CopySourceVersionId"] == old["VersionId"]
        parts.append({"PartNumber": number, "ETag": copied["CopyPartResult"]["ETag"]})
    w.s3.complete_multipart_upload(Bucket=w.bucket, Key="k", UploadId=upload, MultipartUpload={"Parts": parts})
    assert get(w, "k") == data


@check
def writes_are_bound_to_the_current_version(w):
    versioning(w, "Enabled")
    first = w.s3.put_object(Bucket=w.bucket, Key="k", Body=b"1", IfNoneMatch="*")
    refused("PreconditionFailed", lambda: put(w, "k", b"x", IfNoneMatch="*"), 412)
    second = w.s3.put_object(Bucket=w.bucket, Key="k", Body=b"2", IfMatch=first["ETag"])
    refused("PreconditionFailed", lambda: put(w, "k", b"x", IfMatch=first["ETag"]), 412)
    refused("PreconditionFailed", lambda: delete(w, "k", IfMatch=first["ETag"]), 412)
    assert delete(w, "k", IfMatch=second["ETag"])["DeleteMarker"]
    # A marker on top is as good as no object.
    refused("NoSuchKey", lambda: put(w, "k", b"x", IfMatch=second["ETag"]), 404)
    assert put(w, "k", b"3", IfNoneMatch="*")
    assert len(versions(w)) == 4


@check
def deletes_are_bound_to_a_size_and_a_time(w):
    # In a bucket without versions as well as in one with.
    for status in (None, "Enabled"):
        if status:
            versioning(w, status)
        put(w, "k", b"12345")
        modified = w.s3.head_object(Bucket=w.bucket, Key="k")["LastModified"]
        earlier = modified - s3_clients.datetime.timedelta(seconds=1)
        refused("PreconditionFailed", lambda: delete(w, "k", IfMatchSize=4), 412)
        refused("PreconditionFailed", lambda: delete(w, "k", IfMatchLastModifiedTime=earlier), 412)
        names = [{"Key": "k", "Size": 4}, {"Key": "k", "LastModifiedTime": earlier}, {"Key": "k", "ETag": '"' + "0" * 32 + '"'}]
        told = w.s3.delete_objects(Bucket=w.bucket, Delete={"Objects": names})
        assert [error["Code"] for error in told["Errors"]] == ["PreconditionFailed"] * 3 and "Deleted" not in told
        assert get(w, "k") == b"12345"
        delete(w, "k", IfMatchSize=5, IfMatchLastModifiedTime=modified)
        refused("NoSuchKey", lambda: get(w, "k"), 404)
        delete(w, "k", IfMatchSize=7)
        put(w, "k", b"12345")
        modified = w.s3.head_object(Bucket=w.bucket, Key="k")["LastModified"]
        told = w.s3.delete_objects(Bucket=w.bucket, Delete={"Objects": [{"Key": "k", "Size": 5, "LastModifiedTime": modified}]})
        assert len(told["Deleted"]) == 1


@check
def mfa_delete_is_declined_with_its_reason(w):
    configuration = {"Status": "Enabled", "MFADelete": "Enabled"}
    put_it = lambda: w.s3.put_bucket_versioning(Bucket=w.bucket, VersioningConfiguration=configuration, MFA="serial 123456")
    expect_error("NotImplemented", put_it)
    assert "Status" not in w.s3.get_bucket_versioning(Bucket=w.bucket)
    configuration["MFADelete"] = "Disabled"
    w.s3.put_bucket_versioning(Bucket=w.bucket, VersioningConfiguration=configuration)
    assert w.s3.get_bucket_versioning(Bucket=w.bucket)["Status"] == "Enabled"


@check
def attributes_say_what_is_asked_for(w):
    every = ["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"]
    attributes = lambda names, **options: w.s3.get_object_attributes(Bucket=w.bucket, Key="k", ObjectAttributes=names, **options)
    put(w, "k", b"hello")
    told = attributes(every)
    assert (told["ETag"], told["ObjectSize"]) == (hashlib.md5(b"hello").hexdigest(), 5)
    assert told["StorageClass"] == "STANDARD" and "ObjectParts" not in told and "VersionId" not in told
    assert told["LastModified"] == w.s3.head_object(Bucket=w.bucket, Key="k")["LastModified"]
    crc = base64.b64encode(zlib.crc32(b"hello").to_bytes(4, "big")).decode()
    assert told["Checksum"] == {"ChecksumCRC32": crc, "ChecksumType": "FULL_OBJECT"}
    assert set(attributes(["ObjectSize"])) == {"ObjectSize", "LastModified", "ResponseMetadata"}
    refused("InvalidArgument", lambda: attributes(["Color"]), 400)
    versioning(w, "Enabled")
    sha = lambda data: base64.b64encode(hashlib.sha256(data).digest()).decode()
    datas = [noise(PART, 1), noise(PART, 2), b"end"]
    upload = w.s3.create_multipart_upload(Bucket=w.bucket, Key="k", ChecksumAlgorithm="SHA256")["UploadId"]
    parts = []
    for number, data in zip((1, 3, 4), datas):
        sent = w.s3.upload_part(Bucket=w.bucket, Key="k", UploadId=upload, PartNumber=number, Body=data, ChecksumAlgorithm="SHA256")
        parts.append({"PartNumber": number, "ETag": sent["ETag"], "ChecksumSHA256": sent["ChecksumSHA256"]})
    done = w.s3.complete_multipart_upload(Bucket=w.bucket, Key="k", UploadId=upload, MultipartUpload={"Parts": parts})
    put(w, "k", b"newer")
    told = attributes(every, VersionId=done["VersionId"])
    assert told["VersionId"] == done["VersionId"] and told["ObjectSize"] == 2 * PART + 3
    of_parts = b"".join(hashlib.sha256(data).digest() for data in datas)
    assert told["Checksum"] == {"ChecksumSHA256": sha(of_parts) + "-3", "ChecksumType": "COMPOSITE"}, told["Checksum"]
    assert told["ObjectParts"]["TotalPartsCount"] == 3 and not told["ObjectParts"]["IsTruncated"]
    expected = [(number, len(data), sha(data)) for number, data in zip((1, 3, 4), datas)]
    of = lambda page: [(part["PartNumber"], part["Size"], part["ChecksumSHA256"]) for part in page["Parts"]]
    assert of(told["ObjectParts"]) == expected
    first = attributes(["ObjectParts"], VersionId=done["VersionId"], MaxParts=2)["ObjectParts"]
    assert of(first) == expected[:2] and first["IsTruncated"] and first["NextPartNumberMarker"] == 3 and first["MaxParts"] == 2
    rest = attributes(["ObjectParts"], VersionId=done["VersionId"], PartNumberMarker=3)["ObjectParts"]
    assert of(rest) == expected[2:] and not rest["IsTruncated"] and rest["PartNumberMarker"] == 3
    marker = delete(w, "k")["VersionId"]
    headers = refused("NoSuchKey", lambda: attributes(every), 404)
    assert headers["x-amz-delete-marker"] == "true"
    refused("MethodNotAllowed", lambda: attributes(every, VersionId=marker), 405)


@check
def checksums_of_uploads_are_told(w):
    datas = [noise(PART, 1), b"end"]
    whole = b"".join(datas)
    crc32 = lambda data: zlib.crc32(data).to_bytes(4, "big")
    digests = {"CRC32": crc32, "SHA1": lambda data: hashlib.sha1(data).digest(), "SHA256": lambda data: hashlib.sha256(data).digest()}
    kinds = [("CRC32", "COMPOSITE"), ("CRC32C", "COMPOSITE"), ("SHA1", "COMPOSITE"), ("SHA256", "COMPOSITE")]
    kinds += [("CRC32", "FULL_OBJECT"), ("CRC32C", "FULL_OBJECT"), ("CRC64NVME", "FULL_OBJECT")]
    for kind, of in kinds:
        field = f"Checksum{kind}"
        begun = w.s3.create_multipart_upload(Bucket=w.bucket, Key="k", ChecksumAlgorithm=kind, ChecksumType=of)
        assert (begun["ChecksumAlgorithm"], begun["ChecksumType"]) == (kind, of)
        upload, parts = begun["UploadId"], []
        for number, data in enumerate(datas, 1):
            # boto3 computes CRC32C and CRC64NVME only with the CRT: the gateway does it then.
            options = {"ChecksumAlgorithm": kind} if kind in digests else {}
            s3 = w.s3 if options else w.client(request_checksum_calculation="when_required")
            sent = s3.upload_part(Bucket=w.bucket, Key="k", UploadId=upload, PartNumber=number, Body=data, **options)
            parts.append({"PartNumber": number, "ETag": sent["ETag"], field: sent[field]})
        done = w.s3.complete_multipart_upload(
            Bucket=w.bucket, Key="k", UploadId=upload, MultipartUpload={"Parts": parts}, ChecksumType=of
        )
        if kind in digests and of == "COMPOSITE":
            expected = base64.b64encode(digests[kind](b"".join(map(digests[kind], datas)))).decode() + "-2"
            assert done[field] == expected, (kind, of, done)
        elif kind in digests:
            assert done[field] == base64.b64encode(digests[kind](whole)).decode(), (kind, of, done)
        assert done["ChecksumType"] == of and done[field].endswith("-2") == (of == "COMPOSITE")
        head = w.s3.head_object(Bucket=w.bucket, Key="k", ChecksumMode="ENABLED")
        assert (head[field], head["ChecksumType"]) == (done[field], of), (kind, head)
        told = w.s3.get_object_attributes(Bucket=w.bucket, Key="k", ObjectAttributes=["Checksum", "ObjectParts"])
        assert told["Checksum"] == {field: done[field], "ChecksumType": of}, told
        assert [part[field] for part in told["ObjectParts"]["Parts"]] == [part[field] for part in parts]
        got = w.s3.get_object(Bucket=w.bucket, Key="k", ChecksumMode="ENABLED")
        assert got["Body"].read() == whole and got["ChecksumType"] == of
        assert get(w, "k", PartNumber=2) == b"end"
        listed = w.s3.list_objects_v2(Bucket=w.bucket)["Contents"][0]
        assert listed["ChecksumAlgorithm"] == [kind], listed
    refused("InvalidPart", lambda: get(w, "k", PartNumber=3), 400)
    for kind, of in [("SHA256", "FULL_OBJECT"), ("CRC64NVME", "COMPOSITE")]:
        begin = lambda: w.s3.create_multipart_upload(Bucket=w.bucket, Key="k", ChecksumAlgorithm=kind, ChecksumType=of)
        refused("InvalidRequest", begin, 400)


@check
def storage_classes_are_told_back(w):
    for status in (None, "Enabled"):
        if status:
            versioning(w, status)
        put(w, "k", b"1", StorageClass="STANDARD_IA")
        put(w, "plain", b"2")
        assert w.s3.head_object(Bucket=w.bucket, Key="k")["StorageClass"] == "STANDARD_IA"
        assert w.s3.get_object(Bucket=w.bucket, Key="k")["StorageClass"] == "STANDARD_IA"
        assert "StorageClass" not in w.s3.head_object(Bucket=w.bucket, Key="plain")
        told = w.s3.get_object_attributes(Bucket=w.bucket, Key="k", ObjectAttributes=["StorageClass"])
        assert told["StorageClass"] == "STANDARD_IA"
        for call, field in [("list_objects", "Contents"), ("list_objects_v2", "Contents"), ("list_object_versions", "Versions")]:
            listed = getattr(w.s3, call)(Bucket=w.bucket)[field]
            classes = {entry["Key"]: entry["StorageClass"] for entry in listed if entry.get("IsLatest", True)}
            assert classes == {"k": "STANDARD_IA", "plain": "STANDARD"}, (call, classes)
        w.s3.copy_object(Bucket=w.bucket, Key="k", CopySource={"Bucket": w.bucket, "Key": "k"}, StorageClass="STANDARD")
        assert "StorageClass" not in w.s3.head_object(Bucket=w.bucket, Key="k")
    refused("InvalidStorageClass", lambda: put(w, "k", b"1", StorageClass="DEEP_ARCHIVE"), 400)


@check
def forms_become_versions(w):
    versioning(w, "Enabled")
    ids = []
    for data in (b"1", b"2"):
        form = w.s3.generate_presigned_post(w.bucket, "k")
        response, _ = w.request("POST", f"/{w.bucket}", *s3_clients.multipart(form["fields"], data))
        assert response.status == 204
        ids.append(response.getheader("x-amz-version-id"))
    assert [entry[1] for entry in versions(w)] == ids[::-1]
    assert get(w, "k", VersionId=ids[0]) == b"1"


@check
def presigned_urls_name_versions(w):
    versioning(w, "Enabled")
    old = put(w, "k", b"old")
    put(w, "k", b"new")
    url = w.s3.generate_presigned_url("get_object", {"Bucket": w.bucket, "Key": "k", "VersionId": old})
    target = urllib.parse.urlsplit(url)
    response, body = w.request("GET", f"{target.path}?{target.query}")
    assert (response.status, body, response.getheader("x-amz-version-id")) == (200, b"old", old)


@check
def a_version_is_read_to_its_end_while_it_is_deleted(w):
    versioning(w, "Enabled")
    data = noise(25_000_000)
    id = put(w, "k", data)
    put(w, "k", b"newer")
    body = w.s3.get_object(Bucket=w.bucket, Key="k", VersionId=id)["Body"]
    first = body.read(1000)
    delete(w, "k", VersionId=id)
    assert first + body.read() == data
    refused("NoSuchVersion", lambda: get(w, "k", VersionId=id), 404)


@check
def writers_at_once_each_make_a_version(w):
    versioning(w, "Enabled")
    data = {str(number).encode() for number in range(40)}
    with ThreadPoolExecutor(8) as pool:
        ids = dict(zip(pool.map(lambda text: put(w, "k", text), data), data))
    assert len(ids) == 40 and all(get(w, "k", VersionId=id) == text for id, text in ids.items())
    listed = versions(w, PaginationConfig={"PageSize": 7})
    assert {entry[1] for entry in listed} == set(ids) and get(w, "k") == ids[listed[0][1]]


@check
def an_empty_version_id_names_none(w):
    versioning(w, "Enabled")
    put(w, "k", b"data")
    for method in ("GET", "DELETE"):
        s3_clients.expect_status(w.raw(method, f"/{w.bucket}/k", query={"versionId": ""}), 400, "InvalidArgument")
    assert len(versions(w)) == 1


def remove(w):
    for page in pages(w, "list_multipart_uploads"):
        for entry in page.get("Uploads", []):
            w.s3.abort_multipart_upload(Bucket=w.bucket, Key=entry["Key"], UploadId=entry["UploadId"])
    names = [{"Key": key, "VersionId": id} for key, id, _, _ in versions(w)]
    if names:
        told = w.s3.delete_objects(Bucket=w.bucket, Delete={"Objects": names})
        assert "Errors" not in told, told
    w.s3.delete_bucket(Bucket=w.bucket)


if __name__ == "__main__":
    sys.exit(s3_clients.main(CHECKS, remove))

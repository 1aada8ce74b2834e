#!/usr/bin/env python3
"""Exercises a bucket with quotas with boto3: uploads in parts, copies, versions.

usage: s3_quotas.py ENDPOINT BYTES_BUCKET OBJECTS_BUCKET ACCESS_KEY SECRET_KEY [--region R] [--only SUBSTRING]

The first bucket may hold 20 MiB, the second 3 objects. Exit status 0 when every check passed.
"""

import sys

from s3_clients import expect_error, run_checks

MIB = 1 << 20
CHECKS = []


def check(function):
    CHECKS.append(function)
    return function


def refused(call, *texts):
    response = expect_error("QuotaExceeded", call)
    assert response["ResponseMetadata"]["HTTPStatusCode"] == 403, response
    assert all(text in response["Error"]["Message"] for text in texts), response


@check
def parts_take_room_when_they_come(w):
    at = {"Bucket": w.arguments.bytes_bucket, "Key": "parts"}
    at["UploadId"] = w.s3.create_multipart_upload(**at)["UploadId"]

    def part(number, size):
        return w.s3.upload_part(**at, PartNumber=number, Body=bytes(size))

    part(1, 6 * MIB)
    refused(lambda: part(2, 14 * MIB + 1), at["Bucket"], f"{20 * MIB} bytes", f"{6 * MIB} are in use")
    parts = [part(2, 14 * MIB), part(1, 6 * MIB)][::-1]
    refused(lambda: part(1, 6 * MIB + 1))
    named = [{"PartNumber": number, "ETag": part["ETag"]} for number, part in enumerate(parts, 1)]
    w.s3.complete_multipart_upload(**at, MultipartUpload={"Parts": named})


@check
def what_an_upload_became_can_be_replaced_but_not_copied(w):
    bucket = w.arguments.bytes_bucket
    source = {"Bucket": bucket, "Key": "parts"}
    refused(lambda: w.s3.copy_object(Bucket=bucket, Key="copy", CopySource=source))
    w.s3.put_object(**source, Body=bytes(20 * MIB))
    refused(lambda: w.s3.put_object(Bucket=bucket, Key="more", Body=b"x"))
    w.s3.put_object(**source, Body=bytes(10 * MIB))
    w.s3.copy_object(Bucket=bucket, Key="copy", CopySource=source)
    refused(lambda: w.s3.put_object(Bucket=bucket, Key="more", Body=b"x"))
    w.s3.delete_object(Bucket=bucket, Key="copy")
    w.s3.put_object(Bucket=bucket, Key="more", Body=b"x")


@check
def repeating_the_append_that_filled_the_quota_fails_on_its_offset(w):
    at = {"Bucket": w.arguments.bytes_bucket, "Key": "more"}
    w.s3.put_object(**at, Body=bytes(10 * MIB - 1), WriteOffsetBytes=1)
    refused(lambda: w.s3.put_object(**at, Body=b"x", WriteOffsetBytes=10 * MIB))
    expect_error("InvalidWriteOffset", lambda: w.s3.put_object(**at, Body=bytes(10 * MIB - 1), WriteOffsetBytes=1))
    w.s3.put_object(**at, Body=b"x")


@check
def versions_count_and_deletes_are_never_refused(w):
    bucket = w.arguments.objects_bucket
    w.s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    versions = [w.s3.put_object(Bucket=bucket, Key="k", Body=b"x")["VersionId"] for _ in range(3)]
    refused(lambda: w.s3.put_object(Bucket=bucket, Key="k", Body=b""), "is 3 objects: 3 are in use")
    marker = w.s3.delete_object(Bucket=bucket, Key="k")["VersionId"]
    refused(lambda: w.s3.put_object(Bucket=bucket, Key="k", Body=b""), "4 are in use")
    for version in [marker, versions[0]]:
        w.s3.delete_object(Bucket=bucket, Key="k", VersionId=version)
    w.s3.put_object(Bucket=bucket, Key="k", Body=b"")


if __name__ == "__main__":
    sys.exit(run_checks(CHECKS, __doc__, [("bytes_bucket", {}), ("objects_bucket", {})]))

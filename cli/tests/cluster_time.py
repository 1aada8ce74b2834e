"""Retentions and lifecycle days end on time, although the regular commits of the cluster time are 30 s apart.

usage: cluster_time.py ENDPOINT ACCESS_KEY SECRET_KEY     against a disposable cluster with a lifecycle day of 1 s
"""

import datetime
import sys
import time

import boto3
from botocore.exceptions import ClientError

LATE_MAX_S = 10
endpoint, access_key, secret_key = sys.argv[1:]
s3 = boto3.client("s3", endpoint_url=endpoint, region_name="us-east-1", aws_access_key_id=access_key, aws_secret_access_key=secret_key)


def in_seconds(seconds):
    return datetime.datetime.now(datetime.timezone.utc).replace(microsecond=0) + datetime.timedelta(seconds=seconds)


def succeeds(call, **arguments):
    try:
        call(**arguments)
    except ClientError as error:
        assert error.response["Error"]["Code"] in ("AccessDenied", "404"), error
        return False
    return True


def happens_at(due, what, condition):
    while not condition():
        assert time.time() < due.timestamp() + LATE_MAX_S, f"{what} is late"
        time.sleep(0.2)
    assert time.time() >= due.timestamp(), f"{what} is early"


def ends_on_time(call, **options):
    at, until = {"Bucket": "locked", "Key": "k"}, in_seconds(4)
    at["VersionId"] = s3.put_object(**at, Body=b"x", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until)["VersionId"]
    happens_at(until, call.__name__, lambda: succeeds(call, **at, **options))


# Retentions come first: lifecycle rules would keep the time fresh for them.
s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
ends_on_time(s3.delete_object)
ends_on_time(s3.put_object_retention, Retention={"Mode": "GOVERNANCE", "RetainUntilDate": in_seconds(1000)})

s3.create_bucket(Bucket="expiring")
rule = {"ID": "a", "Status": "Enabled", "Filter": {}, "Expiration": {"Days": 2}}
s3.put_bucket_lifecycle_configuration(Bucket="expiring", LifecycleConfiguration={"Rules": [rule]})
due = in_seconds(2)
s3.put_object(Bucket="expiring", Key="k")
happens_at(due, "expiration", lambda: not succeeds(s3.head_object, Bucket="expiring", Key="k"))

#!/usr/bin/env python3
"""Exercises key rotation, user quotas, retention changes, names and STS queries with boto3.

usage: s3_identity.py ENDPOINT ACCESS_KEY SECRET_KEY [--region R] [--only SUBSTRING]

Needs a disposable cluster with the bucket owners that gateway/http_identity.rs creates. Exit status 0 when every check passed.
"""

import datetime
import os
import sys
import urllib.parse

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from s3_clients import expect_error, run_checks
from s3_sts import client, document, role, trusting

CHECKS = []


def check(function):
    CHECKS.append(function)
    return function


def owner(w, key):
    return w.client(key, "owner-secret")


def bucket(s3, **options):
    name = f"identity-{os.urandom(5).hex()}"
    s3.create_bucket(Bucket=name, **options)
    return name


def in_seconds(seconds):
    return datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(seconds=seconds)


@check
def user_keeps_buckets_quota_and_denies_after_replacing_its_keys(w):
    iam, old = client(w, "iam"), owner(w, "TEAM")
    own, shared = bucket(old), {"Bucket": bucket(w.s3), "Key": "k"}
    w.s3.put_object(**shared)
    read = {"Effect": "Allow", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{shared['Bucket']}/*"}
    iam.put_user_policy(UserName="team", PolicyName="p", PolicyDocument=document(read))
    old.get_object(**shared)
    w.s3.put_bucket_policy(Bucket=shared["Bucket"], Policy=document({**read, "Effect": "Deny", "Principal": {"CanonicalUser": "TEAM"}}))

    key = "TEAM"
    for _ in range(2):
        created = iam.create_access_key(UserName="team")["AccessKey"]
        iam.delete_access_key(UserName="team", AccessKeyId=key)
        key = created["AccessKeyId"]
        new = w.client(key, created["SecretAccessKey"])
        assert [found["AccessKeyId"] for found in iam.list_access_keys(UserName="team")["AccessKeyMetadata"]] == [key]
        assert new.list_buckets()["Owner"] == {"ID": "TEAM", "DisplayName": "team"}
        new.put_object(Bucket=own, Key="small", Body=b"x")
        expect_error("QuotaExceeded", lambda s3=new: s3.put_object(Bucket=bucket(s3), Key="large", Body=bytes(2000)))
        expect_error("AccessDenied", lambda s3=new: s3.get_object(**shared))
    expect_error("InvalidAccessKeyId", old.list_buckets)
    expect_error("NoSuchEntity", lambda: iam.update_access_key(UserName="team", AccessKeyId="TEAM", Status="Active"))

    iam.delete_access_key(UserName="team", AccessKeyId=key)
    iam.delete_user_policy(UserName="team", PolicyName="p")
    expect_error("DeleteConflict", lambda: iam.delete_user(UserName="team"))


@check
def completing_an_upload_counts_against_the_users_object_quota(w):
    s3 = owner(w, "FEW")
    name = bucket(s3)

    def upload(key):
        at = {"Bucket": name, "Key": key}
        at["UploadId"] = s3.create_multipart_upload(**at)["UploadId"]
        parts = [{"PartNumber": 1, "ETag": s3.upload_part(**at, PartNumber=1, Body=b"x")["ETag"]}]
        return lambda: s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})

    first, second, overwrite = upload("a"), upload("b"), upload("a")
    first()
    first()
    expect_error("QuotaExceeded", second)
    overwrite()
    s3.delete_object(Bucket=name, Key="a")
    second()


@check
def governance_becomes_compliance_only_with_the_bypass(w):
    at = {"Bucket": bucket(w.s3, ObjectLockEnabledForBucket=True), "Key": "k"}
    version = w.s3.put_object(**at, Body=b"x")["VersionId"]

    def retain(mode, seconds, **options):
        w.s3.put_object_retention(**at, Retention={"Mode": mode, "RetainUntilDate": in_seconds(seconds)}, **options)

    retain("GOVERNANCE", 1000)
    retain("GOVERNANCE", 2000)
    expect_error("AccessDenied", lambda: retain("COMPLIANCE", 3000))
    expect_error("AccessDenied", lambda: retain("COMPLIANCE", 3000, VersionId=version))
    assert w.s3.get_object_retention(**at)["Retention"]["Mode"] == "GOVERNANCE"
    retain("COMPLIANCE", 3000, BypassGovernanceRetention=True)
    retain("COMPLIANCE", 4000)
    w.s3.put_object(**at, Body=b"y")
    retain("COMPLIANCE", 1000)


@check
def stored_control_characters_do_not_break_listings(w):
    s3 = owner(w, "ODD")
    name = bucket(s3)
    s3.put_object(Bucket=name, Key="k")
    s3.create_multipart_upload(Bucket=name, Key="k")
    for found in [
        s3.list_buckets(),
        s3.get_bucket_acl(Bucket=name),
        s3.list_objects(Bucket=name)["Contents"][0],
        s3.list_object_versions(Bucket=name)["Versions"][0],
        s3.list_multipart_uploads(Bucket=name)["Uploads"][0],
    ]:
        assert found["Owner"]["DisplayName"] == r"ann\u{1b}[31m", found
    with role(w, trusting({"AWS": "000000000000"}), Description="a\x1bb"):
        assert [found["Description"] for found in client(w, "iam").list_roles()["Roles"]] == ["a\ufffdb"]


@check
def sts_reads_parameters_from_the_query_of_a_post(w):
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    rest = urllib.parse.urlencode({"RoleArn": "arn:aws:iam::000000000000:role/r", "RoleSessionName": "job", "WebIdentityToken": "no-such-token"})
    action = "/?Action=AssumeRoleWithWebIdentity&Version=2011-06-15"
    for target, headers, body in [(f"{action}&{rest}", {}, None), (f"{action}&{rest}", form, None), (action, form, rest)]:
        response, content = w.request("POST", target, headers, body)
        assert response.status == 400 and b"InvalidIdentityToken" in content, content

    target = "/?Action=GetCallerIdentity&Version=2011-06-15"
    signed = AWSRequest("POST", w.arguments.endpoint + target)
    SigV4Auth(Credentials(w.arguments.access_key, w.arguments.secret_key), "sts", w.region).add_auth(signed)
    assert b":root</Arn>" in w.request("POST", target, dict(signed.headers))[1]
    tampered = target.replace("GetCallerIdentity", "GetSessionToken")
    assert b"SignatureDoesNotMatch" in w.request("POST", tampered, dict(signed.headers))[1]


if __name__ == "__main__":
    sys.exit(run_checks(CHECKS, __doc__))

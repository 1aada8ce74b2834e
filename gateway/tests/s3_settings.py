#!/usr/bin/env python3
"""Exercises object lock, tags and settings of buckets with boto3 and the AWS CLI, as backup programs and Terraform use them.

usage: s3_settings.py ENDPOINT ACCESS_KEY SECRET_KEY [--region R] [--only SUBSTRING]

Exit status 0 when every check passed. Locked versions stay behind, and their buckets with them: run it against a cluster that is thrown away.
"""

import contextlib
import datetime
import io
import json
import os
import sys

from awscli.clidriver import create_clidriver
from s3_clients import PART, constraint, expect_error, expect_status, multipart, run_checks

CHECKS = []


def check(function):
    CHECKS.append(function)
    return function


def bucket(w, **options):
    """A new bucket, which the calls that follow are for."""
    w.bucket = f"settings-{os.urandom(5).hex()}"
    w.s3.create_bucket(Bucket=w.bucket, **constraint(w), **options)
    return w.bucket


def locked(w):
    return bucket(w, ObjectLockEnabledForBucket=True)


def soon(days=1):
    return (datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(days=days)).replace(microsecond=0)


def message(response):
    return response["Error"]["Message"]


def status(response):
    return response["ResponseMetadata"]["HTTPStatusCode"]


def tags(**pairs):
    return {"TagSet": [{"Key": name, "Value": value} for name, value in pairs.items()]}


def of(answer):
    return {tag["Key"]: tag["Value"] for tag in answer["TagSet"]}


# --- object lock ---------------------------------------------------------------------------------------------------


@check
def a_bucket_made_with_object_lock_keeps_versions_for_ever(w):
    name = locked(w)
    assert w.s3.get_bucket_versioning(Bucket=name)["Status"] == "Enabled"
    assert w.s3.get_object_lock_configuration(Bucket=name)["ObjectLockConfiguration"] == {"ObjectLockEnabled": "Enabled"}
    refused = expect_error("InvalidBucketState", lambda: w.s3.put_bucket_versioning(
        Bucket=name, VersioningConfiguration={"Status": "Suspended"}))
    assert status(refused) == 409 and "Object Lock configuration is present" in message(refused), refused
    w.s3.delete_bucket(Bucket=name)


@check
def object_lock_is_turned_on_where_versions_are_kept(w):
    name = bucket(w)
    lock = {"ObjectLockEnabled": "Enabled"}
    put = lambda lock: w.s3.put_object_lock_configuration(Bucket=name, ObjectLockConfiguration=lock)
    refused = expect_error("ObjectLockConfigurationNotFoundError", lambda: w.s3.get_object_lock_configuration(Bucket=name))
    assert status(refused) == 404
    refused = expect_error("InvalidBucketState", lambda: put(lock))
    assert status(refused) == 409 and "Versioning must be 'Enabled'" in message(refused), refused
    if w.region == "us-east-1":
        expect_error("BucketAlreadyOwnedByYou", lambda: w.s3.create_bucket(Bucket=name, ObjectLockEnabledForBucket=True))
    w.s3.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
    put(lock)
    with_default = lambda **of: {**lock, "Rule": {"DefaultRetention": of}}
    for code, odd in [("MalformedXML", {"Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}}),
                      ("MalformedXML", {"ObjectLockEnabled": "Disabled"}),
                      ("MalformedXML", with_default(Mode="GOVERNANCE", Days=1, Years=1)),
                      ("MalformedXML", with_default(Mode="governance", Days=1)),
                      ("InvalidRetentionPeriod", with_default(Mode="GOVERNANCE", Days=0)),
                      ("InvalidRetentionPeriod", with_default(Mode="GOVERNANCE", Years=101))]:
        expect_error(code, lambda: put(odd))
    put(with_default(Mode="COMPLIANCE", Years=2))
    found = w.s3.get_object_lock_configuration(Bucket=name)["ObjectLockConfiguration"]
    assert found == with_default(Mode="COMPLIANCE", Years=2), found


@check
def new_versions_get_the_default_retention(w):
    name = locked(w)
    w.put("before", b"x")
    w.s3.put_object_lock_configuration(Bucket=name, ObjectLockConfiguration={
        "ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 3}}})
    w.put("put", b"x")
    w.s3.copy_object(Bucket=name, Key="copy", CopySource=f"{name}/before")
    upload = w.s3.create_multipart_upload(Bucket=name, Key="parts")["UploadId"]
    part = w.s3.upload_part(Bucket=name, Key="parts", UploadId=upload, PartNumber=1, Body=b"x")
    w.s3.complete_multipart_upload(Bucket=name, Key="parts", UploadId=upload,
                                   MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]})
    for key in ["put", "copy", "parts"]:
        head = w.s3.head_object(Bucket=name, Key=key)
        assert head["ObjectLockMode"] == "GOVERNANCE", (key, head)
        assert abs(head["ObjectLockRetainUntilDate"] - soon(3)) < datetime.timedelta(minutes=5), (key, head)
    w.put("own", b"x", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=soon(9))
    assert w.s3.head_object(Bucket=name, Key="own")["ObjectLockMode"] == "COMPLIANCE"
    refused = expect_error("NoSuchObjectLockConfiguration", lambda: w.s3.get_object_retention(Bucket=name, Key="before"))
    assert status(refused) == 404
    # A marker is not retained.
    marker = w.s3.delete_object(Bucket=name, Key="put")
    assert marker["DeleteMarker"], marker
    expect_error("MethodNotAllowed", lambda: w.s3.put_object_legal_hold(
        Bucket=name, Key="put", VersionId=marker["VersionId"], LegalHold={"Status": "ON"}))
    w.s3.delete_object(Bucket=name, Key="put", VersionId=marker["VersionId"])
    assert w.get("put") == b"x"


@check
def a_governed_version_goes_only_for_who_bypasses(w):
    name, until = locked(w), soon(5)
    version = w.put("k", b"x", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=until)["VersionId"]
    this = {"Bucket": name, "Key": "k", "VersionId": version}
    retention = w.s3.get_object_retention(**this)["Retention"]
    assert retention == {"Mode": "GOVERNANCE", "RetainUntilDate": until}, retention
    refused = expect_error("AccessDenied", lambda: w.s3.delete_object(**this))
    assert message(refused) == "Access Denied because object protected by object lock.", refused
    both = {"Objects": [{"Key": "k", "VersionId": version}, {"Key": "none"}]}
    done = w.s3.delete_objects(Bucket=name, Delete=both)
    assert [error["Code"] for error in done["Errors"]] == ["AccessDenied"] and len(done["Deleted"]) == 1, done
    put = lambda mode, days, **more: w.s3.put_object_retention(
        **this, Retention={"Mode": mode, "RetainUntilDate": soon(days)} if mode else {}, **more)
    put("GOVERNANCE", 6)
    expect_error("AccessDenied", lambda: put("GOVERNANCE", 1))
    expect_error("AccessDenied", lambda: put(None, 0))
    put("GOVERNANCE", 1, BypassGovernanceRetention=True)
    put(None, 0, BypassGovernanceRetention=True)
    expect_error("NoSuchObjectLockConfiguration", lambda: w.s3.get_object_retention(**this))
    put("GOVERNANCE", 2)
    expect_error("BucketNotEmpty", lambda: w.s3.delete_bucket(Bucket=name))
    done = w.s3.delete_objects(Bucket=name, Delete={"Objects": both["Objects"][:1]}, BypassGovernanceRetention=True)
    assert "Errors" not in done, done
    expect_error("NoSuchVersion", lambda: w.s3.get_object(**this))


@check
def a_compliant_version_goes_for_nobody(w):
    name = locked(w)
    version = w.put("k", b"x", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=soon(5))["VersionId"]
    this = {"Bucket": name, "Key": "k", "VersionId": version}
    expect_error("AccessDenied", lambda: w.s3.delete_object(**this, BypassGovernanceRetention=True))
    put = lambda mode, days: w.s3.put_object_retention(
        **this, Retention={"Mode": mode, "RetainUntilDate": soon(days)}, BypassGovernanceRetention=True)
    expect_error("AccessDenied", lambda: put("COMPLIANCE", 1))
    expect_error("AccessDenied", lambda: put("GOVERNANCE", 9))
    put("COMPLIANCE", 9)
    # What is put over it, or deleted without its id, leaves it there.
    w.put("k", b"y")
    w.s3.delete_object(Bucket=name, Key="k")
    assert w.get("k", VersionId=version) == b"x"


@check
def a_legal_hold_holds_until_it_is_off(w):
    name = locked(w)
    version = w.put("k", b"x")["VersionId"]
    this = {"Bucket": name, "Key": "k", "VersionId": version}
    hold = lambda on: w.s3.put_object_legal_hold(**this, LegalHold={"Status": on})
    expect_error("NoSuchObjectLockConfiguration", lambda: w.s3.get_object_legal_hold(**this))
    assert "ObjectLockLegalHoldStatus" not in w.s3.head_object(**this)
    hold("ON")
    assert w.s3.get_object_legal_hold(**this)["LegalHold"] == {"Status": "ON"}
    expect_error("AccessDenied", lambda: w.s3.delete_object(**this, BypassGovernanceRetention=True))
    expect_error("MalformedXML", lambda: hold("on"))
    hold("OFF")
    assert w.s3.get_object_legal_hold(**this)["LegalHold"] == {"Status": "OFF"}
    assert w.s3.head_object(**this)["ObjectLockLegalHoldStatus"] == "OFF"
    w.s3.delete_object(**this)
    held = w.put("k", b"x", ObjectLockLegalHoldStatus="ON")["VersionId"]
    expect_error("AccessDenied", lambda: w.s3.delete_object(Bucket=name, Key="k", VersionId=held))


@check
def locks_that_cannot_be_are_refused_as_s3_does(w):
    name = locked(w)
    w.put("k", b"x")
    past = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": soon(-1)}
    refused = expect_error("InvalidArgument", lambda: w.put("k", b"x", **past))
    assert message(refused) == "The retain until date must be in the future!", refused
    refused = expect_error("InvalidArgument", lambda: w.put("k", b"x", ObjectLockMode="GOVERNANCE"))
    assert "must both be supplied" in message(refused), refused
    expect_error("InvalidArgument", lambda: w.put("k", b"x", ObjectLockMode="governance", ObjectLockRetainUntilDate=soon()))
    put = lambda **retention: w.s3.put_object_retention(Bucket=name, Key="k", Retention=retention)
    expect_error("InvalidArgument", lambda: put(Mode="GOVERNANCE", RetainUntilDate=soon(-1)))
    expect_error("MalformedXML", lambda: put(Mode="GOVERNANCE"))
    expect_error("MalformedXML", lambda: put(RetainUntilDate=soon()))
    expect_error("MalformedXML", lambda: put(Mode="abc", RetainUntilDate=soon()))
    expect_error("NoSuchKey", lambda: w.s3.put_object_legal_hold(Bucket=name, Key="none", LegalHold={"Status": "ON"}))
    expect_error("NoSuchVersion", lambda: w.s3.put_object_legal_hold(
        Bucket=name, Key="k", VersionId="0" * 32, LegalHold={"Status": "ON"}))
    # A body that nobody can verify is not locked.
    headers = {"x-amz-object-lock-legal-hold": "ON", "content-length": "1"}
    answer = expect_status(w.raw("PUT", f"/{name}/k", headers, b"x"), 400, "InvalidRequest")[1]
    assert b"Content-MD5 OR x-amz-checksum-" in answer, answer
    expect_status(w.raw("PUT", f"/{name}/k", {**headers, "content-md5": "nd1ORYcV2JqmdWdoPu68kw=="}, b"x"), 400, "BadDigest")
    expect_status(w.raw("PUT", f"/{name}/k", {**headers, "content-md5": "ndTkYSaMgDT1yFZOFVxnpg=="}, b"x"), 200)

    name = bucket(w)
    w.put("k", b"x")
    until = {"Mode": "GOVERNANCE", "RetainUntilDate": soon()}
    for call in [lambda: w.put("k", b"x", ObjectLockLegalHoldStatus="ON"),
                 lambda: w.put("k", b"x", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=soon()),
                 lambda: w.s3.copy_object(Bucket=name, Key="l", CopySource=f"{name}/k", ObjectLockLegalHoldStatus="ON"),
                 lambda: w.s3.create_multipart_upload(Bucket=name, Key="k", ObjectLockLegalHoldStatus="ON"),
                 lambda: w.s3.put_object_retention(Bucket=name, Key="k", Retention=until),
                 lambda: w.s3.get_object_retention(Bucket=name, Key="k"),
                 lambda: w.s3.put_object_legal_hold(Bucket=name, Key="k", LegalHold={"Status": "ON"}),
                 lambda: w.s3.get_object_legal_hold(Bucket=name, Key="k")]:
        refused = expect_error("InvalidRequest", call)
        assert message(refused) == "Bucket is missing Object Lock Configuration", refused


@check
def copies_uploads_and_forms_bring_their_own_lock(w):
    name, until = locked(w), soon(4)
    lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": until, "ObjectLockLegalHoldStatus": "ON"}
    w.put("k", b"x", **lock)
    w.s3.copy_object(Bucket=name, Key="plain", CopySource=f"{name}/k")
    assert "ObjectLockMode" not in w.s3.head_object(Bucket=name, Key="plain"), "a lock is not copied"
    w.s3.copy_object(Bucket=name, Key="copy", CopySource=f"{name}/k", **lock)
    upload = w.s3.create_multipart_upload(Bucket=name, Key="parts", **lock)["UploadId"]
    parts = [{"PartNumber": number, "ETag": w.s3.upload_part(
        Bucket=name, Key="parts", UploadId=upload, PartNumber=number, Body=b"x" * PART)["ETag"]} for number in (1, 2)]
    w.s3.complete_multipart_upload(Bucket=name, Key="parts", UploadId=upload, MultipartUpload={"Parts": parts})
    fields = {"x-amz-object-lock-mode": "GOVERNANCE", "x-amz-object-lock-legal-hold": "ON",
              "x-amz-object-lock-retain-until-date": until.strftime("%Y-%m-%dT%H:%M:%SZ")}
    form = w.s3.generate_presigned_post(name, "form", Fields=fields, Conditions=[{key: value} for key, value in fields.items()])
    expect_status(w.request("POST", f"/{name}", *multipart(form["fields"], b"x")), 204)
    for key in ["k", "copy", "parts", "form"]:
        head = w.s3.head_object(Bucket=name, Key=key)
        assert {field: head.get(field) for field in lock} == lock, (key, head)


# --- tags ----------------------------------------------------------------------------------------------------------


@check
def tags_of_an_object_come_back_for_each_version(w):
    name = bucket(w)
    w.put("k", b"x", Tagging="a=1&b%20c=%C3%A4%2B")
    this = {"Bucket": name, "Key": "k"}
    found = w.s3.get_object_tagging(**this)
    assert of(found) == {"a": "1", "b c": "ä+"} and "VersionId" not in found, found
    assert w.s3.get_object(**this)["TagCount"] == 2
    assert w.s3.head_object(**this)["ResponseMetadata"]["HTTPHeaders"]["x-amz-tagging-count"] == "2"
    w.s3.put_object_tagging(**this, Tagging=tags(c="3", empty=""))
    assert of(w.s3.get_object_tagging(**this)) == {"c": "3", "empty": ""}
    w.s3.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
    version = w.put("k", b"y", Tagging="d=4")["VersionId"]
    assert of(w.s3.get_object_tagging(**this, VersionId="null")) == {"c": "3", "empty": ""}
    changed = w.s3.put_object_tagging(**this, VersionId="null", Tagging=tags(old="1"))
    assert changed["VersionId"] == "null", changed
    assert of(w.s3.get_object_tagging(**this, VersionId="null")) == {"old": "1"}
    found = w.s3.get_object_tagging(**this)
    assert of(found) == {"d": "4"} and found["VersionId"] == version, found
    assert w.s3.delete_object_tagging(**this)["VersionId"] == version
    assert of(w.s3.get_object_tagging(**this, VersionId=version)) == {}
    assert "TagCount" not in w.s3.get_object(**this)
    marker = w.s3.delete_object(**this)["VersionId"]
    expect_error("NoSuchKey", lambda: w.s3.get_object_tagging(**this))
    expect_error("NoSuchKey", lambda: w.s3.put_object_tagging(**this, Tagging=tags(a="1")))
    expect_error("MethodNotAllowed", lambda: w.s3.put_object_tagging(**this, VersionId=marker, Tagging=tags(a="1")))


@check
def copies_uploads_and_forms_bring_tags(w):
    name = bucket(w)
    w.put("k", b"x", Tagging="a=1")
    copy = lambda key, **more: w.s3.copy_object(Bucket=name, Key=key, CopySource=f"{name}/k", **more)
    copy("copy")
    copy("same", Tagging="b=2", TaggingDirective="COPY")
    copy("other", Tagging="b=2", TaggingDirective="REPLACE")
    copy("none", TaggingDirective="REPLACE")
    upload = w.s3.create_multipart_upload(Bucket=name, Key="parts", Tagging="b=2")["UploadId"]
    part = w.s3.upload_part(Bucket=name, Key="parts", UploadId=upload, PartNumber=1, Body=b"x")
    w.s3.complete_multipart_upload(Bucket=name, Key="parts", UploadId=upload,
                                   MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]})
    document = "<Tagging><TagSet><Tag><Key>b</Key><Value>2</Value></Tag></TagSet></Tagging>"
    send = lambda text: w.request("POST", f"/{name}", *multipart(w.s3.generate_presigned_post(
        name, "form", Fields={"tagging": text}, Conditions=[{"tagging": text}])["fields"], b"x"))
    expect_status(send(document), 204)
    expect_status(send("<Tagging>"), 400, "MalformedXML")
    for key, expected in [("copy", {"a": "1"}), ("same", {"a": "1"}), ("other", {"b": "2"}), ("none", {}), ("parts", {"b": "2"}),
                          ("form", {"b": "2"})]:
        assert of(w.s3.get_object_tagging(Bucket=name, Key=key)) == expected, key


@check
def tags_keep_the_limits_of_s3(w):
    name = bucket(w)
    w.put("k", b"x")
    many = lambda count: {f"k{number}": "v" for number in range(count)}
    put = lambda pairs: w.s3.put_object_tagging(Bucket=name, Key="k", Tagging=tags(**pairs))
    put(many(10))
    put({"x" * 128: "y" * 256, "ä +-=._:/@1": "日本"})
    refused = expect_error("InvalidTag", lambda: put(many(11)))
    assert message(refused) == "Object tags cannot be greater than 10", refused
    for bad in [{"x" * 129: "v"}, {"k": "v" * 257}, {"aws:k": "v"}, {"k": "<"}]:
        assert status(expect_error("InvalidTag", lambda: put(bad))) == 400
    twice = {"TagSet": tags(a="1")["TagSet"] * 2}
    expect_error("InvalidTag", lambda: w.s3.put_object_tagging(Bucket=name, Key="k", Tagging=twice))
    expect_error("InvalidArgument", lambda: w.put("k", b"x", Tagging="a=1&a=2"))
    expect_error("InvalidTag", lambda: w.put("k", b"x", Tagging="&".join(f"{key}=v" for key in many(11))))
    put_bucket = lambda pairs: w.s3.put_bucket_tagging(Bucket=name, Tagging=tags(**pairs))
    put_bucket(many(50))
    refused = expect_error("InvalidTag", lambda: put_bucket(many(51)))
    assert message(refused) == "Bucket tag count cannot be greater than 50", refused


@check
def tags_of_a_bucket_come_back(w):
    configuration = {**constraint(w).get("CreateBucketConfiguration", {}), "Tags": tags(team="a / b")["TagSet"]}
    name = f"settings-{os.urandom(5).hex()}"
    w.s3.create_bucket(Bucket=name, CreateBucketConfiguration=configuration)
    assert of(w.s3.get_bucket_tagging(Bucket=name)) == {"team": "a / b"}
    w.s3.put_bucket_tagging(Bucket=name, Tagging=tags(other="1", more="2"))
    assert of(w.s3.get_bucket_tagging(Bucket=name)) == {"other": "1", "more": "2"}
    w.s3.delete_bucket_tagging(Bucket=name)
    assert status(expect_error("NoSuchTagSet", lambda: w.s3.get_bucket_tagging(Bucket=name))) == 404
    w.s3.delete_bucket_tagging(Bucket=name)
    w.s3.delete_bucket(Bucket=name)


# --- settings of buckets -------------------------------------------------------------------------------------------


@check
def terraform_finds_a_bucket_as_it_expects(w):
    """What its provider for AWS, and that of OpenTofu, read of a bucket whenever they look at one."""
    name = bucket(w)
    w.s3.head_bucket(Bucket=name)
    ask = lambda call, **more: {key: value for key, value in getattr(w.s3, call)(Bucket=name, **more).items() if key != "ResponseMetadata"}
    for call, expected in [
        ("get_bucket_versioning", {}),
        ("get_bucket_accelerate_configuration", {}),
        ("get_bucket_request_payment", {"Payer": "BucketOwner"}),
        ("get_bucket_logging", {}),
        ("get_bucket_policy_status", {"PolicyStatus": {"IsPublic": False}}),
        ("get_bucket_ownership_controls", {"OwnershipControls": {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}}),
    ]:
        assert ask(call) == expected, (call, ask(call))
    blocked = ask("get_public_access_block")["PublicAccessBlockConfiguration"]
    assert len(blocked) == 4 and all(blocked.values()), blocked
    for call, code in [
        ("get_bucket_policy", "NoSuchBucketPolicy"),
        ("get_bucket_cors", "NoSuchCORSConfiguration"),
        ("get_bucket_website", "NoSuchWebsiteConfiguration"),
        ("get_bucket_lifecycle_configuration", "NoSuchLifecycleConfiguration"),
        ("get_bucket_replication", "ReplicationConfigurationNotFoundError"),
        ("get_bucket_encryption", "ServerSideEncryptionConfigurationNotFoundError"),
        ("get_object_lock_configuration", "ObjectLockConfigurationNotFoundError"),
        ("get_bucket_tagging", "NoSuchTagSet"),
    ]:
        assert status(expect_error(code, lambda: ask(call))) == 404, call
    for kind in ["analytics", "intelligent_tiering", "inventory", "metrics"]:
        listed = ask(f"list_bucket_{kind}_configurations")
        assert not any(listed.values()), listed
        expect_error("NoSuchConfiguration", lambda: ask(f"get_bucket_{kind}_configuration", Id="a"))
    w.s3.delete_bucket(Bucket=name)


@check
def settings_that_need_no_action_come_back(w):
    name = bucket(w)
    w.s3.put_bucket_accelerate_configuration(Bucket=name, AccelerateConfiguration={"Status": "Suspended"})
    assert w.s3.get_bucket_accelerate_configuration(Bucket=name)["Status"] == "Suspended"
    w.s3.put_bucket_request_payment(Bucket=name, RequestPaymentConfiguration={"Payer": "Requester"})
    assert w.s3.get_bucket_request_payment(Bucket=name)["Payer"] == "Requester"
    some = {"BlockPublicAcls": True, "IgnorePublicAcls": False, "BlockPublicPolicy": False, "RestrictPublicBuckets": True}
    w.s3.put_public_access_block(Bucket=name, PublicAccessBlockConfiguration=some)
    assert w.s3.get_public_access_block(Bucket=name)["PublicAccessBlockConfiguration"] == some
    w.s3.delete_public_access_block(Bucket=name)
    expect_error("NoSuchPublicAccessBlockConfiguration", lambda: w.s3.get_public_access_block(Bucket=name))
    own = {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}
    w.s3.delete_bucket_ownership_controls(Bucket=name)
    expect_error("OwnershipControlsNotFoundError", lambda: w.s3.get_bucket_ownership_controls(Bucket=name))
    w.s3.put_bucket_ownership_controls(Bucket=name, OwnershipControls=own)
    assert w.s3.get_bucket_ownership_controls(Bucket=name)["OwnershipControls"] == own
    w.s3.put_bucket_logging(Bucket=name, BucketLoggingStatus={})
    for call in ["delete_bucket_website", "delete_bucket_replication", "delete_bucket_encryption"]:
        getattr(w.s3, call)(Bucket=name)
    # They go with their bucket.
    w.s3.delete_bucket(Bucket=name)
    w.s3.create_bucket(Bucket=name, **constraint(w))
    assert w.s3.get_bucket_request_payment(Bucket=name)["Payer"] == "BucketOwner"


@check
def settings_that_would_need_one_are_refused_with_a_reason(w):
    name = bucket(w)
    rule = {"ID": "a", "Status": "Enabled", "Prefix": "", "Destination": {"Bucket": "arn:aws:s3:::copy", "Account": "111111111111"}}
    for word, call, options in [
        ("owner of replicas", w.s3.put_bucket_replication, {"ReplicationConfiguration": {"Role": "r", "Rules": [rule]}}),
        ("website hosting", w.s3.put_bucket_website, {"WebsiteConfiguration": {"IndexDocument": {"Suffix": "i"}}}),
        ("acceleration", w.s3.put_bucket_accelerate_configuration, {"AccelerateConfiguration": {"Status": "Enabled"}}),
        ("metrics", w.s3.put_bucket_metrics_configuration, {"Id": "a", "MetricsConfiguration": {"Id": "a"}}),
    ]:
        refused = expect_error("NotImplemented", lambda: call(Bucket=name, **options))
        assert status(refused) == 501 and word in message(refused), refused
    w.s3.delete_bucket(Bucket=name)


# --- the AWS CLI ---------------------------------------------------------------------------------------------------


@check
def the_aws_cli_locks_and_tags_by_its_manual(w):
    os.environ.update(AWS_ACCESS_KEY_ID=w.arguments.access_key, AWS_SECRET_ACCESS_KEY=w.arguments.secret_key, AWS_MAX_ATTEMPTS="1")

    def s3api(*arguments):
        """Within this process: each start of it takes seconds."""
        told = io.StringIO()
        with contextlib.redirect_stdout(told):
            status = create_clidriver().main(["--endpoint-url", w.arguments.endpoint, "--region", w.region, "s3api", *arguments])
        assert status == 0, (arguments, status)
        return json.loads(told.getvalue() or "{}")

    name = f"settings-{os.urandom(5).hex()}"
    this = ["--bucket", name, "--key", "k"]
    s3api("create-bucket", "--bucket", name, "--object-lock-enabled-for-bucket")
    default = "ObjectLockEnabled=Enabled,Rule={DefaultRetention={Mode=GOVERNANCE,Days=1}}"
    s3api("put-object-lock-configuration", "--bucket", name, "--object-lock-configuration", default)
    version = s3api("put-object", *this, "--body", __file__, "--tagging", "a=1")["VersionId"]
    s3api("put-object-tagging", *this, "--tagging", "TagSet=[{Key=b,Value=2}]")
    assert s3api("get-object-tagging", *this)["TagSet"] == [{"Key": "b", "Value": "2"}]
    s3api("put-object-retention", *this, "--retention", "Mode=GOVERNANCE,RetainUntilDate=2099-01-01T00:00:00")
    assert s3api("get-object-retention", *this)["Retention"]["RetainUntilDate"].startswith("2099-01-01T00:00:00")
    s3api("put-object-legal-hold", *this, "--legal-hold", "Status=ON")
    s3api("put-object-legal-hold", *this, "--legal-hold", "Status=OFF")
    s3api("delete-object", *this, "--version-id", version, "--bypass-governance-retention")
    s3api("delete-bucket", "--bucket", name)


if __name__ == "__main__":
    sys.exit(run_checks(CHECKS, __doc__))

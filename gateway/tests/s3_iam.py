#!/usr/bin/env python3
"""Exercises users, groups, roles and policies with boto3's IAM client and the AWS CLI, as operators and Terraform use them.

usage: s3_iam.py ENDPOINT ACCESS_KEY SECRET_KEY [--region R] [--only SUBSTRING]

Exit status 0 when every check passed. The keys are those of root. What it makes has names that begin with `t-`, and is removed again.
"""

import contextlib
import io
import json
import os
import sys
import time

import boto3
from awscli.clidriver import create_clidriver
from botocore.config import Config
from s3_clients import constraint, expect_error, run_checks

CHECKS = []
ACCOUNT = "000000000000"
READ_ONLY = "arn:aws:iam::aws:policy/AmazonS3ReadOnlyAccess"


def check(function):
    CHECKS.append(function)
    return function


def name(kind="user"):
    return f"t-{kind}-{os.urandom(4).hex()}"


def policy(*actions, resource="*", effect="Allow", **more):
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": effect, "Action": actions, "Resource": resource, **more}]})


def trust(principal):
    statement = {"Effect": "Allow", "Principal": principal, "Action": "sts:AssumeRole"}
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})


def iam(w, key=None):
    """The client of IAM, of root or of who has this access key."""
    key = key or {"AccessKeyId": w.arguments.access_key, "SecretAccessKey": w.arguments.secret_key}
    return boto3.client(
        "iam",
        endpoint_url=w.arguments.endpoint,
        region_name=w.region,
        aws_access_key_id=key["AccessKeyId"],
        aws_secret_access_key=key["SecretAccessKey"],
        config=Config(retries={"max_attempts": 1}),
    )


def message(response):
    return response["Error"]["Message"]


@contextlib.contextmanager
def user(w, **options):
    """A user with an access key, who is removed again."""
    root, made = iam(w), name()
    root.create_user(UserName=made, **options)
    try:
        yield made, root.create_access_key(UserName=made)["AccessKey"]
    finally:
        remove(root, made)


def remove(root, made):
    """As programs do it that remove whatever a user has."""
    for key in root.list_access_keys(UserName=made)["AccessKeyMetadata"]:
        root.delete_access_key(UserName=made, AccessKeyId=key["AccessKeyId"])
    for one in root.list_user_policies(UserName=made)["PolicyNames"]:
        root.delete_user_policy(UserName=made, PolicyName=one)
    for one in root.list_attached_user_policies(UserName=made)["AttachedPolicies"]:
        root.detach_user_policy(UserName=made, PolicyArn=one["PolicyArn"])
    for group in root.list_groups_for_user(UserName=made)["Groups"]:
        root.remove_user_from_group(UserName=made, GroupName=group["GroupName"])
    root.delete_user(UserName=made)


@contextlib.contextmanager
def bucket(w):
    """A bucket of root with an object in it."""
    made = f"iam-{os.urandom(5).hex()}"
    w.s3.create_bucket(Bucket=made, **constraint(w))
    w.s3.put_object(Bucket=made, Key="k", Body=b"hello")
    try:
        yield made
    finally:
        for known in w.s3.list_objects_v2(Bucket=made).get("Contents", []):
            w.s3.delete_object(Bucket=made, Key=known["Key"])
        w.s3.delete_bucket(Bucket=made)


def s3(w, key):
    return w.client(key["AccessKeyId"], key["SecretAccessKey"])


# --- users and their keys ------------------------------------------------------------------------------------------


@check
def a_user_is_made_and_found(w):
    root, made = iam(w), name()
    created = root.create_user(UserName=made, Path="/lab/", Tags=[{"Key": "team", "Value": "a=b"}])["User"]
    assert created["Arn"] == f"arn:aws:iam::{ACCOUNT}:user/lab/{made}" and created["UserId"].startswith("AIDA"), created
    found = root.get_user(UserName=made.upper())["User"]
    assert found["UserName"] == made and found["Tags"] == [{"Key": "team", "Value": "a=b"}], found
    assert made in [user["UserName"] for user in root.list_users(PathPrefix="/lab/")["Users"]]
    assert made not in [user["UserName"] for user in root.list_users(PathPrefix="/other/")["Users"]]
    expect_error("EntityAlreadyExists", lambda: root.create_user(UserName=made.upper()))
    expect_error("InvalidInput", lambda: root.tag_user(UserName=made, Tags=[{"Key": "Team", "Value": "a"}, {"Key": "team", "Value": "b"}]))
    root.tag_user(UserName=made, Tags=[{"Key": "b", "Value": ""}])
    root.untag_user(UserName=made, TagKeys=["team"])
    assert root.list_user_tags(UserName=made)["Tags"] == [{"Key": "b", "Value": ""}]
    other = name()
    root.update_user(UserName=made, NewUserName=other, NewPath="/")
    assert root.get_user(UserName=other)["User"]["Arn"] == f"arn:aws:iam::{ACCOUNT}:user/{other}"
    expect_error("NoSuchEntity", lambda: root.get_user(UserName=made))
    root.delete_user(UserName=other)
    expect_error("NoSuchEntity", lambda: root.delete_user(UserName=other))


@check
def a_user_may_nothing_until_a_policy_says_so(w):
    with bucket(w) as data, user(w) as (made, key):
        own = s3(w, key)
        expect_error("AccessDenied", lambda: own.get_object(Bucket=data, Key="k"))
        expect_error("AccessDenied", lambda: iam(w, key).list_users())
        expect_error("AccessDenied", lambda: iam(w, key).get_user())
        root = iam(w)
        root.attach_user_policy(UserName=made, PolicyArn=READ_ONLY)
        assert own.get_object(Bucket=data, Key="k")["Body"].read() == b"hello"
        expect_error("AccessDenied", lambda: own.put_object(Bucket=data, Key="new", Body=b""))
        root.detach_user_policy(UserName=made, PolicyArn=READ_ONLY)
        expect_error("AccessDenied", lambda: own.get_object(Bucket=data, Key="k"))


@check
def a_user_manages_its_own_keys_where_a_policy_lets_it(w):
    with user(w) as (made, key):
        own = f"arn:aws:iam::{ACCOUNT}:user/${{aws:username}}"
        iam(w).put_user_policy(UserName=made, PolicyName="self", PolicyDocument=policy("iam:*AccessKey*", "iam:GetUser", resource=own))
        me = iam(w, key)
        assert me.get_user()["User"]["UserName"] == made
        second = me.create_access_key()["AccessKey"]
        assert second["UserName"] == made
        expect_error("LimitExceeded", me.create_access_key)
        again = iam(w, second)
        again.delete_access_key(AccessKeyId=key["AccessKeyId"])
        expect_error("InvalidClientTokenId", me.get_user)
        assert [known["AccessKeyId"] for known in again.list_access_keys()["AccessKeyMetadata"]] == [second["AccessKeyId"]]
        with user(w) as (other, _):
            expect_error("AccessDenied", lambda: again.create_access_key(UserName=other))


@check
def a_key_that_is_inactive_or_removed_does_not_work(w):
    with user(w) as (made, key):
        root, own = iam(w), s3(w, key)
        root.attach_user_policy(UserName=made, PolicyArn=READ_ONLY)
        this = {"UserName": made, "AccessKeyId": key["AccessKeyId"]}
        own.list_buckets()
        root.update_access_key(Status="Inactive", **this)
        assert root.list_access_keys(UserName=made)["AccessKeyMetadata"][0]["Status"] == "Inactive"
        expect_error("InvalidAccessKeyId", own.list_buckets)
        root.update_access_key(Status="Active", **this)
        own.list_buckets()
        used = root.get_access_key_last_used(AccessKeyId=key["AccessKeyId"])
        assert used["UserName"] == made, used
        root.delete_access_key(**this)
        expect_error("InvalidAccessKeyId", own.list_buckets)
        expect_error("NoSuchEntity", lambda: root.delete_access_key(**this))


@check
def a_key_s_last_use_is_known(w):
    root = iam(w)

    def used(key):
        return root.get_access_key_last_used(AccessKeyId=key["AccessKeyId"])["AccessKeyLastUsed"]

    with user(w) as (made, key), user(w) as (_, other):
        assert used(key) == {"ServiceName": "N/A", "Region": "N/A"}, used(key)
        expect_error("AccessDenied", s3(w, key).list_buckets)
        expect_error("AccessDenied", iam(w, other).get_user)
        for who, service in [(key, "s3"), (other, "iam")]:
            end = time.time() + 20
            while used(who)["ServiceName"] == "N/A" and time.time() < end:
                time.sleep(0.05)
            known = used(who)
            assert (known["ServiceName"], known["Region"]) == (service, w.region), known
            assert abs(known["LastUsedDate"].timestamp() - time.time()) < 60, known
        expect_error("NoSuchEntity", lambda: used({"AccessKeyId": "AKIANOBODYHASTHISKEY"}))


@check
def a_user_goes_when_nothing_is_left_of_it(w):
    root = iam(w)
    with user(w) as (made, key):
        def conflict(word):
            refused = expect_error("DeleteConflict", lambda: root.delete_user(UserName=made))
            assert word in message(refused), refused

        conflict("access keys")
        root.delete_access_key(UserName=made, AccessKeyId=key["AccessKeyId"])
        root.put_user_policy(UserName=made, PolicyName="p", PolicyDocument=policy("s3:GetObject"))
        conflict("delete policies")
        root.delete_user_policy(UserName=made, PolicyName="p")
        root.attach_user_policy(UserName=made, PolicyArn=READ_ONLY)
        conflict("detach")
        # What Terraform asks for before it removes a user by force.
        assert root.list_mfa_devices(UserName=made)["MFADevices"] == []
        assert root.list_ssh_public_keys(UserName=made)["SSHPublicKeys"] == []
        assert root.list_signing_certificates(UserName=made)["Certificates"] == []
        assert root.list_service_specific_credentials(UserName=made)["ServiceSpecificCredentials"] == []
        expect_error("NoSuchEntity", lambda: root.get_login_profile(UserName=made))
        expect_error("NoSuchEntity", lambda: root.delete_login_profile(UserName=made))


@check
def lists_come_in_pages(w):
    root, made = iam(w), sorted(name() for _ in range(5))
    for one in made:
        root.create_user(UserName=one, Path="/pages/")
    pages = list(root.get_paginator("list_users").paginate(PathPrefix="/pages/", PaginationConfig={"PageSize": 2}))
    assert [len(page["Users"]) for page in pages] == [2, 2, 1], pages
    assert [page["IsTruncated"] for page in pages] == [True, True, False]
    assert [user["UserName"] for page in pages for user in page["Users"]] == made
    for one in made:
        root.delete_user(UserName=one)


@check
def root_is_the_account(w):
    root = iam(w)
    assert root.get_user()["User"]["Arn"] == f"arn:aws:iam::{ACCOUNT}:root"
    assert [key["AccessKeyId"] for key in root.list_access_keys()["AccessKeyMetadata"]] == [w.arguments.access_key]
    expect_error("LimitExceeded", root.create_access_key)
    expect_error("AccessDenied", lambda: root.delete_access_key(AccessKeyId="A" * 20))
    before = root.get_account_summary()["SummaryMap"]["Users"]
    with user(w):
        assert root.get_account_summary()["SummaryMap"]["Users"] == before + 1
    root.create_account_alias(AccountAlias="the-lab")
    assert root.list_account_aliases()["AccountAliases"] == ["the-lab"]
    root.delete_account_alias(AccountAlias="the-lab")
    assert root.list_account_aliases()["AccountAliases"] == []


# --- groups --------------------------------------------------------------------------------------------------------


@check
def a_group_s_policies_are_those_of_its_members(w):
    root, group = iam(w), name("group")
    assert root.create_group(GroupName=group)["Group"]["GroupId"].startswith("AGPA")
    with bucket(w) as data, user(w) as (made, key):
        root.put_group_policy(GroupName=group, PolicyName="read", PolicyDocument=policy("s3:GetObject", resource=f"arn:aws:s3:::{data}/*"))
        own = s3(w, key)
        expect_error("AccessDenied", lambda: own.get_object(Bucket=data, Key="k"))
        root.add_user_to_group(GroupName=group, UserName=made)
        assert own.get_object(Bucket=data, Key="k")["Body"].read() == b"hello"
        assert [user["UserName"] for user in root.get_group(GroupName=group)["Users"]] == [made]
        assert [group["GroupName"] for group in root.list_groups_for_user(UserName=made)["Groups"]] == [group]
        refused = expect_error("DeleteConflict", lambda: root.delete_group(GroupName=group))
        assert "remove users" in message(refused)
        renamed = name("group")
        root.update_group(GroupName=group, NewGroupName=renamed)
        own.get_object(Bucket=data, Key="k")
        root.remove_user_from_group(GroupName=renamed, UserName=made)
        expect_error("AccessDenied", lambda: own.get_object(Bucket=data, Key="k"))
        expect_error("NoSuchEntity", lambda: root.remove_user_from_group(GroupName=renamed, UserName=made))
        root.delete_group_policy(GroupName=renamed, PolicyName="read")
        root.delete_group(GroupName=renamed)


# --- policies ------------------------------------------------------------------------------------------------------


@check
def a_managed_policy_has_versions(w):
    root, made = iam(w), name("policy")
    with bucket(w) as data, user(w) as (who, key):
        first = policy("s3:GetObject", resource=f"arn:aws:s3:::{data}/*")
        created = root.create_policy(PolicyName=made, PolicyDocument=first, Description="ä & b")["Policy"]
        arn = created["Arn"]
        assert arn == f"arn:aws:iam::{ACCOUNT}:policy/{made}" and created["DefaultVersionId"] == "v1", created
        expect_error("EntityAlreadyExists", lambda: root.create_policy(PolicyName=made, PolicyDocument=first))
        root.attach_user_policy(UserName=who, PolicyArn=arn)
        own = s3(w, key)
        own.get_object(Bucket=data, Key="k")
        root.create_policy_version(PolicyArn=arn, PolicyDocument=policy("s3:PutObject"), SetAsDefault=True)
        expect_error("AccessDenied", lambda: own.get_object(Bucket=data, Key="k"))
        assert root.get_policy_version(PolicyArn=arn, VersionId="v1")["PolicyVersion"]["Document"] == json.loads(first)
        root.set_default_policy_version(PolicyArn=arn, VersionId="v1")
        own.get_object(Bucket=data, Key="k")
        assert [version["VersionId"] for version in root.list_policy_versions(PolicyArn=arn)["Versions"]] == ["v2", "v1"]
        found = root.get_policy(PolicyArn=arn)["Policy"]
        assert (found["AttachmentCount"], found["Description"]) == (1, "ä & b"), found
        assert root.list_entities_for_policy(PolicyArn=arn)["PolicyUsers"][0]["UserName"] == who
        expect_error("DeleteConflict", lambda: root.delete_policy(PolicyArn=arn))
        root.detach_user_policy(UserName=who, PolicyArn=arn)
        expect_error("DeleteConflict", lambda: root.delete_policy(PolicyArn=arn))
        expect_error("DeleteConflict", lambda: root.delete_policy_version(PolicyArn=arn, VersionId="v1"))
        root.delete_policy_version(PolicyArn=arn, VersionId="v2")
        root.delete_policy(PolicyArn=arn)
        expect_error("NoSuchEntity", lambda: root.get_policy(PolicyArn=arn))


@check
def amazon_s_policies_are_there_and_stay(w):
    root = iam(w)
    found = root.get_policy(PolicyArn=READ_ONLY)["Policy"]
    text = root.get_policy_version(PolicyArn=READ_ONLY, VersionId=found["DefaultVersionId"])["PolicyVersion"]["Document"]
    assert text["Statement"], text
    assert READ_ONLY in [policy["Arn"] for policy in root.list_policies(Scope="AWS")["Policies"]]
    assert READ_ONLY not in [policy["Arn"] for policy in root.list_policies(Scope="Local")["Policies"]]
    expect_error("AccessDenied", lambda: root.delete_policy(PolicyArn=READ_ONLY))
    expect_error("NoSuchEntity", lambda: root.get_policy(PolicyArn="arn:aws:iam::aws:policy/NoSuchPolicy"))


@check
def a_malformed_policy_is_refused_and_says_why(w):
    root = iam(w)
    with user(w) as (made, _):
        for text, word in [
            ("{", ""),
            (policy("s3:GetObject", effect="Maybe"), "Effect"),
            (json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "s3:*"}]}), "Resource"),
            (policy("s3:GetObject", Condition={"StringLooksLike": {"aws:username": "a"}}), "StringLooksLike"),
        ]:
            refused = expect_error(
                "MalformedPolicyDocument", lambda: root.put_user_policy(UserName=made, PolicyName="p", PolicyDocument=text)
            )
            assert word.lower() in message(refused).lower(), (text, refused)
        assert root.list_user_policies(UserName=made)["PolicyNames"] == []
        long = policy(*[f"s3:{'x' * 60}{number}" for number in range(50)])
        expect_error("LimitExceeded", lambda: root.put_user_policy(UserName=made, PolicyName="p", PolicyDocument=long))


@check
def a_boundary_limits_what_policies_allow(w):
    root = iam(w)
    with bucket(w) as data, user(w, PermissionsBoundary=READ_ONLY) as (made, key):
        root.put_user_policy(UserName=made, PolicyName="all", PolicyDocument=policy("s3:*"))
        own = s3(w, key)
        own.get_object(Bucket=data, Key="k")
        expect_error("AccessDenied", lambda: own.put_object(Bucket=data, Key="new", Body=b""))
        assert root.get_user(UserName=made)["User"]["PermissionsBoundary"]["PermissionsBoundaryArn"] == READ_ONLY
        for usage, is_listed in (({}, True), ({"PolicyUsageFilter": "PermissionsBoundary"}, True), ({"PolicyUsageFilter": "PermissionsPolicy"}, False)):
            listed = root.list_entities_for_policy(PolicyArn=READ_ONLY, **usage)["PolicyUsers"]
            assert any(entry["UserName"] == made for entry in listed) == is_listed, (usage, listed)
        root.delete_user_permissions_boundary(UserName=made)
        own.put_object(Bucket=data, Key="new", Body=b"")


def adding(client, call, **more):
    """The client, with these parameters in each such call: its own checks would leave them out."""
    client.meta.events.register(f"before-call.iam.{call}", lambda params, **_: params["body"].update(more))
    return client


@check
def who_may_give_rights_within_a_boundary_gives_no_others(w):
    within = {"Condition": {"StringEquals": {"iam:PermissionsBoundary": READ_ONLY}}}
    with user(w) as (made, key), user(w) as (free, _), user(w, PermissionsBoundary=READ_ONLY) as (bound, _):
        iam(w).put_user_policy(UserName=made, PolicyName="p", PolicyDocument=policy("iam:AttachUserPolicy", "iam:PutUserPolicy", **within))
        attach = lambda client, to: client.attach_user_policy(UserName=to, PolicyArn="arn:aws:iam::aws:policy/AdministratorAccess")
        attach(iam(w, key), bound)
        expect_error("AccessDenied", lambda: attach(iam(w, key), free))
        expect_error("AccessDenied", lambda: attach(adding(iam(w, key), "AttachUserPolicy", PermissionsBoundary=READ_ONLY), free))
        put = adding(iam(w, key), "PutUserPolicy", PermissionsBoundary=READ_ONLY)
        expect_error("AccessDenied", lambda: put.put_user_policy(UserName=free, PolicyName="p", PolicyDocument=policy("*")))


@check
def a_right_is_to_what_is_made_and_to_both_names(w):
    arn = f"arn:aws:iam::{ACCOUNT}"
    with user(w) as (made, key), user(w) as (other, _):
        root, allowed = iam(w), name("policy")
        text = policy("iam:CreatePolicy", "iam:UpdateUser", resource=[f"{arn}:policy/{allowed}", f"{arn}:user/{other}"])
        root.put_user_policy(UserName=made, PolicyName="p", PolicyDocument=text)
        create = adding(iam(w, key), "CreatePolicy", PolicyArn=f"{arn}:policy/{allowed}")
        expect_error("AccessDenied", lambda: create.create_policy(PolicyName=name("policy"), PolicyDocument=policy("*")))
        expect_error("AccessDenied", lambda: iam(w, key).update_user(UserName=other, NewUserName=name()))
        expect_error("AccessDenied", lambda: iam(w, key).update_user(UserName=other, NewPath="/admins/"))
        iam(w, key).update_user(UserName=other, NewPath="/")


@check
def a_policy_can_be_tried(w):
    root = iam(w)
    with user(w) as (made, _):
        arn = root.get_user(UserName=made)["User"]["Arn"]
        statements = [
            {"Effect": "Allow", "Action": "s3:Get*", "Resource": "*"},
            {"Effect": "Deny", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::secret/*"},
        ]
        text = json.dumps({"Version": "2012-10-17", "Statement": statements})
        root.put_user_policy(UserName=made, PolicyName="p", PolicyDocument=text)
        answer = root.simulate_principal_policy(
            PolicySourceArn=arn, ActionNames=["s3:GetObject", "s3:PutObject"], ResourceArns=["arn:aws:s3:::open/k", "arn:aws:s3:::secret/k"]
        )
        decisions = [result["EvalDecision"] for result in answer["EvaluationResults"]]
        assert decisions == ["allowed", "explicitDeny", "implicitDeny", "implicitDeny"], decisions
        matched = [result["MatchedStatements"] for result in answer["EvaluationResults"]]
        own = [{"SourcePolicyId": "p", "SourcePolicyType": "user"}]
        assert matched == [own, own, [], []], matched
        group_arn = root.create_group(GroupName=made)["Group"]["Arn"]
        expect_error("InvalidInput", lambda: root.simulate_principal_policy(PolicySourceArn=group_arn, ActionNames=["s3:GetObject"]))
        root.delete_group(GroupName=made)
        root.attach_user_policy(UserName=made, PolicyArn=READ_ONLY)
        answer = root.simulate_principal_policy(PolicySourceArn=arn, ActionNames=["s3:ListBucket"])
        matched = answer["EvaluationResults"][0]["MatchedStatements"]
        assert matched == [{"SourcePolicyId": "AmazonS3ReadOnlyAccess", "SourcePolicyType": "aws-managed"}], matched


@check
def everybody_is_told_with_all_policies(w):
    root, made, group = iam(w), name("policy"), name("group")
    text = policy("s3:GetObject")
    arn = root.create_policy(PolicyName=made, PolicyDocument=text)["Policy"]["Arn"]
    root.create_group(GroupName=group)
    root.attach_group_policy(GroupName=group, PolicyArn=arn)
    with user(w) as (who, _):
        root.put_user_policy(UserName=who, PolicyName="own", PolicyDocument=text)
        root.add_user_to_group(UserName=who, GroupName=group)
        lists = {"UserDetailList": [], "GroupDetailList": [], "RoleDetailList": [], "Policies": []}
        pages = 0
        for page in root.get_paginator("get_account_authorization_details").paginate(PaginationConfig={"PageSize": 3}):
            pages += 1
            assert sum(len(page[kind]) for kind in lists) <= 3, page
            for kind, known in lists.items():
                known += page[kind]
        assert pages > 2, pages
        (one,) = [known for known in lists["UserDetailList"] if known["UserName"] == who]
        assert one["GroupList"] == [group] and one["UserPolicyList"] == [{"PolicyName": "own", "PolicyDocument": json.loads(text)}], one
        (one,) = [known for known in lists["GroupDetailList"] if known["GroupName"] == group]
        assert one["AttachedManagedPolicies"] == [{"PolicyName": made, "PolicyArn": arn}], one
        (one,) = [known for known in lists["Policies"] if known["Arn"] == arn]
        assert one["AttachmentCount"] == 1 and one["PolicyVersionList"][0]["Document"] == json.loads(text), one
        assert READ_ONLY in [known["Arn"] for known in lists["Policies"]]
        local = root.get_account_authorization_details(Filter=["LocalManagedPolicy"], MaxItems=1000)
        assert arn in [known["Arn"] for known in local["Policies"]] and READ_ONLY not in [known["Arn"] for known in local["Policies"]]
        assert local["UserDetailList"] == [], local
        root.remove_user_from_group(UserName=who, GroupName=group)
    root.detach_group_policy(GroupName=group, PolicyArn=arn)
    root.delete_group(GroupName=group)
    root.delete_policy(PolicyArn=arn)


# --- roles and identity providers ----------------------------------------------------------------------------------


@check
def a_role_says_who_may_assume_it(w):
    root, made = iam(w), name("role")
    first = trust({"AWS": f"arn:aws:iam::{ACCOUNT}:root"})
    role = root.create_role(RoleName=made, AssumeRolePolicyDocument=first, MaxSessionDuration=7200, Description="jobs")["Role"]
    assert role["RoleId"].startswith("AROA") and role["AssumeRolePolicyDocument"] == json.loads(first), role
    with user(w) as (who, _):
        second = trust({"AWS": f"arn:aws:iam::{ACCOUNT}:user/{who}"})
        root.update_assume_role_policy(RoleName=made, PolicyDocument=second)
        assert root.get_role(RoleName=made)["Role"]["AssumeRolePolicyDocument"] == json.loads(second)
    expect_error("MalformedPolicyDocument", lambda: root.update_assume_role_policy(RoleName=made, PolicyDocument="[]"))
    root.put_role_policy(RoleName=made, PolicyName="p", PolicyDocument=policy("s3:GetObject"))
    assert root.get_role_policy(RoleName=made, PolicyName="p")["PolicyDocument"]["Statement"][0]["Action"] == ["s3:GetObject"]
    root.attach_role_policy(RoleName=made, PolicyArn=READ_ONLY)
    assert root.list_attached_role_policies(RoleName=made)["AttachedPolicies"][0]["PolicyName"] == "AmazonS3ReadOnlyAccess"
    expect_error("DeleteConflict", lambda: root.delete_role(RoleName=made))
    root.detach_role_policy(RoleName=made, PolicyArn=READ_ONLY)
    root.delete_role_policy(RoleName=made, PolicyName="p")
    assert root.list_instance_profiles_for_role(RoleName=made)["InstanceProfiles"] == []
    root.delete_role(RoleName=made)
    expect_error("NoSuchEntity", lambda: root.get_role(RoleName=made))


@check
def an_identity_provider_is_kept(w):
    root, url = iam(w), f"https://login.example.org/{os.urandom(4).hex()}"
    arn = root.create_open_id_connect_provider(Url=url, ClientIDList=["jobs"], ThumbprintList=["A" * 40])["OpenIDConnectProviderArn"]
    assert arn == f"arn:aws:iam::{ACCOUNT}:oidc-provider/{url.removeprefix('https://')}", arn
    root.add_client_id_to_open_id_connect_provider(OpenIDConnectProviderArn=arn, ClientID="more")
    found = root.get_open_id_connect_provider(OpenIDConnectProviderArn=arn)
    assert (found["ClientIDList"], found["ThumbprintList"]) == (["jobs", "more"], ["a" * 40]), found
    assert arn in [known["Arn"] for known in root.list_open_id_connect_providers()["OpenIDConnectProviderList"]]
    root.delete_open_id_connect_provider(OpenIDConnectProviderArn=arn)
    expect_error("NoSuchEntity", lambda: root.get_open_id_connect_provider(OpenIDConnectProviderArn=arn))


# --- calls that are not as they should be, and the AWS CLI ----------------------------------------------------------


@check
def what_is_not_there_and_who_is_unknown_are_told_apart(w):
    root = iam(w)
    expect_error("InvalidAction", lambda: root.list_saml_provider_tags(SAMLProviderArn=f"arn:aws:iam::{ACCOUNT}:saml-provider/x"))
    expect_error("ValidationError", lambda: root.create_user(UserName="a b"))
    wrong = {"AccessKeyId": w.arguments.access_key, "SecretAccessKey": "not the one"}
    expect_error("SignatureDoesNotMatch", lambda: iam(w, wrong).list_users())
    expect_error("InvalidClientTokenId", lambda: iam(w, {**wrong, "AccessKeyId": "nobody"}).list_users())
    form = {"content-type": "application/x-www-form-urlencoded"}
    for body, status, code in [
        ("Action=ListUsers&Version=2010-05-08", 403, "MissingAuthenticationToken"),
        ("Action=ListUsers&Version=1999-01-01", 400, "InvalidAction"),
        ("a=" + "x" * (1 << 20), 413, "RequestEntityTooLarge"),
    ]:
        response, content = w.request("POST", "/", form, body)
        assert response.status == status and f"<Code>{code}</Code>".encode() in content, (response.status, content)
        assert b"<RequestId>" in content


@check
def the_aws_cli_shares_a_bucket_by_its_manual(w):
    os.environ.update(AWS_ACCESS_KEY_ID=w.arguments.access_key, AWS_SECRET_ACCESS_KEY=w.arguments.secret_key, AWS_MAX_ATTEMPTS="1")

    def aws(*arguments):
        """Within this process: each start of it takes seconds."""
        told = io.StringIO()
        with contextlib.redirect_stdout(told):
            status = create_clidriver().main(["--endpoint-url", w.arguments.endpoint, "--region", w.region, "iam", *arguments])
        assert status == 0, (arguments, status)
        return json.loads(told.getvalue() or "{}")

    made, group = name(), name("group")
    aws("create-group", "--group-name", group)
    aws("attach-group-policy", "--group-name", group, "--policy-arn", READ_ONLY)
    aws("create-user", "--user-name", made)
    aws("add-user-to-group", "--user-name", made, "--group-name", group)
    key = aws("create-access-key", "--user-name", made)["AccessKey"]
    with bucket(w) as data:
        assert s3(w, key).get_object(Bucket=data, Key="k")["Body"].read() == b"hello"
    remove(iam(w), made)
    aws("detach-group-policy", "--group-name", group, "--policy-arn", READ_ONLY)
    aws("delete-group", "--group-name", group)


if __name__ == "__main__":
    sys.exit(run_checks(CHECKS, __doc__))

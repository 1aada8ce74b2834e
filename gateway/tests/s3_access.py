#!/usr/bin/env python3
"""Exercises who may do what over S3: policies of buckets and of users, public data, presigned URLs and forms.

usage: s3_access.py ENDPOINT ANOTHER_ENDPOINT ACCESS_KEY SECRET_KEY [--region R] [--only SUBSTRING]

The endpoints are two gateways of one cluster, and the access key is root's. There are the users ALICE and BOB, whose secret keys are
`alice-secret-key` and `bob-secret-key`. Exit status 0 when every check passed. Users and buckets stay behind: run it against a cluster that is
thrown away.
"""

import contextlib
import io
import json
import os
import sys

import boto3
from awscli.clidriver import create_clidriver
from botocore import UNSIGNED
from botocore.config import Config
from s3_clients import World, constraint, expect_error, expect_status, run_checks

ACCOUNT = "000000000000"
ALICE, BOB = ("ALICE", "alice-secret-key"), ("BOB", "bob-secret-key")
CHECKS = []


def check(function):
    CHECKS.append(function)
    return function


class People(World):
    """Clients of everybody, at either gateway."""

    def __init__(self, arguments):
        super().__init__(arguments)
        self.alice, self.bob = self.client(*ALICE), self.client(*BOB)
        self.nobody = self.unsigned(arguments.endpoint)

    def unsigned(self, endpoint):
        config = Config(signature_version=UNSIGNED, s3={"addressing_style": "path"}, retries={"max_attempts": 1})
        return boto3.client("s3", endpoint_url=endpoint, region_name=self.region, config=config)

    def elsewhere(self, key, secret):
        """At the other gateway."""
        return boto3.client("s3", endpoint_url=self.arguments.another, region_name=self.region, aws_access_key_id=key,
                            aws_secret_access_key=secret, config=Config(s3={"addressing_style": "path"},
                                                                       retries={"max_attempts": 1}))

    def member(self, *statements):
        """A new user of IAM with a policy of these statements: its name, and a client."""
        iam = boto3.client("iam", endpoint_url=self.arguments.endpoint, region_name=self.region,
                           aws_access_key_id=self.arguments.access_key, aws_secret_access_key=self.arguments.secret_key)
        name = f"user-{os.urandom(4).hex()}"
        iam.create_user(UserName=name)
        if statements:
            iam.put_user_policy(UserName=name, PolicyName="own", PolicyDocument=policy(*statements))
        key = iam.create_access_key(UserName=name)["AccessKey"]
        return name, self.client(key["AccessKeyId"], key["SecretAccessKey"])


def policy(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": list(statements)})


def may(who, actions, *resources, effect="Allow", **more):
    principal = who if who == "*" else {"AWS": [f"arn:aws:iam::{ACCOUNT}:user/{name}" for name in who.split()]}
    return {"Effect": effect, "Principal": principal, "Action": actions,
            "Resource": [f"arn:aws:s3:::{resource}" for resource in resources], **more}


def bucket(w, owner, *keys, public=False):
    name = f"access-{os.urandom(5).hex()}"
    owner.create_bucket(Bucket=name, **constraint(w))
    for key in keys:
        owner.put_object(Bucket=name, Key=key, Body=key.encode())
    if public:
        owner.delete_public_access_block(Bucket=name)
    return name


def denied(call):
    response = expect_error("AccessDenied", call)
    assert response["ResponseMetadata"]["HTTPStatusCode"] == 403, response


def read(client, name, key, **more):
    return client.get_object(Bucket=name, Key=key, **more)["Body"].read()


@check
def users_reach_their_own_buckets_and_root_all(w):
    name = bucket(w, w.alice, "k")
    assert read(w.alice, name, "k") == read(w.s3, name, "k") == b"k"
    denied(lambda: read(w.bob, name, "k"))
    denied(lambda: w.bob.list_objects_v2(Bucket=name))
    denied(lambda: read(w.nobody, name, "k"))
    denied(lambda: w.nobody.list_buckets())
    assert name in [found["Name"] for found in w.alice.list_buckets()["Buckets"]]
    assert name not in [found["Name"] for found in w.bob.list_buckets()["Buckets"]]


@check
def two_users_share_a_data_set_read_only(w):
    name = bucket(w, w.alice, "train/a", "train/b")
    member, carol = w.member()
    _, other = w.member()
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(
        may(f"BOB {member}", ["s3:GetObject", "s3:ListBucket"], name, f"{name}/*")))
    for reader in (w.bob, carol):
        assert [found["Key"] for found in reader.list_objects_v2(Bucket=name)["Contents"]] == ["train/a", "train/b"]
        assert read(reader, name, "train/a") == b"train/a"
        assert read(reader, name, "train/a", Range="bytes=0-4") == b"train"
        assert reader.head_object(Bucket=name, Key="train/b")["ContentLength"] == 7
        expect_error("NoSuchKey", lambda: read(reader, name, "none"))
        denied(lambda: reader.put_object(Bucket=name, Key="k", Body=b""))
        denied(lambda: reader.delete_object(Bucket=name, Key="train/a"))
        denied(lambda: reader.create_multipart_upload(Bucket=name, Key="k"))
        denied(lambda: reader.get_object_tagging(Bucket=name, Key="train/a"))
        denied(lambda: reader.get_bucket_policy(Bucket=name))
        denied(lambda: reader.delete_bucket(Bucket=name))
        answer = reader.delete_objects(Bucket=name, Delete={"Objects": [{"Key": "train/a"}, {"Key": "train/b"}]})
        assert [error["Code"] for error in answer["Errors"]] == ["AccessDenied"] * 2 and "Deleted" not in answer
    denied(lambda: read(other, name, "train/a"))
    assert read(w.alice, name, "train/a") == b"train/a"


@check
def a_right_that_is_taken_away_is_gone_with_the_answer_at_every_gateway(w):
    name = bucket(w, w.alice, "k")
    grant = policy(may("BOB", "s3:GetObject", f"{name}/*"))
    alice, bob = w.elsewhere(*ALICE), w.elsewhere(*BOB)
    for _ in range(10):
        w.alice.put_bucket_policy(Bucket=name, Policy=grant)
        assert read(bob, name, "k") == read(w.bob, name, "k") == b"k"
        alice.delete_bucket_policy(Bucket=name)
        denied(lambda: read(w.bob, name, "k"))
        denied(lambda: read(bob, name, "k"))


@check
def who_may_not_list_learns_nothing_of_missing_keys(w):
    name = bucket(w, w.alice, "k")
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(may("BOB", ["s3:Get*", "s3:Put*"], f"{name}/*")))
    assert read(w.bob, name, "k") == b"k"
    denied(lambda: read(w.bob, name, "none"))
    denied(lambda: w.bob.get_object_tagging(Bucket=name, Key="none"))
    denied(lambda: w.bob.put_object_tagging(Bucket=name, Key="none", Tagging={"TagSet": []}))
    denied(lambda: w.bob.copy_object(Bucket=name, Key="l", CopySource=f"{name}/none"))
    expect_error("403", lambda: w.bob.head_object(Bucket=name, Key="none"))
    expect_error("403", lambda: w.bob.head_bucket(Bucket=name))
    expect_error("404", lambda: w.alice.head_object(Bucket=name, Key="none"))
    expect_error("NoSuchKey", lambda: w.alice.get_object_tagging(Bucket=name, Key="none"))


@check
def what_is_denied_is_denied_to_the_owner_too_but_not_to_root(w):
    name = bucket(w, w.alice, "kept/k", "k")
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(
        may("*", ["s3:DeleteObject", "s3:DeleteBucketPolicy"], name, f"{name}/kept/*", effect="Deny")))
    denied(lambda: w.alice.delete_object(Bucket=name, Key="kept/k"))
    answer = w.alice.delete_objects(Bucket=name, Delete={"Objects": [{"Key": "kept/k"}, {"Key": "k"}]})
    assert [error["Key"] for error in answer["Errors"]] == ["kept/k"], answer
    assert [gone["Key"] for gone in answer["Deleted"]] == ["k"], answer
    denied(lambda: w.alice.delete_bucket_policy(Bucket=name))
    w.s3.delete_object(Bucket=name, Key="kept/k")
    w.s3.delete_bucket_policy(Bucket=name)
    expect_error("NoSuchBucketPolicy", lambda: w.alice.get_bucket_policy(Bucket=name))


@check
def conditions_are_held_against_the_request(w):
    name = bucket(w, w.alice, "home/bob/k", "home/carol/k")
    here, there = {"aws:SourceIp": ["127.0.0.0/8", "::1/128"]}, {"aws:SourceIp": "192.0.2.0/24"}
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(
        may("BOB", "s3:ListBucket", name, Condition={"StringLike": {"s3:prefix": "home/bob/*"}}),
        may("BOB", "s3:GetObject", f"{name}/home/bob/*", Condition={"IpAddress": here}),
        may("BOB", "s3:GetObject", f"{name}/home/carol/*", Condition={"IpAddress": there}),
        may("BOB", "s3:PutObject", f"{name}/*", Condition={"StringEquals": {"s3:RequestObjectTag/team": "gpu"}}),
        may("BOB", "s3:PutObjectTagging", f"{name}/*")))
    assert w.bob.list_objects_v2(Bucket=name, Prefix="home/bob/")["KeyCount"] == 1
    denied(lambda: w.bob.list_objects_v2(Bucket=name))
    denied(lambda: w.bob.list_objects_v2(Bucket=name, Prefix="home/"))
    assert read(w.bob, name, "home/bob/k") == b"home/bob/k"
    denied(lambda: read(w.bob, name, "home/carol/k"))
    w.bob.put_object(Bucket=name, Key="tagged", Body=b"", Tagging="team=gpu")
    denied(lambda: w.bob.put_object(Bucket=name, Key="tagged", Body=b"", Tagging="team=cpu"))
    denied(lambda: w.bob.put_object(Bucket=name, Key="tagged", Body=b""))
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(
        may("*", "s3:*", name, f"{name}/*", effect="Deny", Condition={"Bool": {"aws:SecureTransport": "false"}})))
    denied(lambda: read(w.alice, name, "home/bob/k"))
    w.s3.delete_bucket_policy(Bucket=name)


@check
def tags_that_an_object_has_decide_who_reads_it(w):
    name = bucket(w, w.alice)
    w.alice.put_object(Bucket=name, Key="open", Body=b"o", Tagging="class=open")
    w.alice.put_object(Bucket=name, Key="secret", Body=b"s", Tagging="class=secret")
    is_open = {"StringEquals": {"s3:ExistingObjectTag/class": "open"}}
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(
        may("BOB", ["s3:GetObject", "s3:PutObjectTagging"], f"{name}/*", Condition=is_open)))
    assert read(w.bob, name, "open") == b"o"
    denied(lambda: read(w.bob, name, "secret"))
    denied(lambda: read(w.bob, name, "none"))
    tags = {"TagSet": [{"Key": "class", "Value": "open"}]}
    denied(lambda: w.bob.put_object_tagging(Bucket=name, Key="secret", Tagging=tags))
    w.alice.put_object_tagging(Bucket=name, Key="secret", Tagging=tags)
    assert read(w.bob, name, "secret") == b"s"


@check
def the_source_of_a_copy_is_denied_however_it_is_spelled(w):
    name = bucket(w, w.alice, "secret/k", "open/k")
    for pattern in (f"{name}/secret/*", f"/{name}/secret/*"):
        is_secret = {"StringLike": {"s3:x-amz-copy-source": pattern}}
        w.alice.put_bucket_policy(Bucket=name, Policy=policy(may("*", "s3:PutObject", f"{name}/*", effect="Deny", Condition=is_secret)))
        for source in (f"{name}/secret/k", f"/{name}/secret/k", f"{name}/secret/k?versionId=null"):
            denied(lambda source=source: w.alice.copy_object(Bucket=name, Key="copy", CopySource=source))
        w.alice.copy_object(Bucket=name, Key="copy", CopySource=f"/{name}/open/k")


@check
def copies_ask_at_both_ends(w):
    source, target = bucket(w, w.alice, "k"), bucket(w, w.bob)
    w.alice.put_object(Bucket=source, Key="tagged", Body=b"t", Tagging="a=1")
    copy = lambda key, **more: w.bob.copy_object(Bucket=target, Key=key, CopySource=f"{source}/{key}", **more)
    denied(lambda: copy("k"))
    w.alice.put_bucket_policy(Bucket=source, Policy=policy(may("BOB", "s3:GetObject", f"{source}/*")))
    copy("k")
    denied(lambda: copy("tagged"))
    copy("tagged", TaggingDirective="REPLACE")
    denied(lambda: w.bob.copy_object(Bucket=source, Key="l", CopySource=f"{target}/k"))


@check
def tagged_objects_are_copied_where_policies_speak_of_tags(w):
    name = bucket(w, w.alice)
    w.alice.put_object(Bucket=name, Key="k", Body=b"k", Tagging="class=open")
    w.alice.put_object(Bucket=name, Key="secret", Body=b"s", Tagging="class=secret")
    secret = {"StringEquals": {"s3:ExistingObjectTag/class": "secret"}}
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(
        may("*", "s3:GetObjectTagging", f"{name}/*", effect="Deny", Condition=secret)))
    w.alice.copy_object(Bucket=name, Key="copy", CopySource=f"{name}/k")
    assert w.alice.get_object_tagging(Bucket=name, Key="copy")["TagSet"] == [{"Key": "class", "Value": "open"}]
    denied(lambda: w.alice.copy_object(Bucket=name, Key="copy", CopySource=f"{name}/secret"))


@check
def headers_ask_for_their_rights_however_they_are_written(w):
    name = bucket(w, w.alice, public=True)
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(may("*", "s3:PutObject", f"{name}/*")))
    put = lambda **headers: w.request("PUT", f"/{name}/k", {k.replace("_", "-"): v for k, v in headers.items()}, b"x")
    expect_status(put(x_amz_meta_a="ä".encode()), 200)
    assert read(w.alice, name, "k") == b"x"
    for value in ("a=1", "a=ä".encode()):
        expect_status(put(x_amz_tagging=value), 403, "AccessDenied")
    expect_status(put(x_amz_tagging="a&" * 8000), 403, "AccessDenied")
    assert w.alice.get_object_tagging(Bucket=name, Key="k")["TagSet"] == []


@check
def users_of_iam_do_what_their_policies_say_in_buckets_that_are_root_s(w):
    every = {"Effect": "Allow", "Action": "s3:*", "Resource": "*"}
    _, admin = w.member(every)
    _, reader = w.member({"Effect": "Allow", "Action": ["s3:Get*", "s3:List*"], "Resource": "*"})
    _, nobody = w.member()
    name = bucket(w, admin, "k")
    owner = admin.list_buckets()["Owner"]["ID"]
    assert owner == w.s3.list_buckets()["Owner"]["ID"], owner
    assert name in [found["Name"] for found in reader.list_buckets()["Buckets"]]
    assert read(reader, name, "k") == b"k"
    denied(lambda: reader.put_object(Bucket=name, Key="k", Body=b""))
    denied(lambda: reader.create_bucket(Bucket=f"{name}-2", **constraint(w)))
    for call in (nobody.list_buckets, lambda: read(nobody, name, "k"), lambda: read(w.alice, name, "k"),
                 lambda: nobody.create_bucket(Bucket=f"{name}-2", **constraint(w))):
        denied(call)
    admin.delete_object(Bucket=name, Key="k")
    admin.delete_bucket(Bucket=name)


@check
def policies_are_checked_when_they_are_set_and_come_back_as_they_were(w):
    name = bucket(w, w.alice)
    expect_error("NoSuchBucketPolicy", lambda: w.alice.get_bucket_policy(Bucket=name))
    good = may("BOB", "s3:GetObject", f"{name}/*")
    text = policy(good).replace(", ", " ,\n\t ")
    w.alice.put_bucket_policy(Bucket=name, Policy=text)
    assert w.alice.get_bucket_policy(Bucket=name)["Policy"] == text
    assert w.alice.get_bucket_policy_status(Bucket=name)["PolicyStatus"] == {"IsPublic": False}
    for bad in ("{", policy({**good, "Effect": "Maybe"}), policy({**good, "Resource": "arn:aws:s3:::other/*"}),
                policy(may("nobody-there", "s3:GetObject", f"{name}/*")),
                policy({**good, "Principal": {"AWS": "123456789012"}}), policy(good) + " " * 20_480):
        expect_error("MalformedPolicy", lambda: w.alice.put_bucket_policy(Bucket=name, Policy=bad))
    assert w.alice.get_bucket_policy(Bucket=name)["Policy"] == text
    w.alice.delete_bucket_policy(Bucket=name)
    w.alice.delete_bucket_policy(Bucket=name)


@check
def a_new_bucket_is_not_public_until_its_block_is_removed(w):
    name = bucket(w, w.alice, "k")
    everybody = policy(may("*", ["s3:GetObject", "s3:ListBucket"], name, f"{name}/*"))
    denied(lambda: w.alice.put_bucket_policy(Bucket=name, Policy=everybody))
    block = lambda **on: w.alice.put_public_access_block(Bucket=name, PublicAccessBlockConfiguration=on)
    block(RestrictPublicBuckets=True)
    w.alice.put_bucket_policy(Bucket=name, Policy=everybody)
    assert w.alice.get_bucket_policy_status(Bucket=name)["PolicyStatus"] == {"IsPublic": True}
    denied(lambda: read(w.nobody, name, "k"))
    block(BlockPublicPolicy=True)
    assert read(w.nobody, name, "k") == b"k"


@check
def everybody_reads_public_data_and_does_nothing_else(w):
    name = bucket(w, w.alice, "a b/ä.html", "k", public=True)
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(
        may("*", "s3:GetObject", f"{name}/*"), may("*", "s3:ListBucket", name)))
    assert read(w.nobody, name, "a b/ä.html") == "a b/ä.html".encode()
    assert w.nobody.head_object(Bucket=name, Key="k")["ContentLength"] == 1
    assert w.nobody.list_objects_v2(Bucket=name)["KeyCount"] == 2
    expect_error("NoSuchKey", lambda: read(w.nobody, name, "none"))
    # A browser and curl.
    response, content = expect_status(w.request("GET", f"/{name}/k", {"Range": "bytes=0-0", "If-None-Match": '"x"'}), 206)
    assert content == b"k" and response.getheader("etag")
    # What the library would refuse.
    for headers in ({"Range": "bytes=0-0,0-0"}, {"Range": "lines=1"},
                    {"If-Modified-Since": "Sunday, 06-Nov-94 08:49:37 GMT"}):
        assert expect_status(w.request("GET", f"/{name}/k", headers), 200)[1] == b"k", headers
    expect_status(w.request("GET", f"/{name}/k?response-content-type=text/html"), 400, "InvalidRequest")
    for method, path, body in [("PUT", "k", b"x"), ("DELETE", "k", None), ("POST", "?delete", b"<Delete><Object><Key>k</Key></Object></Delete>"),
                               ("GET", "?policy", None), ("GET", "k?tagging", None), ("GET", "?versions", None),
                               ("PUT", "?policy", b"{}"), ("POST", "k?uploads", None)]:
        expect_status(w.request(method, f"/{name}/{path}", body=body), 403, "AccessDenied")
    expect_status(w.request("GET", "/"), 403, "AccessDenied")
    told = io.StringIO()
    with contextlib.redirect_stdout(told):
        status = create_clidriver().main(["--no-sign-request", "--endpoint-url", w.arguments.endpoint, "--region", w.region,
                                          "s3", "ls", f"s3://{name}/"])
    assert status == 0 and told.getvalue().endswith(" k\n"), told.getvalue()


@check
def everybody_sends_objects_where_a_policy_lets_them(w):
    name = bucket(w, w.alice, public=True)
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(may("*", "s3:PutObject", f"{name}/inbox/*")))
    w.nobody.put_object(Bucket=name, Key="inbox/k", Body=b"sent")
    expect_status(w.request("PUT", f"/{name}/inbox/l", body=b"curl"), 200)
    assert (read(w.alice, name, "inbox/k"), read(w.alice, name, "inbox/l")) == (b"sent", b"curl")
    denied(lambda: w.nobody.put_object(Bucket=name, Key="k", Body=b""))
    denied(lambda: w.nobody.put_object(Bucket=name, Key="inbox/k", Body=b"", Tagging="a=1"))
    denied(lambda: read(w.nobody, name, "inbox/k"))


@check
def a_policy_can_ask_for_conditional_writes(w):
    name = bucket(w, w.alice)
    no_condition = {"Null": {"s3:if-none-match": "true"}, "Bool": {"s3:ObjectCreationOperation": "true"}}
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(
        may("*", "s3:PutObject", f"{name}/*", effect="Deny", Condition=no_condition)))
    denied(lambda: w.alice.put_object(Bucket=name, Key="k", Body=b""))
    w.alice.put_object(Bucket=name, Key="k", Body=b"", IfNoneMatch="*")
    expect_error("PreconditionFailed", lambda: w.alice.put_object(Bucket=name, Key="k", Body=b"", IfNoneMatch="*"))
    this = {"Bucket": name, "Key": "parts"}
    upload = {**this, "UploadId": w.alice.create_multipart_upload(**this)["UploadId"]}
    part = {"PartNumber": 1, "ETag": w.alice.upload_part(**upload, PartNumber=1, Body=b"p")["ETag"]}
    denied(lambda: w.alice.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]}))
    w.alice.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]}, IfNoneMatch="*")


@check
def presigned_urls_and_forms_may_do_what_their_signer_may(w):
    name = bucket(w, w.alice, "in/k", "k")
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(
        may("BOB", "s3:GetObject", f"{name}/in/*"),
        may("BOB", "s3:PutObject", f"{name}/in/*", Condition={"StringEquals": {"s3:x-amz-storage-class": "STANDARD_IA"}}),
        may("BOB", "s3:*", f"{name}/in/old", effect="Deny", Condition={"NumericGreaterThan": {"s3:signatureAge": "600000"}})))
    for key, status in (("in/k", 200), ("k", 403)):
        url = w.bob.generate_presigned_url("get_object", {"Bucket": name, "Key": key})
        expect_status(w.request("GET", url.split(w.url.netloc)[1]), status)

    def post(key, **fields):
        form = w.bob.generate_presigned_post(name, key, Fields=fields, Conditions=[{k: v} for k, v in fields.items()])
        parts = [f'--x\r\nContent-Disposition: form-data; name="{k}"\r\n\r\n{v}\r\n' for k, v in form["fields"].items()]
        body = "".join(parts) + '--x\r\nContent-Disposition: form-data; name="file"; filename="f"\r\n\r\nhello\r\n--x--\r\n'
        return w.request("POST", f"/{name}", {"Content-Type": "multipart/form-data; boundary=x"}, body.encode())

    class_ = {"x-amz-storage-class": "STANDARD_IA"}
    expect_status(post("in/form", **class_), 204)
    expect_status(post("in/form"), 403, "AccessDenied")
    expect_status(post("form", **class_), 403, "AccessDenied")
    assert read(w.bob, name, "in/form") == b"hello"


@check
def governance_is_bypassed_by_who_may(w):
    name = f"access-{os.urandom(5).hex()}"
    w.alice.create_bucket(Bucket=name, ObjectLockEnabledForBucket=True, **constraint(w))
    lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": "2099-01-01T00:00:00Z", "ContentMD5": "1B2M2Y8AsgTpgAmY7PhCfg=="}
    version = w.alice.put_object(Bucket=name, Key="k", Body=b"", **lock)["VersionId"]
    grants = may("BOB", ["s3:DeleteObjectVersion", "s3:PutObject"], f"{name}/*")
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(grants))
    denied(lambda: w.bob.put_object(Bucket=name, Key="k", Body=b"", **lock))
    free = w.bob.put_object(Bucket=name, Key="k", Body=b"")["VersionId"]
    delete = lambda version: w.bob.delete_object(Bucket=name, Key="k", VersionId=version, BypassGovernanceRetention=True)
    delete(free)
    denied(lambda: delete(version))
    w.alice.put_bucket_policy(Bucket=name, Policy=policy(grants, may("BOB", "s3:BypassGovernanceRetention", f"{name}/*")))
    delete(version)


if __name__ == "__main__":
    sys.exit(run_checks(CHECKS, __doc__, [("another", {})], People))

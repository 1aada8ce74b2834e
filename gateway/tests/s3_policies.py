#!/usr/bin/env python3
"""Checks that nobody gets access that was not granted, and that every Deny that is accepted takes effect.

usage: s3_policies.py ENDPOINT ACCESS_KEY SECRET_KEY [--region R] [--only SUBSTRING]

The keys are root's, and the users ALICE and BOB exist as for s3_access.py. Users and buckets stay behind: run it against a disposable cluster.
"""

import os
import sys

from s3_access import ACCOUNT, BOB, People, bucket, denied, may, policy, read
from s3_clients import constraint, expect_error, expect_status, run_checks
from s3_iam import iam, name, user
from s3_sts import AUDIENCE, Provider, assume, by_token, client, role, trusting

CHECKS = []
ARN = "arn:aws:s3:::"
KMS_KEY = "x-amz-server-side-encryption-aws-kms-key-id"


def check(function):
    CHECKS.append(function)
    return function


def allow(action, resource="*", **more):
    return {"Effect": "Allow", "Action": action, "Resource": resource, **more}


def deny(action, **condition):
    return {"Effect": "Deny", "Action": action, "Resource": "*", "Condition": condition}


def grant(w, who, *statements):
    iam(w).put_user_policy(UserName=who, PolicyName="own", PolicyDocument=policy(*statements))


def post(w, s3, target):
    form = s3.generate_presigned_post(target, "form")
    parts = [f'--x\r\nContent-Disposition: form-data; name="{k}"\r\n\r\n{v}\r\n' for k, v in form["fields"].items()]
    body = "".join(parts) + '--x\r\nContent-Disposition: form-data; name="file"; filename="f"\r\n\r\nx\r\n--x--\r\n'
    return w.request("POST", f"/{target}", {"Content-Type": "multipart/form-data; boundary=x"}, body.encode())


@check
def a_key_id_does_not_make_a_policy_private(w):
    b = bucket(w, w.s3, "k")
    text = policy(may("*", "s3:*", b, f"{b}/*", Condition={"StringEquals": {f"s3:{KMS_KEY}": "default"}}))
    denied(lambda: w.s3.put_bucket_policy(Bucket=b, Policy=text))
    w.s3.delete_public_access_block(Bucket=b)
    w.s3.put_bucket_policy(Bucket=b, Policy=text)
    assert w.s3.get_bucket_policy_status(Bucket=b)["PolicyStatus"]["IsPublic"]
    # Reads ignore the header, so it is no condition key for them.
    for path in (f"/{b}/k", f"/{b}"):
        expect_status(w.request("GET", path, {KMS_KEY: "default"}), 403)


@check
def federation_needs_a_policy_and_escapes_no_deny(w):
    b = bucket(w, w.s3, "k")
    sts = client(w, "sts", {"AccessKeyId": BOB[0], "SecretAccessKey": BOB[1]})
    denied(lambda: sts.get_federation_token(Name="auditor"))
    # A user with buckets may delegate its own rights, but gains nothing by the name or tags that it chooses.
    as_auditor = {"Name": "auditor", "Policy": policy(allow("s3:*"))}
    denied(lambda: sts.get_federation_token(**as_auditor, Tags=[{"Key": "kind", "Value": "employee"}]))
    auditor = client(w, "s3", sts.get_federation_token(**as_auditor)["Credentials"])
    w.s3.put_bucket_policy(Bucket=b, Policy=policy(
        allow("s3:GetObject", f"{ARN}{b}/*", Principal={"AWS": f"arn:aws:sts::{ACCOUNT}:federated-user/auditor"})))
    assert read(auditor, bucket(w, w.bob, "k"), "k") == b"k"
    denied(lambda: read(auditor, b, "k"))
    broker, _ = w.member(allow("sts:GetFederationToken"))
    key = iam(w).create_access_key(UserName=broker)["AccessKey"]
    assert read(client(w, "s3", client(w, "sts", key).get_federation_token(Name="auditor")["Credentials"]), b, "k") == b"k"
    with user(w, Tags=[{"Key": "kind", "Value": "contractor"}]) as (who, key):
        grant(w, who, allow(["s3:*", "sts:GetFederationToken"]))
        token = client(w, "sts", key).get_federation_token(Name="me", Policy=policy(allow("s3:*")))["Credentials"]
        guest = client(w, "s3", token)
        assert read(guest, b, "k") == b"k"
        for condition in ({"aws:PrincipalTag/kind": "contractor"}, {"aws:username": who},
                          {"aws:PrincipalArn": f"arn:aws:iam::{ACCOUNT}:user/{who}"}):
            w.s3.put_bucket_policy(Bucket=b, Policy=policy(
                may("*", "s3:GetObject", f"{b}/*", effect="Deny", Condition={"StringEquals": condition})))
            denied(lambda: read(guest, b, "k"))


@check
def tags_of_a_federated_user_need_tag_session(w):
    b = bucket(w, w.s3, "red/k", "blue/k")
    own_prefix = allow("s3:GetObject", f"{ARN}{b}/${{aws:PrincipalTag/team}}/*")
    with user(w) as (who, key):

        def token():
            return client(w, "sts", key).get_federation_token(Name="me", Policy=policy(own_prefix), Tags=[{"Key": "team", "Value": "red"}])

        grant(w, who, allow(["s3:GetObject", "sts:GetFederationToken"]))
        denied(token)
        grant(w, who, allow(["s3:GetObject", "sts:GetFederationToken", "sts:TagSession"]))
        guest = client(w, "s3", token()["Credentials"])
        assert read(guest, b, "red/k") == b"red/k"
        denied(lambda: read(guest, b, "blue/k"))


@check
def a_grant_to_a_canonical_user_does_not_lift_its_session_policy(w):
    b = bucket(w, w.s3, "shared/a", "private/a")
    sts = client(w, "sts", {"AccessKeyId": "ALICE", "SecretAccessKey": "alice-secret-key"})
    token = sts.get_federation_token(Name="guest", Policy=policy(allow("s3:GetObject", f"{ARN}{b}/shared/*")))
    guest = client(w, "s3", token["Credentials"])
    w.s3.put_bucket_policy(Bucket=b, Policy=policy(allow("s3:*", f"{ARN}{b}/*", Principal={"CanonicalUser": "ALICE"})))
    assert read(guest, b, "shared/a") == b"shared/a"
    denied(lambda: read(guest, b, "private/a"))
    denied(lambda: guest.delete_object(Bucket=b, Key="private/a"))


@check
def logs_go_only_where_the_user_or_the_log_service_may_write(w):
    own, target = bucket(w, w.s3), bucket(w, w.s3)
    _, team = w.member(allow("s3:*", [ARN + own, f"{ARN}{target}/team/*"]))

    def log_to(prefix, s3=team):
        s3.put_bucket_logging(Bucket=own, BucketLoggingStatus={"LoggingEnabled": {"TargetBucket": target, "TargetPrefix": prefix}})

    log_to("team/")
    expect_error("InvalidTargetBucketForLogging", lambda: log_to("ledger/"))
    w.s3.put_bucket_policy(Bucket=target, Policy=policy(allow(
        "s3:PutObject", f"{ARN}{target}/ledger/*", Principal={"Service": "logging.s3.amazonaws.com"},
        Condition={"ArnLike": {"aws:SourceArn": ARN + own}, "StringEquals": {"aws:SourceAccount": ACCOUNT}})))
    log_to("ledger/")
    w.s3.put_bucket_policy(Bucket=target, Policy=policy(may("*", "s3:PutObject", f"{target}/*", effect="Deny")))
    expect_error("InvalidTargetBucketForLogging", lambda: log_to("team/", w.s3))


@check
def conditions_see_the_tags_that_a_copy_stores(w):
    b = bucket(w, w.alice, "untagged")
    for color in ("red", "blue"):
        w.alice.put_object(Bucket=b, Key=color, Tagging=f"team={color}")
    w.alice.put_bucket_policy(Bucket=b, Policy=policy(
        may("*", "s3:PutObject", f"{b}/*", effect="Deny", Condition={"StringNotEquals": {"s3:RequestObjectTag/team": "red"}})))

    def copy(source, **more):
        w.alice.copy_object(Bucket=b, Key="copy", CopySource=f"{b}/{source}", **more)
        return w.alice.get_object_tagging(Bucket=b, Key="copy")["TagSet"]

    denied(lambda: copy("blue", Tagging="team=red"))
    denied(lambda: copy("untagged", Tagging="team=red"))
    denied(lambda: copy("red", TaggingDirective="REPLACE"))
    assert copy("red") == copy("blue", Tagging="team=red", TaggingDirective="REPLACE") == [{"Key": "team", "Value": "red"}]


@check
def tags_and_locks_are_reported_only_with_their_permissions(w):
    b = name("lock")
    w.s3.create_bucket(Bucket=b, ObjectLockEnabledForBucket=True, **constraint(w))
    w.s3.put_object(Bucket=b, Key="k", Tagging="a=b", ObjectLockMode="GOVERNANCE", ObjectLockLegalHoldStatus="OFF",
                    ObjectLockRetainUntilDate="2099-01-01T00:00:00Z")
    who, s3 = w.member()
    headers = {"s3:GetObjectTagging": "x-amz-tagging-count", "s3:GetObjectRetention": "x-amz-object-lock-mode",
               "s3:GetObjectLegalHold": "x-amz-object-lock-legal-hold"}
    for action, header in headers.items():
        grant(w, who, allow(["s3:GetObject", action]))
        for call in (s3.get_object, s3.head_object):
            sent = call(Bucket=b, Key="k")["ResponseMetadata"]["HTTPHeaders"]
            assert [one for one in headers.values() if one in sent] == [header], sent


@check
def comparing_an_etag_needs_get_object(w):
    b = bucket(w, w.s3, "source")
    this = {"Bucket": b, "Key": "k"}
    etag = w.s3.put_object(**this, Tagging="class=open")["ETag"]
    writes = [allow(["s3:PutObject", "s3:DeleteObject"]), allow("s3:GetObject", f"{ARN}{b}/source")]
    who, s3 = w.member(*writes)
    upload = {**this, "UploadId": s3.create_multipart_upload(**this)["UploadId"]}
    parts = {"Parts": [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"p")["ETag"]}]}
    denied(lambda: s3.put_object(**this, IfMatch=etag))
    denied(lambda: s3.delete_object(**this, IfMatch=etag))
    denied(lambda: s3.complete_multipart_upload(**upload, MultipartUpload=parts, IfMatch=etag))

    def delete_many(**more):
        return [error["Code"] for error in s3.delete_objects(Bucket=b, Delete={"Objects": [{"Key": "k", **more}]}).get("Errors", [])]

    assert delete_many(ETag=etag) == ["AccessDenied"]
    grant(w, who, *writes, allow("s3:GetObject", Condition={"StringEquals": {"s3:ExistingObjectTag/class": "open"}}))
    s3.put_object(**this, IfMatch=etag)
    grant(w, who, allow("s3:GetObject"), allow("s3:DeleteObject", Condition={"Null": {"s3:if-match": "false"}}))
    assert (delete_many(), delete_many(ETag=etag)) == (["AccessDenied"], [])


@check
def a_new_bucket_s_tags_need_tag_resource(w):
    who, s3 = w.member(allow("s3:CreateBucket"))

    def create(team):
        s3.create_bucket(Bucket=name("tagged"), CreateBucketConfiguration={"Tags": [{"Key": "team", "Value": team}]})

    denied(lambda: create("red"))
    grant(w, who, allow(["s3:CreateBucket", "s3:TagResource"], Condition={"StringEquals": {"aws:RequestTag/team": "red"}}))
    denied(lambda: create("blue"))
    create("red")
    grant(w, who, allow("s3:*"), deny("s3:CreateBucket", StringEquals={"s3:LocationConstraint": w.region}))
    denied(lambda: s3.create_bucket(Bucket=name("placed"), CreateBucketConfiguration={"LocationConstraint": w.region}))


@check
def forms_have_a_signature_version_and_age(w):
    b = bucket(w, w.s3)
    with user(w) as (who, key):
        v2, v4 = (w.client(key["AccessKeyId"], key["SecretAccessKey"], signature_version=one) for one in ("s3", "s3v4"))
        grant(w, who, allow("s3:*"), deny("s3:*", StringNotEquals={"s3:signatureversion": "AWS4-HMAC-SHA256"}))
        expect_status(post(w, v4, b), 204)
        expect_status(post(w, v2, b), 403)
        grant(w, who, allow("s3:*"), deny("s3:*", NumericLessThan={"s3:signatureAge": "600000"}))
        expect_status(post(w, v4, b), 403)


@check
def the_initiator_of_an_upload_lists_and_aborts_it(w):
    by_acl, by_policy = name("acl"), bucket(w, w.s3)
    w.s3.create_bucket(Bucket=by_acl, ObjectOwnership="ObjectWriter", GrantWrite="id=BOB, id=ALICE", **constraint(w))
    w.s3.put_bucket_policy(Bucket=by_policy, Policy=policy(may("ALICE BOB", "s3:PutObject", f"{by_policy}/*")))
    for b in (by_acl, by_policy):
        upload = {"Bucket": b, "Key": "k", "UploadId": w.bob.create_multipart_upload(Bucket=b, Key="k")["UploadId"]}
        assert w.s3.list_multipart_uploads(Bucket=b)["Uploads"][0]["Initiator"]["ID"] == "BOB"
        assert w.bob.list_parts(**upload)["Initiator"]["ID"] == "BOB"
        assert (w.bob.list_parts(**upload)["Owner"]["ID"] == "BOB") == (b == by_acl)
        denied(lambda upload=upload: w.alice.list_parts(**upload))
        w.bob.abort_multipart_upload(**upload)


@check
def denies_by_global_keys_hold(w):
    b = bucket(w, w.s3, "k")
    who, s3 = w.member()
    for key, value in [("aws:ViaAWSService", "false"), ("aws:PrincipalIsAWSService", "false"), ("aws:RequestedRegion", w.region),
                       ("aws:ResourceAccount", ACCOUNT), ("s3:ResourceAccount", ACCOUNT), ("aws:PrincipalAccount", ACCOUNT)]:
        grant(w, who, allow("s3:*"), deny("s3:*", StringEquals={key: value}))
        denied(lambda: read(s3, b, "k"))
        grant(w, who, allow("s3:*"), deny("s3:*", StringNotEquals={key: value}))
        assert read(s3, b, "k") == b"k"
    misspelled = may("*", "s3:GetObject", f"{b}/*", effect="Deny", Condition={"Bool": {"aws:SecureTransprot": "false"}})
    expect_error("MalformedPolicy", lambda: w.s3.put_bucket_policy(Bucket=b, Policy=policy(misspelled)))


@check
def iam_and_sts_calls_have_the_tags_and_name_of_their_resource(w):
    tags = [{"Key": "protected", "Value": "yes"}]
    with user(w) as (who, key), user(w, Tags=tags) as (other, other_key), role(w, trusting({"AWS": ACCOUNT}), Tags=tags) as arn:
        for prefix in ("aws", "iam"):
            grant(w, who, allow("*"), deny("*", StringEquals={f"{prefix}:ResourceTag/protected": "yes"}))
            iam(w, key).get_user(UserName=who)
            denied(lambda: iam(w, key).create_access_key(UserName=other))
            denied(lambda: iam(w, key).get_role(RoleName=arn.rpartition("/")[2]))
            denied(lambda: assume(w, arn, key))
        grant(w, who, allow("iam:*AccessKey*", f"arn:aws:iam::{ACCOUNT}:user/${{aws:username}}"))
        iam(w, key).get_access_key_last_used(AccessKeyId=key["AccessKeyId"])
        denied(lambda: iam(w, key).get_access_key_last_used(AccessKeyId=other_key["AccessKeyId"]))


@check
def policies_follow_a_renamed_user(w):
    b = bucket(w, w.s3, "k")
    who = name("Case")
    arn = iam(w).create_user(UserName=who, Path="/staff/")["User"]["Arn"]
    key = iam(w).create_access_key(UserName=who)["AccessKey"]
    grant(w, who, allow("s3:*"))

    def deny_to(principal):
        statement = {"Effect": "Deny", "Principal": principal, "Action": "s3:GetObject", "Resource": f"{ARN}{b}/*"}
        w.s3.put_bucket_policy(Bucket=b, Policy=policy(statement))

    for wrong in (arn.replace("/staff", ""), arn.lower()):
        expect_error("MalformedPolicy", lambda wrong=wrong: deny_to({"AWS": wrong}))
        expect_error("MalformedPolicyDocument",
                     lambda wrong=wrong: iam(w).create_role(RoleName=name("role"), AssumeRolePolicyDocument=trusting({"AWS": wrong})))
    expect_error("MalformedPolicy", lambda: deny_to({"CanonicalUser": key["AccessKeyId"]}))
    deny_to({"AWS": arn})
    with role(w, trusting({"AWS": arn})) as trusted:
        iam(w).update_user(UserName=who, NewUserName=f"{who}-2")
        denied(lambda: read(client(w, "s3", key), b, "k"))
        assert f'"{arn}-2"' in w.s3.get_bucket_policy(Bucket=b)["Policy"]
        assume(w, trusted, key)
        iam(w).create_user(UserName=who, Path="/staff/")
        namesake = iam(w).create_access_key(UserName=who)["AccessKey"]
        denied(lambda: assume(w, trusted, namesake))


@check
def an_issuer_s_trailing_slash_is_optional_in_policies(w):
    idp = Provider()
    documents = idp.answers()
    idp.issuer += "/"
    documents["/realms/lab/.well-known/openid-configuration"]["issuer"] = idp.issuer
    idp.answers = lambda: documents
    arn = iam(w).create_open_id_connect_provider(Url=idp.issuer, ClientIDList=[AUDIENCE])["OpenIDConnectProviderArn"]
    for spelled in (arn, arn + "/"):
        excluded = {spelled.partition(":oidc-provider/")[2] + ":sub": "mallory"}
        with role(w, trusting({"Federated": spelled}, "sts:AssumeRoleWithWebIdentity", StringNotEquals=excluded)) as job:
            by_token(w, job, idp.token(sub="alice"))
            denied(lambda job=job: by_token(w, job, idp.token(sub="mallory")))
    idp.server.shutdown()


@check
def policy_status_considers_the_acl(w):
    b = bucket(w, w.s3, public=True)
    assert w.s3.get_bucket_policy_status(Bucket=b)["PolicyStatus"] == {"IsPublic": False}
    w.s3.delete_bucket_ownership_controls(Bucket=b)
    w.s3.put_bucket_acl(Bucket=b, ACL="public-read")
    assert w.s3.get_bucket_policy_status(Bucket=b)["PolicyStatus"] == {"IsPublic": True}


@check
def a_missing_key_is_reported_within_the_prefix_that_may_be_listed(w):
    b = bucket(w, w.s3)
    _, s3 = w.member(allow("s3:GetObject"), allow("s3:ListBucket", Condition={"StringLike": {"s3:prefix": "home/*"}}))
    missing = os.urandom(4).hex()
    expect_error("NoSuchKey", lambda: read(s3, b, f"home/{missing}"))
    expect_error("404", lambda: s3.head_object(Bucket=b, Key=f"home/{missing}"))
    denied(lambda: read(s3, b, f"other/{missing}"))


@check
def an_append_never_gets_another_acl_than_it_names(w):
    b = bucket(w, w.alice, public=True)
    w.alice.delete_bucket_ownership_controls(Bucket=b)
    w.alice.put_bucket_policy(Bucket=b, Policy=policy(may(BOB[0], "s3:PutObject", f"{b}/*")))

    def append(s3, key, offset, **options):
        return s3.put_object(Bucket=b, Key=key, Body=b"x", WriteOffsetBytes=offset, **options)

    append(w.alice, "shared", 0, ACL="authenticated-read")
    append(w.bob, "bobs", 0)
    for key in ("shared", "bobs"):
        for acl in ("private", "bucket-owner-full-control"):
            expect_error("InvalidRequest", lambda: append(w.alice, key, 1, ACL=acl))
    append(w.alice, "shared", 1, ACL="authenticated-read")
    append(w.bob, "bobs", 1, ACL="private")
    append(w.alice, "bobs", 2)
    w.alice.put_object_acl(Bucket=b, Key="shared", ACL="private")
    append(w.alice, "shared", 2, ACL="private")
    w.alice.put_bucket_ownership_controls(Bucket=b, OwnershipControls={"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]})
    append(w.alice, "bobs", 3, ACL="bucket-owner-full-control")


@check
def a_user_who_may_only_append_cannot_replace(w):
    b, offset = bucket(w, w.s3, "other"), "x-amz-write-offset-bytes"
    _, s3 = w.member(allow("s3:GetObject"), allow("s3:PutObject", Condition={"Null": {f"s3:{offset}": "false"}}))
    s3.put_object(Bucket=b, Key="log", Body=b"a", WriteOffsetBytes=0)
    s3.put_object(Bucket=b, Key="log", Body=b"b", WriteOffsetBytes=1)
    writes = [
        lambda: s3.put_object(Bucket=b, Key="log", Body=b"x"),
        lambda: s3.copy_object(Bucket=b, Key="log", CopySource=f"{b}/other"),
        lambda: s3.create_multipart_upload(Bucket=b, Key="log"),
    ]
    for write in writes:
        denied(write)
    expect_status(post(w, s3, b), 403)
    # The header satisfies the condition only where it takes effect.
    s3.meta.events.register("before-sign.s3", lambda request, **_: request.headers.add_header(offset, "0"))
    for write, code in zip(writes, ("InvalidWriteOffset", "NotImplemented", "NotImplemented")):
        expect_error(code, write)
    assert read(w.s3, b, "log") == b"ab"


if __name__ == "__main__":
    sys.exit(run_checks(CHECKS, __doc__, world=People))

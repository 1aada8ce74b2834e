#!/usr/bin/env python3
"""Exercises access control lists and the ownership of objects with boto3 and the AWS CLI.

usage: s3_acls.py ENDPOINT ACCESS_KEY SECRET_KEY [--region R] [--only SUBSTRING]

The access key is root's. There are the users ALICE and BOB, whose secret keys are `alice-secret-key` and `bob-secret-key`. Exit status 0 when
every check passed. Buckets stay behind: run it against a cluster that is thrown away.
"""

import contextlib
import io
import os
import sys
import tempfile
import urllib.request

import boto3
from awscli.clidriver import create_clidriver
from botocore import UNSIGNED
from botocore.config import Config
from s3_clients import PART, World, constraint, expect_error, run_checks

ALICE, BOB = ("ALICE", "alice-secret-key"), ("BOB", "bob-secret-key")
ALL = "http://acs.amazonaws.com/groups/global/AllUsers"
SIGNED = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers"
CHECKS = []


def check(function):
    CHECKS.append(function)
    return function


class People(World):
    def __init__(self, arguments):
        super().__init__(arguments)
        self.alice, self.bob = self.client(*ALICE), self.client(*BOB)
        config = Config(signature_version=UNSIGNED, s3={"addressing_style": "path"}, retries={"max_attempts": 1})
        self.nobody = boto3.client("s3", endpoint_url=arguments.endpoint, region_name=self.region, config=config)


def bucket(w, ownership="ObjectWriter", public=True, **options):
    """A new bucket of alice's."""
    name = f"acls-{os.urandom(5).hex()}"
    w.alice.create_bucket(Bucket=name, ObjectOwnership=ownership, **constraint(w), **options)
    if public:
        w.alice.delete_public_access_block(Bucket=name)
    return name


def told(answer):
    """Whose it is, and what is granted: a user by its id, a group by its name."""
    grants = []
    for grant in answer["Grants"]:
        to = grant["Grantee"]
        assert (to["Type"] == "Group") == ("URI" in to) and (to["Type"] == "CanonicalUser") == ("ID" in to), to
        grants.append((to.get("ID") or to["URI"].rsplit("/")[-1], grant["Permission"]))
    return answer["Owner"]["ID"], grants


def refused(call):
    return expect_error("AccessDenied", call)


def policy(owner, *grants):
    kinds = {"ID": "CanonicalUser", "URI": "Group", "EmailAddress": "AmazonCustomerByEmail"}
    grant = lambda kind, value, permission: {"Grantee": {"Type": kinds[kind], kind: value}, "Permission": permission}
    return {"Owner": {"ID": owner}, "Grants": [grant(*one) for one in grants]}


@check
def new_buckets_have_no_lists_and_private_is_taken_everywhere(w):
    name = f"acls-{os.urandom(5).hex()}"
    w.alice.create_bucket(Bucket=name, ACL="private", **constraint(w))
    rules = w.alice.get_bucket_ownership_controls(Bucket=name)["OwnershipControls"]["Rules"]
    assert rules == [{"ObjectOwnership": "BucketOwnerEnforced"}], rules
    for acl in ["private", "bucket-owner-full-control"]:
        w.alice.put_object(Bucket=name, Key="k", ACL=acl)
    w.alice.put_object(Bucket=name, Key="k", GrantFullControl="id=ALICE")
    w.alice.put_bucket_acl(Bucket=name, ACL="private")
    w.alice.put_object_acl(Bucket=name, Key="k", ACL="bucket-owner-full-control")
    full = ("ALICE", [("ALICE", "FULL_CONTROL")])
    assert told(w.alice.get_bucket_acl(Bucket=name)) == told(w.alice.get_object_acl(Bucket=name, Key="k")) == full
    for call in [lambda: w.alice.put_object(Bucket=name, Key="k", ACL="public-read"),
                 lambda: w.alice.put_object(Bucket=name, Key="k", GrantRead="id=BOB"),
                 lambda: w.alice.copy_object(Bucket=name, Key="c", CopySource=f"{name}/k", ACL="public-read"),
                 lambda: w.alice.create_multipart_upload(Bucket=name, Key="k", ACL="authenticated-read"),
                 lambda: w.alice.put_object_acl(Bucket=name, Key="k", ACL="public-read"),
                 lambda: w.alice.put_bucket_acl(Bucket=name, ACL="public-read")]:
        answer = expect_error("AccessControlListNotSupported", call)
        assert answer["ResponseMetadata"]["HTTPStatusCode"] == 400
        assert answer["Error"]["Message"] == "The bucket does not allow ACLs", answer
    other = {"Bucket": f"{name}-2", **constraint(w)}
    expect_error("InvalidBucketAclWithObjectOwnership", lambda: w.alice.create_bucket(ACL="public-read", **other))


@check
def public_lists_let_everybody_in_unless_they_are_blocked(w):
    name = bucket(w)
    w.alice.put_object(Bucket=name, Key="open", Body=b"x", ACL="public-read")
    w.alice.put_object(Bucket=name, Key="closed", Body=b"x")
    w.alice.put_object(Bucket=name, Key="signed", Body=b"x", ACL="authenticated-read")
    read = lambda who, key: who.get_object(Bucket=name, Key=key)["Body"].read()
    assert read(w.nobody, "open") == read(w.bob, "open") == read(w.bob, "signed") == b"x"
    for who, key in [(w.nobody, "closed"), (w.bob, "closed"), (w.nobody, "signed"), (w.nobody, "none")]:
        refused(lambda: read(who, key))
    refused(lambda: w.nobody.list_objects_v2(Bucket=name))
    w.alice.put_bucket_acl(Bucket=name, ACL="public-read")
    assert w.nobody.list_objects_v2(Bucket=name)["KeyCount"] == 3
    refused(lambda: w.nobody.put_object(Bucket=name, Key="k"))
    refused(lambda: w.nobody.get_bucket_acl(Bucket=name))

    block = lambda **on: w.alice.put_public_access_block(Bucket=name, PublicAccessBlockConfiguration=on)
    block(IgnorePublicAcls=True)
    for call in [lambda: read(w.nobody, "open"), lambda: read(w.bob, "signed"),
                 lambda: w.nobody.list_objects_v2(Bucket=name)]:
        refused(call)
    block(BlockPublicAcls=True)
    assert read(w.nobody, "open") == b"x"
    for call in [lambda: w.alice.put_object(Bucket=name, Key="more", ACL="public-read"),
                 lambda: w.alice.put_object_acl(Bucket=name, Key="closed", GrantRead=f"uri={SIGNED}"),
                 lambda: w.alice.put_bucket_acl(Bucket=name, ACL="public-read-write")]:
        assert "BlockPublicAcls" in refused(call)["Error"]["Message"]
    w.alice.put_object(Bucket=name, Key="more", GrantRead="id=BOB")


@check
def who_writes_an_object_owns_it(w):
    name = bucket(w)
    refused(lambda: w.bob.put_object(Bucket=name, Key="bob", Body=b"b"))
    w.alice.put_bucket_acl(Bucket=name, GrantWrite="id=BOB", GrantFullControl="id=ALICE")
    w.alice.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
    first = w.bob.put_object(Bucket=name, Key="k", Body=b"b")["VersionId"]
    second = w.alice.put_object(Bucket=name, Key="k", Body=b"a")["VersionId"]
    assert told(w.bob.get_object_acl(Bucket=name, Key="k", VersionId=first)) == ("BOB", [("BOB", "FULL_CONTROL")])
    assert told(w.alice.get_object_acl(Bucket=name, Key="k", VersionId=second)) == ("ALICE", [("ALICE", "FULL_CONTROL")])
    assert w.bob.get_object(Bucket=name, Key="k", VersionId=first)["Body"].read() == b"b"
    refused(lambda: w.bob.get_object(Bucket=name, Key="k"))
    refused(lambda: w.bob.list_objects_v2(Bucket=name))
    w.bob.put_object_acl(Bucket=name, Key="k", VersionId=first, ACL="public-read")
    assert w.nobody.get_object(Bucket=name, Key="k", VersionId=first)["Body"].read() == b"b"
    refused(lambda: w.bob.put_object_acl(Bucket=name, Key="k", VersionId=second, ACL="public-read"))
    # Where the bucket's owner owns everything it counts no more, and does again later.
    own = lambda ownership: w.alice.put_bucket_ownership_controls(
        Bucket=name, OwnershipControls={"Rules": [{"ObjectOwnership": ownership}]})
    expect_error("InvalidBucketAclWithObjectOwnership", lambda: own("BucketOwnerEnforced"))
    w.alice.put_bucket_acl(Bucket=name, ACL="private")
    own("BucketOwnerEnforced")
    refused(lambda: w.bob.get_object(Bucket=name, Key="k", VersionId=first))
    assert told(w.alice.get_object_acl(Bucket=name, Key="k", VersionId=first)) == ("ALICE", [("ALICE", "FULL_CONTROL")])
    own("ObjectWriter")
    assert w.bob.get_object(Bucket=name, Key="k", VersionId=first)["Body"].read() == b"b"


@check
def write_allows_deleting_objects_but_not_versions(w):
    name = bucket(w)
    w.alice.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
    version = w.alice.put_object(Bucket=name, Key="k", Body=b"a")["VersionId"]
    refused(lambda: w.bob.delete_object(Bucket=name, Key="k"))
    w.alice.put_bucket_acl(Bucket=name, GrantWrite="id=BOB", GrantFullControl="id=ALICE")
    assert w.bob.delete_object(Bucket=name, Key="k")["DeleteMarker"]
    refused(lambda: w.bob.delete_object(Bucket=name, Key="k", VersionId=version))
    refused(lambda: w.nobody.delete_object(Bucket=name, Key="k"))
    assert w.alice.get_object(Bucket=name, Key="k", VersionId=version)["Body"].read() == b"a"


@check
def an_upload_belongs_to_who_began_it(w):
    name = bucket(w)
    w.alice.put_bucket_acl(Bucket=name, GrantWrite="id=BOB", GrantFullControl="id=ALICE")
    for key, options, grants in [("plain", {}, [("BOB", "FULL_CONTROL")]),
                                 ("open", {"ACL": "public-read"}, [("BOB", "FULL_CONTROL"), ("AllUsers", "READ")])]:
        upload = w.bob.create_multipart_upload(Bucket=name, Key=key, **options)["UploadId"]
        this = {"Bucket": name, "Key": key, "UploadId": upload}
        part = w.bob.upload_part(**this, PartNumber=1, Body=b"x")
        w.alice.complete_multipart_upload(**this, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]})
        assert told(w.bob.get_object_acl(Bucket=name, Key=key)) == ("BOB", grants)


@check
def a_bucket_s_owner_may_prefer_to_own_what_is_given_to_it(w):
    name = bucket(w, "BucketOwnerPreferred")
    w.alice.put_bucket_acl(Bucket=name, GrantWrite="id=BOB", GrantFullControl="id=ALICE")
    w.bob.put_object(Bucket=name, Key="given", ACL="bucket-owner-full-control")
    w.bob.put_object(Bucket=name, Key="kept")
    assert told(w.alice.get_object_acl(Bucket=name, Key="given")) == ("ALICE", [("ALICE", "FULL_CONTROL")])
    assert told(w.alice.get_object_acl(Bucket=name, Key="kept")) == ("BOB", [("BOB", "FULL_CONTROL")])
    w.alice.delete_bucket_ownership_controls(Bucket=name)
    expect_error("OwnershipControlsNotFoundError", lambda: w.alice.get_bucket_ownership_controls(Bucket=name))
    w.bob.put_object(Bucket=name, Key="shared", ACL="bucket-owner-full-control")
    both = ("BOB", [("BOB", "FULL_CONTROL"), ("ALICE", "FULL_CONTROL")])
    assert told(w.alice.get_object_acl(Bucket=name, Key="shared")) == both


@check
def grants_are_told_as_they_were_given(w):
    name = bucket(w)
    w.alice.put_object(Bucket=name, Key="k", Body=b"x")
    grants = [("ID", "ALICE", "FULL_CONTROL"), ("ID", "BOB", "READ_ACP"), ("URI", ALL, "READ")]
    w.alice.put_object_acl(Bucket=name, Key="k", AccessControlPolicy=policy("ALICE", *grants))
    expected = ("ALICE", [("ALICE", "FULL_CONTROL"), ("BOB", "READ_ACP"), ("AllUsers", "READ")])
    assert told(w.bob.get_object_acl(Bucket=name, Key="k")) == expected
    refused(lambda: w.bob.put_object_acl(Bucket=name, Key="k", ACL="private"))
    w.alice.put_object_acl(Bucket=name, Key="k", GrantWriteACP="id=BOB")
    w.bob.put_object_acl(Bucket=name, Key="k", GrantRead='id="BOB"')
    assert told(w.alice.get_object_acl(Bucket=name, Key="k")) == ("ALICE", [("BOB", "READ")])
    w.alice.put_bucket_acl(Bucket=name, AccessControlPolicy=policy("ALICE", ("ID", "BOB", "READ")))
    assert told(w.alice.get_bucket_acl(Bucket=name)) == ("ALICE", [("BOB", "READ")])
    assert w.bob.list_objects_v2(Bucket=name)["KeyCount"] == 1
    # A copy gets a list of its own.
    w.alice.copy_object(Bucket=name, Key="copy", CopySource=f"{name}/k")
    assert told(w.alice.get_object_acl(Bucket=name, Key="copy")) == ("ALICE", [("ALICE", "FULL_CONTROL")])
    w.alice.copy_object(Bucket=name, Key="copy", CopySource=f"{name}/k", ACL="public-read")
    assert w.nobody.get_object(Bucket=name, Key="copy")["Body"].read() == b"x"


@check
def lists_that_cannot_be_are_refused(w):
    name = bucket(w)
    put = lambda **options: lambda: w.alice.put_bucket_acl(Bucket=name, **options)
    of = lambda owner, *grants: put(AccessControlPolicy=policy(owner, *grants))
    for code, call in [
        ("UnresolvableGrantByEmailAddress", put(GrantRead="emailAddress=bob@example.com")),
        ("UnresolvableGrantByEmailAddress", of("ALICE", ("EmailAddress", "bob@example.com", "READ"))),
        ("InvalidArgument", put(GrantRead="id=NOBODY")),
        ("InvalidArgument", put(GrantRead="uri=http://example.com/everybody")),
        ("InvalidArgument", put(GrantRead="BOB")),
        ("InvalidArgument", put(ACL="open")),
        ("InvalidRequest", put(ACL="private", GrantRead="id=BOB")),
        ("MissingSecurityHeader", put()),
        ("AccessDenied", of("BOB", ("ID", "BOB", "FULL_CONTROL"))),
        ("MalformedACLError", of("ALICE", ("ID", "BOB", "OWN"))),
        ("MalformedACLError", of("ALICE", *[("ID", "BOB", "READ")] * 101)),
    ]:
        expect_error(code, call)
    assert told(w.alice.get_bucket_acl(Bucket=name)) == ("ALICE", [("ALICE", "FULL_CONTROL")])
    of("ALICE", *[("ID", "BOB", "READ")] * 100)()


@check
def urls_and_forms_bring_lists(w):
    name = bucket(w)
    url = w.alice.generate_presigned_url("put_object", Params={"Bucket": name, "Key": "url", "ACL": "public-read"})
    headers = {} if "x-amz-acl=" in url.lower() else {"x-amz-acl": "public-read"}
    urllib.request.urlopen(urllib.request.Request(url, data=b"x", method="PUT", headers=headers)).close()
    fields = {"acl": "public-read"}
    form = w.alice.generate_presigned_post(name, "form", Fields=fields, Conditions=[fields])
    lines = []
    for field, value in form["fields"].items():
        lines += ["--b", f'Content-Disposition: form-data; name="{field}"', "", value]
    lines += ["--b", 'Content-Disposition: form-data; name="file"; filename="f"', "", "x", "--b--", ""]
    request = urllib.request.Request(form["url"], data="\r\n".join(lines).encode(), method="POST")
    request.add_header("content-type", "multipart/form-data; boundary=b")
    urllib.request.urlopen(request).close()
    for key in ["url", "form"]:
        assert w.nobody.get_object(Bucket=name, Key=key)["Body"].read() == b"x", key


@check
def the_aws_cli_uploads_public_files(w):
    name = bucket(w)
    os.environ.update(AWS_ACCESS_KEY_ID=ALICE[0], AWS_SECRET_ACCESS_KEY=ALICE[1], AWS_DEFAULT_REGION=w.region)
    for size in [5, PART * 2]:
        out = io.StringIO()
        with tempfile.NamedTemporaryFile() as file, contextlib.redirect_stdout(out):
            file.write(b"x" * size)
            file.flush()
            copy = ["s3", "cp", file.name, f"s3://{name}/file", "--acl", "public-read"]
            status = create_clidriver().main(["--endpoint-url", w.arguments.endpoint, *copy])
        assert status == 0, out.getvalue()
        assert len(w.nobody.get_object(Bucket=name, Key="file")["Body"].read()) == size


if __name__ == "__main__":
    sys.exit(run_checks(CHECKS, __doc__, world=People))

#!/usr/bin/env python3
"""Walks botocore's model of S3, and shows that each operation, request header and XML element is implemented, rejected, or listed as harmless.

usage: s3_model.py ENDPOINT ACCESS_KEY SECRET_KEY [--region R] [--only SUBSTRING]

When a newer botocore adds to the model, this fails until the addition is handled and entered below. It needs a gateway that accepts SSE-C, and
leaves its buckets behind.
"""

import base64
import hashlib
import os
import re
import sys
from xml.etree import ElementTree

import botocore.session
from s3_clients import constraint, run_checks

MODEL = botocore.session.get_session().get_service_model("s3")

# Operations that fail as a whole, so that their headers and elements do not matter. Replication fails without a remote; cli/tests/replication.py has one.
UNSUPPORTED = re.compile(
    r".*(Abac|Annotation|DefaultStorageClass|Metadata).*|(Get|Put|Delete)Bucket(Analytics|IntelligentTiering|Inventory|Metrics)Configuration"
    r"|(Get|Put)Bucket(Website|Replication)|CreateSession|GetObjectTorrent|GetPart|ListDirectoryBuckets|RenameObject|RestoreObject"
    r"|SelectObjectContent|UpdateObjectEncryption|WriteGetObjectResponse"
)
# Deprecated operations, whose requests are those of their successors.
ALIASES = {f"{verb}Bucket{name}": f"{verb}Bucket{name}Configuration" for verb in ("Get", "Put") for name in ("Lifecycle", "Notification")}

PAST, FUTURE = "Sat, 01 Jan 2000 00:00:00 GMT", "Fri, 01 Jan 2100 00:00:00 GMT"
SSE = "x-amz-server-side-encryption"
CHECKSUM_BYTES = {"crc32": 4, "crc32c": 4, "crc64nvme": 8, "md5": 16, "sha1": 20, "sha256": 32, "sha512": 64, "xxhash128": 16, "xxhash3": 8, "xxhash64": 8}


def zeros(count):
    return base64.b64encode(bytes(count)).decode()


# Implemented: the new object returns this value.
STORED = {
    "cache-control": "no-cache", "content-disposition": "inline", "content-encoding": "br", "content-language": "de", "content-type": "a/b",
    "expires": FUTURE, "x-amz-meta-": "1", "x-amz-storage-class": "STANDARD_IA", "x-amz-object-lock-legal-hold": "ON", SSE: "AES256",
    f"{SSE}-bucket-key-enabled": "true",
}
# Implemented: this value makes a request fail that otherwise succeeds.
EVALUATED = {
    "content-md5": zeros(16), "if-match": '"other"', "if-none-match": "*", "if-modified-since": FUTURE, "if-unmodified-since": PAST, "range": "bytes=99-",
    "x-amz-acl": "unknown", "x-amz-checksum-algorithm": "unknown", "x-amz-checksum-type": "COMPOSITE", "x-amz-sdk-checksum-algorithm": "unknown",
    "x-amz-bucket-object-lock-enabled": "unknown", "x-amz-bypass-governance-retention": "unknown", "x-amz-copy-source": "/missing/k",
    "x-amz-copy-source-if-match": '"other"', "x-amz-copy-source-if-none-match": "*", "x-amz-copy-source-if-modified-since": FUTURE,
    "x-amz-copy-source-if-unmodified-since": PAST, "x-amz-copy-source-range": "bytes=0-99", "x-amz-expected-bucket-owner": "111111111111",
    "x-amz-source-expected-bucket-owner": "111111111111", "x-amz-if-match-initiated-time": PAST, "x-amz-if-match-last-modified-time": PAST,
    "x-amz-if-match-size": "99", "x-amz-max-parts": "-1", "x-amz-part-number-marker": "unknown", "x-amz-metadata-directive": "unknown",
    "x-amz-tagging-directive": "unknown", "x-amz-mp-object-size": "99", "x-amz-object-attributes": "unknown", "x-amz-object-lock-mode": "GOVERNANCE",
    "x-amz-object-lock-retain-until-date": "2100-01-01T00:00:00Z", "x-amz-object-ownership": "unknown", "x-amz-tagging": "a=1&a=2",
    "x-amz-skip-destination-validation": "unknown", "x-amz-transition-default-minimum-object-size": "unknown",
    f"{SSE}-aws-kms-key-id": "unknown", f"{SSE}-context": "unknown", "x-amz-write-offset-bytes": "99",
    **{f"x-amz-checksum-{name}": zeros(count) for name, count in CHECKSUM_BYTES.items()},
    **{f"x-amz-grant-{name}": "unknown" for name in ("full-control", "read", "read-acp", "write", "write-acp")},
    **{f"x-amz-{source}server-side-encryption-customer-{name}": "unknown" for source in ("", "copy-source-") for name in ("algorithm", "key", "key-md5")},
}
# Implemented: this value adds a header to the response.
ANSWERED = {"x-amz-checksum-mode": ("ENABLED", "x-amz-checksum-crc64nvme")}
# Rejected with 501.
REJECTED = {
    "x-amz-bucket-namespace": "account-regional", "x-amz-object-lock-event-hold": "ON", "x-amz-object-lock-event-hold-duration-days": "1",
    "x-amz-object-lock-event-hold-duration-years": "1", "x-amz-website-redirect-location": "/",
}
# Ignored, by header or by operation and header, and why that is safe.
HARMLESS = {
    "content-length": "HTTP's own framing",
    "x-amz-bucket-object-lock-token": "Amazon no longer requires it",
    "x-amz-confirm-remove-self-bucket-access": "it only waives a safeguard",
    "x-amz-mfa": "a credential for MFA delete, which cannot be enabled",
    "x-amz-object-annotation-directive": "objects have no annotations",
    "x-amz-optional-object-attributes": "no object is ever being restored",
    "x-amz-request-payer": "nobody pays",
    **{(operation, f"{SSE}-customer-{name}"): "no data is read or written, and each part was checked against the key"
       for operation in ("CompleteMultipartUpload", "ListParts") for name in ("algorithm", "key", "key-md5")},
}


def xml(path, content=""):
    """Nested elements: `xml("A/B", "1")` is `<A><B>1</B></A>`."""
    for name in reversed(path.split("/")):
        content = f"<{name}>{content}</{name}>"
    return content


def fields(**values):
    return "".join(xml(name, value) for name, value in values.items())


def grant(kind, grantee):
    attributes = f'xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="{kind}"'
    return xml("Grant", f"<Grantee {attributes}>{grantee}</Grantee>" + fields(Permission="READ"))


def acl(grants):
    return xml("AccessControlPolicy", xml("Owner/ID", "{owner}") + xml("AccessControlList", grants))


def lifecycle(content, selector="<Filter><Prefix>p</Prefix></Filter>"):
    return xml("LifecycleConfiguration/Rule", fields(ID="r", Status="Enabled") + selector + content)


def logging(content):
    return xml("BucketLoggingStatus/LoggingEnabled", fields(TargetBucket="{bucket}", TargetPrefix="logs/") + content)


def lock(content):
    return xml("ObjectLockConfiguration", fields(ObjectLockEnabled="Enabled") + xml("Rule/DefaultRetention", fields(Mode="GOVERNANCE") + content))


def retention(content=""):
    return xml("Retention", fields(Mode="GOVERNANCE", RetainUntilDate="2100-01-01T00:00:00.000Z") + content)


def complete(content="", number="1", etag="{etag}"):
    return xml("CompleteMultipartUpload/Part", fields(PartNumber=number, ETag=etag) + content)


TAG = fields(Key="a", Value="b")
EXPIRES = xml("Expiration/Days", "3")
ACLS = [acl(grant("CanonicalUser", fields(ID="{owner}")) + grant("Group", fields(URI="http://acs.amazonaws.com/groups/global/AllUsers")))]

# Implemented: a GET of the subresource returns every value. The first document of each operation is also its default body.
ROUND_TRIPS = {
    "PutBucketAccelerateConfiguration": [xml("AccelerateConfiguration/Status", "Suspended")],
    "PutBucketAcl": ACLS,
    "PutObjectAcl": ACLS,
    "PutBucketCors": [xml("CORSConfiguration/CORSRule", fields(
        ID="r", AllowedHeader="a", AllowedMethod="GET", AllowedOrigin="*", ExposeHeader="etag", MaxAgeSeconds="5"))],
    "PutBucketEncryption": [xml("ServerSideEncryptionConfiguration/Rule", xml("ApplyServerSideEncryptionByDefault/SSEAlgorithm", "aws:kms")
                                + fields(BucketKeyEnabled="true") + xml("BlockedEncryptionTypes/EncryptionType", "SSE-C"))],
    "PutBucketLifecycleConfiguration": [
        lifecycle(EXPIRES + xml("NoncurrentVersionExpiration", fields(NoncurrentDays="2", NewerNoncurrentVersions="1"))
                  + xml("AbortIncompleteMultipartUpload/DaysAfterInitiation", "4")),
        lifecycle(xml("Expiration/Date", "2100-01-01T00:00:00.000Z"), fields(Prefix="p")),
        lifecycle(xml("Expiration/ExpiredObjectDeleteMarker", "true")),
        *(lifecycle(EXPIRES, xml("Filter", content)) for content in (
            xml("Tag", TAG), fields(ObjectSizeGreaterThan="1"), fields(ObjectSizeLessThan="9"),
            xml("And", fields(Prefix="p", Tag=TAG, ObjectSizeGreaterThan="1", ObjectSizeLessThan="9")))),
    ],
    "PutBucketLogging": [logging(xml("TargetObjectKeyFormat/SimplePrefix")),
                         logging(xml("TargetObjectKeyFormat/PartitionedPrefix/PartitionDateSource", "EventTime"))],
    "PutBucketOwnershipControls": [xml("OwnershipControls/Rule/ObjectOwnership", "BucketOwnerPreferred")],
    "PutBucketRequestPayment": [xml("RequestPaymentConfiguration/Payer", "Requester")],
    "PutBucketTagging": [xml("Tagging/TagSet/Tag", TAG)],
    "PutObjectTagging": [xml("Tagging/TagSet/Tag", TAG)],
    "PutBucketVersioning": [xml("VersioningConfiguration/Status", "Enabled")],
    "PutObjectLegalHold": [xml("LegalHold/Status", "ON")],
    "PutObjectLockConfiguration": [lock(fields(Days="1")), lock(fields(Years="1"))],
    "PutObjectRetention": [retention()],
    "PutPublicAccessBlock": [xml("PublicAccessBlockConfiguration", fields(
        BlockPublicAcls="true", IgnorePublicAcls="true", BlockPublicPolicy="true", RestrictPublicBuckets="true"))],
}
# Rejected, or implemented and given a wrong value: the request fails. An entry covers the element with this path below the root, and its children.
FAILING = {
    "CompleteMultipartUpload": {
        "Part/ETag": complete(etag="0" * 32), "Part/PartNumber": complete(number="2"),
        **{f"Part/Checksum{name.upper()}": complete(xml(f"Checksum{name.upper()}", zeros(count))) for name, count in CHECKSUM_BYTES.items()},
    },
    "CreateBucket": {name: xml(f"CreateBucketConfiguration/{name}", content) for name, content in {
        "LocationConstraint": "mars-1", "Location": fields(Type="AvailabilityZone", Name="a"), "Bucket": fields(Type="Directory"),
        "Tags": xml("Tag", TAG) * 2}.items()},
    "DeleteObjects": {
        "Quiet": xml("Delete", xml("Object/Key", "k") + fields(Quiet="unknown")), "Object/Key": xml("Delete/Object/Key", "k" * 2000),
        **{f"Object/{name}": xml("Delete/Object", fields(Key="k") + xml(name, value))
           for name, value in {"VersionId": "unknown", "ETag": "0" * 32, "LastModifiedTime": PAST, "Size": "99"}.items()},
    },
    **{operation: {"AccessControlList/Grant/Grantee/EmailAddress": acl(grant("AmazonCustomerByEmail", fields(EmailAddress="a@example.com")))}
       for operation in ("PutBucketAcl", "PutObjectAcl")},
    "PutBucketEncryption": {"Rule/ApplyServerSideEncryptionByDefault/KMSMasterKeyID": xml(
        "ServerSideEncryptionConfiguration/Rule/ApplyServerSideEncryptionByDefault", fields(SSEAlgorithm="aws:kms", KMSMasterKeyID="unknown"))},
    "PutBucketLifecycleConfiguration": {
        "Rule/Transition": lifecycle(EXPIRES + xml("Transition", fields(Days="1", StorageClass="GLACIER"))),
        "Rule/NoncurrentVersionTransition": lifecycle(EXPIRES + xml("NoncurrentVersionTransition", fields(NoncurrentDays="1", StorageClass="GLACIER"))),
    },
    "PutBucketLogging": {"LoggingEnabled/TargetGrants": logging(xml("TargetGrants", grant("CanonicalUser", fields(ID="{owner}"))))},
    # The queue is unknown here; `http_events.rs` tests the rules of one that exists.
    "PutBucketNotificationConfiguration": {
        "EventBridgeConfiguration": xml("NotificationConfiguration/EventBridgeConfiguration"),
        **{f"{kind}Configuration": xml(f"NotificationConfiguration/{kind}Configuration", xml(kind, "arn:aws:x") + fields(Event="s3:ObjectCreated:*"))
           for kind in ("Topic", "Queue", "CloudFunction")},
    },
    "PutBucketVersioning": {"MfaDelete": xml("VersioningConfiguration", fields(Status="Enabled", MfaDelete="Enabled"))},
    "PutObjectLockConfiguration": {"Rule/DefaultRetention/DefaultEventHold": lock(fields(Days="1") + xml("DefaultEventHold/Days", "1"))},
    "PutObjectRetention": {"EventHold": retention(fields(EventHold="ON")), "EventHoldDuration": retention(xml("EventHoldDuration/Days", "1"))},
}
HARMLESS_ELEMENTS = {"DisplayName": "the id names the user"}

BODIES = {
    **{operation: documents[0] for operation, documents in ROUND_TRIPS.items()},
    "CompleteMultipartUpload": complete(), "CreateBucket": xml("CreateBucketConfiguration"), "DeleteObjects": xml("Delete/Object/Key", "k"),
    "PutBucketNotificationConfiguration": xml("NotificationConfiguration"), "PutObject": "hello", "UploadPart": "hello",
    "PutBucketPolicy": '{"Statement": [{"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::{bucket}/none"}]}',
}


class Fixture:
    """A bucket with object lock and ACLs, the objects `k` and `source`, and an upload to `k` with one part."""

    def __init__(self, w, is_empty=False):
        self.w, self.bucket = w, f"model-{os.urandom(5).hex()}"
        self.owner = w.arguments.access_key
        self.upload = self.etag = ""
        w.s3.create_bucket(Bucket=self.bucket, ObjectLockEnabledForBucket=True, ObjectOwnership="ObjectWriter", **constraint(w))
        if not is_empty:
            w.s3.delete_public_access_block(Bucket=self.bucket)
            for key in ("k", "source"):
                w.raw("PUT", f"/{self.bucket}/{key}", body=b"hello")
            self.start_upload(self.send("CreateMultipartUpload"))

    def start_upload(self, created):
        self.upload = re.search(rb"<UploadId>(.*?)<", created[1])[1].decode()
        self.etag = self.send("UploadPart")[0].getheader("etag")

    def fill(self, text):
        for name in ("bucket", "owner", "etag"):
            text = text.replace(f"{{{name}}}", getattr(self, name))
        return text

    def send(self, name, headers=None, body=None, method=None):
        """A valid request for the operation, with these changes."""
        operation = MODEL.operation_model(name)
        path, _, subresource = operation.http["requestUri"].partition("?")
        path = path.replace("{Bucket}", f"{self.bucket}-new" if name == "CreateBucket" else self.bucket).replace("{Key+}", "k")
        query = dict(pair.partition("=")[::2] for pair in subresource.split("&") if pair)
        values = {"uploadId": self.upload, "x-amz-copy-source": f"/{self.bucket}/source", "x-amz-object-attributes": "ETag"}
        required = {"x-amz-metadata-directive": "REPLACE"} if name == "CopyObject" else {}
        for member in operation.input_shape.required_members:
            where = operation.input_shape.members[member].serialization
            if where.get("location") in ("header", "querystring"):
                (required if where["location"] == "header" else query)[where["name"]] = values.get(where["name"], "1")
        body = self.fill(BODIES.get(name, "") if body is None else body).encode()
        return self.w.raw(method or operation.http["method"], path, required | (headers or {}), body, query=query | {"x-id": name})


def failed(answer):
    response, content = answer
    assert response.status != 500, content
    return response.status >= 300 or b"<Error>" in content


def succeeded(answer):
    assert not failed(answer), answer[1]
    return answer


def supported():
    return [name for name in MODEL.operation_names if not UNSUPPORTED.fullmatch(name) and name not in ALIASES]


def unsupported_operations_fail_and_change_nothing(w):
    fixture = Fixture(w)
    for name in filter(UNSUPPORTED.fullmatch, MODEL.operation_names):
        assert failed(fixture.send(name)), name
    assert len(w.s3.list_object_versions(Bucket=fixture.bucket, Prefix="k")["Versions"]) == 1
    assert w.s3.get_object(Bucket=fixture.bucket, Key="k")["Body"].read() == b"hello"


def unsupported_subresources_are_not_mistaken_for_the_object(w):
    fixture = Fixture(w)
    uris = [MODEL.operation_model(name).http["requestUri"] for name in MODEL.operation_names]
    for name in {match[1] for uri in uris if (match := re.search(r"\?([\w-]+)(&|$)", uri))} - {"tagging"}:
        assert w.raw("DELETE", f"/{fixture.bucket}/k", query={name: ""})[0].status == 501, name


def header_problem(fixture, name, header):
    if header in HARMLESS or (name, header) in HARMLESS:
        return None
    if header in REJECTED:
        return None if fixture.send(name, {header: REJECTED[header]})[0].status == 501 else "is not rejected"
    if header in EVALUATED:
        before = fixture.send(name, {header: EVALUATED[header]}, "" if name.endswith("Acl") and re.search("-acl|-grant-", header) else None)
        return None if failed(before) and before[0].status != 501 else f"is not evaluated ({before[0].status})"
    if header in ANSWERED:
        value, added = ANSWERED[header]
        return None if fixture.send(name, {header: value})[0].getheader(added) else "has no effect"
    if header in STORED:
        sent = header + "a" * header.endswith("-")
        needed = {"content-md5": base64.b64encode(hashlib.md5(b"hello").digest()).decode()} if name == "PutObject" else {}
        answer = succeeded(fixture.send(name, {SSE: "aws:kms"} | needed | {sent: STORED[header]}))
        if name == "CreateMultipartUpload":
            fixture.start_upload(answer)
            succeeded(fixture.send("CompleteMultipartUpload"))
        return None if fixture.send("HeadObject")[0].getheader(sent) == STORED[header] else "is not stored"
    return "is in no table of this test"


def every_header_is_implemented_rejected_or_harmless(w):
    problems, shared = [], Fixture(w)
    for name in supported():
        operation = MODEL.operation_model(name)
        is_read = operation.http["method"] in ("GET", "HEAD")
        needs_own = not is_read and ("{Key+}" in operation.http["requestUri"] or name == "DeleteObjects")
        fixture = Fixture(w) if needs_own else shared if is_read else Fixture(w, is_empty=True)
        if name == "PutBucketAcl":
            fixture.send("DeletePublicAccessBlock")
        for member in operation.input_shape.members.values():
            if member.serialization.get("location") in ("header", "headers"):
                header = member.serialization["name"].lower()
                if problem := header_problem(fixture, name, header):
                    problems.append(f"{name}: {header} {problem}")
        # The control: without those values the request succeeds, or finds that a setting is absent.
        control = fixture.send(name)
        if failed(control) and not (is_read and control[0].status == 404):
            problems.append(f"{name}: the valid request fails: {control[1]}")
    assert not problems, "\n".join(problems)


def model_paths(shape):
    """The paths of the innermost elements below a structure."""
    for name, member in shape.members.items():
        if member.serialization.get("location") or member.serialization.get("xmlAttribute"):
            continue
        path = member.serialization.get("name", name)
        if member.type_name == "list":
            path += "" if member.serialization.get("flattened") else "/" + member.member.serialization.get("name", "member")
            member = member.member
        below = list(model_paths(member)) if member.type_name == "structure" else []
        yield from [f"{path}/{rest}" for rest in below] or [path]


def leaves(element):
    """The paths and values of the innermost elements below this one."""
    for child in element:
        name = child.tag.rpartition("}")[2]
        yield from [(f"{name}/{path}", value) for path, value in leaves(child)] or [(name, child.text or "")]


def every_xml_element_is_implemented_rejected_or_harmless(w):
    problems = []
    for name in supported():
        shape = MODEL.operation_model(name).input_shape
        payload = shape.members.get(shape.serialization.get("payload"))
        if payload is None or payload.type_name != "structure":
            continue
        fixture, covered = Fixture(w), set()
        for path, document in FAILING.get(name, {}).items():
            covered.add(path)
            if not failed(fixture.send(name, body=document)):
                problems.append(f"{name}: {path} is ignored")
        succeeded(fixture.send(name))
        for document in ROUND_TRIPS.get(name, []):
            succeeded(fixture.send(name, body=document))
            sent = set(leaves(ElementTree.fromstring(fixture.fill(document))))
            returned = set(leaves(ElementTree.fromstring(fixture.send(name, body="", method="GET")[1])))
            problems += [f"{name}: {path} is not stored" for path, _ in sent - returned]
            covered |= {path for path, _ in sent}
        for path in model_paths(payload):
            if path.rpartition("/")[2] not in HARMLESS_ELEMENTS and not any(f"{path}/".startswith(f"{known}/") for known in covered):
                problems.append(f"{name}: {path} is in no table of this test")
    assert not problems, "\n".join(problems)


CHECKS = [
    unsupported_operations_fail_and_change_nothing,
    unsupported_subresources_are_not_mistaken_for_the_object,
    every_header_is_implemented_rejected_or_harmless,
    every_xml_element_is_implemented_rejected_or_harmless,
]

if __name__ == "__main__":
    sys.exit(run_checks(CHECKS, __doc__))

"""Sends the same requests with the same keys to MinIO and to tenfour, and compares which are allowed.

usage: minio_rights.py MINIO_URL ROOT_KEY ROOT_SECRET TENFOUR_URL ROOT_KEY ROOT_SECRET SECRET ACCESS_KEY...
"""

import sys
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

BUCKETS = ("data", "web-logs")
# The last key ends like the name of a bucket that a policy allows by a wildcard.
OBJECTS = (("data", "alice/a"), ("data", "Alice/a"), ("data", "alice-expiring/a"), ("web-logs", "a"), ("data", "web-logs"))
SESSION = boto3.Session()

Requests = dict[str, tuple[str, dict[str, Any]]]


def connect(service: str, endpoint: str, access_key: str, secret_key: str) -> Any:
    # MinIO may close the connection after it has denied a request with a body.
    config = Config(retries={"total_max_attempts": 4}, read_timeout=60)
    client = SESSION.client(service, "us-east-1", endpoint_url=endpoint, aws_access_key_id=access_key, aws_secret_access_key=secret_key, config=config)
    # Reconnect at once, where boto3 would sleep for up to a second.
    client.meta.events.register_first("needs-retry.s3", lambda attempts, caught_exception, **_: 0 if caught_exception and attempts == 1 else None)
    return client


def prepare(root: Any) -> Requests:
    """Creates the buckets and objects, and returns the requests by name. No request affects whether another is allowed."""
    requests: Requests = {}
    for bucket in BUCKETS:
        root.create_bucket(Bucket=bucket)
        root.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        for operation in ("list_objects_v2", "list_object_versions", "get_bucket_location", "get_bucket_policy", "delete_bucket_tagging"):
            requests[f"{operation} {bucket}"] = (operation, {"Bucket": bucket})
    requests["list_objects_v2 data/alice/"] = ("list_objects_v2", {"Bucket": "data", "Prefix": "alice/"})
    for bucket, key in OBJECTS:
        current = {"Bucket": bucket, "Key": key}
        version = current | {"VersionId": root.put_object(**current)["VersionId"]}
        absent = {"Bucket": bucket, "Key": f"{key}-absent"}
        for name, operation, arguments in (
            ("get", "get_object", current),
            ("get version", "get_object", version),
            ("get version's tags", "get_object_tagging", version),
            ("put", "put_object", current),
            ("put with tags", "put_object", current | {"Tagging": "a=b"}),
            ("put tags", "put_object_tagging", current | {"Tagging": {"TagSet": [{"Key": "a", "Value": "b"}]}}),
            ("delete", "delete_object", absent),
            ("delete version", "delete_object", version | absent),
        ):
            requests[f"{name} {bucket}/{key}"] = (operation, arguments)
    return requests


def is_allowed(client: Any, operation: str, arguments: dict[str, Any]) -> bool:
    try:
        response = getattr(client, operation)(**arguments)
    except ClientError as error:
        status = error.response["ResponseMetadata"]["HTTPStatusCode"]
        assert status in (403, 404), (operation, arguments, error.response)
        return bool(status == 404)
    if "Body" in response:
        response["Body"].read()
    return True


def main() -> None:
    servers = [(sys.argv[index], prepare(connect("s3", *sys.argv[index : index + 3]))) for index in (1, 4)]
    secret_key, *access_keys = sys.argv[7:]
    differences, keys_without_rights = [], set()
    for access_key in access_keys:
        allowed = []
        for endpoint, requests in servers:
            client = connect("s3", endpoint, access_key, secret_key)
            allowed.append({name for name, request in requests.items() if is_allowed(client, *request)})
        in_minio, here = allowed
        print(f"{access_key}: {len(in_minio)} of {len(requests)} requests allowed by MinIO, {len(here)} here")
        differences += [f"{access_key} gained: {name}" for name in sorted(here - in_minio)]
        differences += [f"{access_key} lost: {name}" for name in sorted(in_minio - here)]
        if not here:
            keys_without_rights.add(access_key)
    assert not differences, "\n".join(differences)
    assert keys_without_rights == {"nobody", "reader-off", "retired", "retired-job", "suspended"}, keys_without_rights
    for administrator in ("ops", "root-job"):
        assert not is_allowed(connect("iam", sys.argv[4], administrator, secret_key), "list_users", {})


main()

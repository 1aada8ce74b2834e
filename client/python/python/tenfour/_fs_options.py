"""Translates the options of s3fs to those of the client. An option that cannot be honoured raises ``TypeError``; ``None`` means that it is not set."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from datetime import UTC, datetime
from email.utils import format_datetime
from typing import Any

from ._client import META, Client, _stored_headers
from ._encryption import METHOD

CLIENT_OPTIONS = frozenset(inspect.signature(Client).parameters)
CLIENT_ALIASES = {
    "key": "access_key",
    "username": "access_key",
    "aws_access_key_id": "access_key",
    "secret": "secret_key",
    "password": "secret_key",
    "aws_secret_access_key": "secret_key",
    "token": "session_token",
    "aws_session_token": "session_token",
    "region_name": "region",
    "endpoint_url": "http",
}
# Options of s3fs with the only value that this file system supports.
FIXED_OPTIONS = {"anon": False, "requester_pays": False, "use_ssl": True}
# These tune caches and concurrency that this file system lacks or sets by itself. They cannot change a result.
FILE_SYSTEM_HINTS = frozenset({"use_listings_cache", "listings_expiry_time", "max_paths", "asynchronous", "loop", "batch_size", "max_concurrency"})
CALL_HINTS = frozenset({"refresh", "batch_size", "max_concurrency", "chunksize", "fill_cache"})

# What a copy takes from its source.
CONTENT_HEADERS = {
    "CacheControl": "cache-control",
    "ContentDisposition": "content-disposition",
    "ContentEncoding": "content-encoding",
    "ContentLanguage": "content-language",
    "ContentType": "content-type",
    "Expires": "expires",
    "Tagging": "x-amz-tagging",
}
STORAGE_HEADERS = {
    "BucketKeyEnabled": f"{METHOD}-bucket-key-enabled",
    "ObjectLockLegalHoldStatus": "x-amz-object-lock-legal-hold",
    "ObjectLockMode": "x-amz-object-lock-mode",
    "ObjectLockRetainUntilDate": "x-amz-object-lock-retain-until-date",
    "SSEKMSEncryptionContext": f"{METHOD}-context",
    "SSEKMSKeyId": f"{METHOD}-aws-kms-key-id",
    "ServerSideEncryption": METHOD,
    "StorageClass": "x-amz-storage-class",
}


def client_options(options: Mapping[str, Any]) -> dict[str, Any]:
    given = [*options.items(), *(options.get("client_kwargs") or {}).items()]
    arguments: dict[str, Any] = {}
    for name, value in given:
        if value is None or name == "client_kwargs" or name in FILE_SYSTEM_HINTS or FIXED_OPTIONS.get(name) == value or value == {}:
            continue
        argument = CLIENT_ALIASES.get(name, name)
        if argument not in CLIENT_OPTIONS:
            raise TypeError(f"the tenfour file system does not support the option {name!r}: see the arguments of tenfour.Client")
        if arguments.setdefault(argument, value) != value:
            raise TypeError(f"the option {name!r} contradicts another that sets {argument!r}")
        if name == "endpoint_url" and not options.get("endpoints"):
            # As for AWS_ENDPOINT_URL, which may also be https.
            arguments.setdefault("discover", options.get("discover") is not False)
    return arguments


def reject_options(options: Mapping[str, Any]) -> None:
    """Checks the options that a call has not consumed."""
    for name, value in options.items():
        if value is not None and name not in CALL_HINTS and FIXED_OPTIONS.get(name) != value and (name, value) != ("acl", False):
            raise TypeError(f"the tenfour file system does not support the argument {name!r} in this call")


def write_headers(options: Mapping[str, Any]) -> dict[str, str]:
    """Returns the headers for a new object. ``options`` are those of boto3's or the client's ``put_object``."""
    rest = {name: value for name, value in options.items() if value is not None}
    headers = dict(_stored_headers(*(rest.pop(name, None) for name in ("metadata", "content_type", "headers", "encryption"))))
    headers.update(_stored_headers(rest.pop("Metadata", None)))
    for name, header in (CONTENT_HEADERS | STORAGE_HEADERS).items():
        if name in rest:
            headers[header] = _to_header_value(name, rest.pop(name))
    reject_options(rest)
    return headers


def is_content_header(name: str) -> bool:
    return name.startswith(META) or name in CONTENT_HEADERS.values()


def _to_header_value(name: str, value: Any) -> str:
    if isinstance(value, datetime):
        time = value.astimezone(UTC) if value.tzinfo else value.replace(tzinfo=UTC)
        return format_datetime(time, usegmt=True) if name == "Expires" else time.strftime("%Y-%m-%dT%H:%M:%SZ")
    if isinstance(value, bool):
        return str(value).lower()
    if not isinstance(value, str):
        raise TypeError(f"{name} must be a string, not {type(value).__name__}")
    return value

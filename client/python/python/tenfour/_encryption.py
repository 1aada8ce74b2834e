"""Server-side encryption options, and their S3 request headers."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, TypeAlias

__all__ = ["Encryption", "KmsKey", "METHOD", "headers_of"]

METHOD = "x-amz-server-side-encryption"


@dataclass(frozen=True)
class KmsKey:
    """A key for SSE-KMS."""

    id: str
    context: Mapping[str, str] | None = None
    """The encryption context, which the key service binds to the object's data key."""
    bucket_key: bool = False
    """Whether to use a bucket key, which reduces requests to the key service."""


Encryption: TypeAlias = Literal["AES256", "aws:kms"] | KmsKey


def headers_of(encryption: Encryption | None) -> list[tuple[str, str]]:
    """Returns the headers that request this encryption in a PUT."""
    if encryption is None:
        return []
    if not isinstance(encryption, KmsKey):
        if encryption in ("AES256", "aws:kms"):
            return [(METHOD, encryption)]
        raise ValueError(f"invalid encryption {encryption!r}: must be AES256, aws:kms or a tenfour.KmsKey")
    headers = [(METHOD, "aws:kms"), (f"{METHOD}-aws-kms-key-id", encryption.id)]
    if encryption.context is not None:
        context = json.dumps(dict(encryption.context)).encode()
        headers.append((f"{METHOD}-context", base64.b64encode(context).decode()))
    if encryption.bucket_key:
        headers.append((f"{METHOD}-bucket-key-enabled", "true"))
    return headers

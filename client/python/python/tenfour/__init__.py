"""Client for tenfour, an erasure-coded S3 object store. Transfers objects over RDMA directly to and from your memory, and falls back to HTTP.

>>> import tenfour
>>> client = tenfour.Client()  # configured like the AWS CLI
>>> client.create_bucket("photos")
>>> client.put_object("photos", "hello", b"hello")
>>> client.get_object("photos", "hello")
b'hello'
>>> client.put_object_numpy("photos", "step-1", array)
>>> array = client.get_object_numpy("photos", "step-1")
>>> client.get_object_into("photos", "step-1", array)

A client is thread-safe. Calls release the GIL while they wait, and Ctrl-C interrupts them.
"""

from ._appender import Appender
from ._async import AsyncAppender, AsyncClient, AsyncObjectHandle
from ._client import Appended, BatchRead, Bucket, Client, ItemRead, Listing, ObjectInfo, Read, Stored, Upload, Version
from ._encryption import KmsKey
from ._handle import ObjectHandle
from ._native import set_timeout_scale
from ._native import transports as _transports
from ._reader import ObjectReader
from ._writer import ObjectWriter
from .errors import (
    AccessDenied,
    BufferTooSmall,
    Busy,
    Corrupt,
    Error,
    InvalidRequest,
    InvalidWriteOffset,
    NotFound,
    OutcomeUnknown,
    PreconditionFailed,
    ProtocolError,
    Unreachable,
)

__all__ = [
    "AccessDenied",
    "Appended",
    "Appender",
    "AsyncAppender",
    "AsyncClient",
    "AsyncObjectHandle",
    "BatchRead",
    "Bucket",
    "BufferTooSmall",
    "Busy",
    "Client",
    "Corrupt",
    "Error",
    "InvalidRequest",
    "InvalidWriteOffset",
    "ItemRead",
    "KmsKey",
    "Listing",
    "NotFound",
    "ObjectHandle",
    "ObjectInfo",
    "ObjectReader",
    "ObjectWriter",
    "OutcomeUnknown",
    "PreconditionFailed",
    "ProtocolError",
    "Read",
    "Stored",
    "Unreachable",
    "Upload",
    "Version",
    "set_timeout_scale",
    "transports",
]


def transports() -> dict[str, str | None]:
    """Maps each transport of this build to ``None`` if it is usable on this machine, or else to the reason why it is not."""
    return dict(_transports())

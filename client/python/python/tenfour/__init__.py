"""Client of tenfour, an erasure-coded S3 object store: S3 over RDMA into memory that you own, and over HTTP where there is no RDMA.

>>> import tenfour
>>> client = tenfour.Client("shm:/run/tenfour/gateway-1.s3", http="http://127.0.0.1:9000")
>>> client.create_bucket("photos")
>>> client.put_object("photos", "hello", b"hello")
>>> client.get_object("photos", "hello")
b'hello'
>>> client.put_object_numpy("photos", "step-1", array)
>>> array = client.get_object_numpy("photos", "step-1")
>>> client.get_object_into("photos", "step-1", array)

Waiting releases Python's global lock, Ctrl-C ends it, and one client serves any number of threads.
"""

from ._async import AsyncClient, AsyncObjectHandle
from ._client import BatchRead, Bucket, Client, ItemRead, Listing, ObjectInfo, Read, Stored, Version
from ._encryption import KmsKey
from ._handle import ObjectHandle
from ._native import set_timeout_scale
from ._native import transports as _transports
from .errors import (
    AccessDenied,
    BufferTooSmall,
    Busy,
    Corrupt,
    Error,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    PreconditionFailed,
    ProtocolError,
    Unreachable,
)

__all__ = [
    "AccessDenied",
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
    "ItemRead",
    "KmsKey",
    "Listing",
    "NotFound",
    "ObjectHandle",
    "ObjectInfo",
    "OutcomeUnknown",
    "PreconditionFailed",
    "ProtocolError",
    "Read",
    "Stored",
    "Unreachable",
    "Version",
    "set_timeout_scale",
    "transports",
]


def transports() -> dict[str, str | None]:
    """What this build knows to carry calls, each with the reason why this machine cannot use it, or ``None`` if it can."""
    return dict(_transports())

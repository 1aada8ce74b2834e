"""Exceptions.

Invalid arguments raise the built-in ``TypeError``, ``ValueError`` and ``BufferError``. Every other failure is an :class:`Error`.
"""

from __future__ import annotations

__all__ = [
    "AccessDenied",
    "BufferTooSmall",
    "Busy",
    "Corrupt",
    "Error",
    "InvalidRequest",
    "InvalidWriteOffset",
    "NotFound",
    "OutcomeUnknown",
    "PreconditionFailed",
    "ProtocolError",
    "Unreachable",
]


class Error(Exception):
    """Base class of all errors of the store and the network.

    ``code`` is the S3 error code, or ``None`` if there is none. ``is_retryable`` is true if the same call may succeed later; the client has already
    used up its own retries (``retry_timeout``, ``attempts``).
    """

    code: str | None
    is_retryable: bool
    _is_named = False

    def __init__(self, message: str, code: str | None = None, is_retryable: bool = False) -> None:
        super().__init__(message)
        self.code = code
        self.is_retryable = is_retryable


class NotFound(Error):
    """The bucket, object or version does not exist."""


class AccessDenied(Error):
    """Permission was denied, or the credentials are invalid."""


class PreconditionFailed(Error):
    """``if_match`` or ``only_if_absent`` was not satisfied, or a handle's version is gone (``StaleHandle``)."""


class InvalidRequest(Error):
    """The request or the client's configuration is invalid, for example a range outside the object."""


class InvalidWriteOffset(InvalidRequest):
    """The offset of an append is not the object's size, for example because another writer has appended first."""


class BufferTooSmall(InvalidRequest, ValueError):
    """The data does not fit in the buffer. The buffer's contents are unspecified."""


class Unreachable(Error):
    """No gateway is reachable, or the connection failed before the call had any effect."""


class Busy(Error):
    """The gateway is overloaded, or the client's buffer pool is exhausted."""


class OutcomeUnknown(Error):
    """The connection failed, and the change was applied either completely or not at all. Read the object to check, or repeat the call."""


class Corrupt(Error):
    """Data was corrupted in transit, for example because another thread modified the buffer during the call."""


class ProtocolError(Error):
    """The peer violated the protocol, or is not a gateway that knows this user."""


def with_key(error: Error, key: str) -> Error:
    """Names the key in the error's message, once."""
    if not error._is_named:
        error._is_named = True
        error.args = (f"{error} (key {key!r})",)
    return error


class NamingKey:
    """Applies :func:`with_key` to the errors of a block."""

    def __init__(self, key: str) -> None:
        self._key = key

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, Error):
            with_key(error, self._key)

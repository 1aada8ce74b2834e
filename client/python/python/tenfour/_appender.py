"""Streams of appends to one object."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ._native import NativeAppender
from ._numpy import as_memory

if TYPE_CHECKING:
    from typing_extensions import Buffer

    from ._client import Array, DeviceArray

__all__ = ["Appender", "check_at_least"]


class Appender:
    """An ordered stream of appends to one object, as returned by :meth:`tenfour.Client.appender`. Any number of threads may use it.

    A record is stored completely or not at all, and only if all earlier records are. Retries never duplicate it. Once a request has failed for good,
    the queue is discarded, and calls raise that error: :class:`tenfour.InvalidWriteOffset` if another writer has changed the object.

    Close the appender before its client, or queued records may be lost. A ``with`` block does that, and waits for them even if it raises.
    """

    def __init__(self, native: NativeAppender, bucket: str, key: str) -> None:
        self._native = native
        self.bucket = bucket
        self.key = key

    @property
    def end_offset(self) -> int:
        """The offset at which the next record will start."""
        return self._native.end_offset()

    @property
    def durable_offset(self) -> int:
        """The offset up to which all records are durable and visible."""
        return self._native.durable_offset()

    def append(self, record: Buffer | Array | DeviceArray) -> int:
        """Copies a record from host memory into the queue, and returns the offset of its end. Waits only while the queue is full."""
        return self._native.append(as_memory(record))

    def wait_durable(self, offset: int) -> int:
        """Waits until the records up to ``offset`` are durable, and returns the durable offset. Interrupting the wait does not withdraw them."""
        check_at_least("offset", offset, 0)
        return self._native.wait_durable(offset)

    def flush(self) -> int:
        """Waits until all records queued so far are durable, and returns the durable offset."""
        return self.wait_durable(self.end_offset)

    def close(self) -> None:
        """Flushes, and rejects further records."""
        self._native.close()

    def __enter__(self) -> Appender:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __reduce__(self) -> str:
        raise TypeError("an appender cannot be pickled: pass the client, and open the appender in the other process")

    def __repr__(self) -> str:
        return f"<tenfour.Appender bucket={self.bucket!r} key={self.key!r} durable_offset={self.durable_offset} end_offset={self.end_offset}>"


def check_at_least(name: str, value: int, minimum: int) -> None:
    if value < minimum:
        raise ValueError(f"{name} must be at least {minimum}, got {value}")

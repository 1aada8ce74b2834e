"""Open objects: handles that read any range of one version."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Literal, TypeAlias, TypeVar

from ._native import Call, NativeHandle
from ._numpy import as_destination
from .errors import NamingKey

if TYPE_CHECKING:
    from typing_extensions import Buffer

    from ._client import Array, CudaArray, DeviceArray, Memory, ObjectInfo

__all__ = ["ObjectHandle", "ReadMode"]

T = TypeVar("T")
ReadMode: TypeAlias = Literal["mapped", "rdma-read", "request", "unpinned", "closed"]


class ObjectHandle:
    """An open version of an object, as returned by :meth:`tenfour.Client.open`. Any number of threads may read through it.

    A read returns bytes of that version, even after an overwrite, or raises. If the version is no longer available, the error is
    :class:`tenfour.PreconditionFailed` with the code ``StaleHandle``. A handle belongs to the process that opened it, and is closed when it is
    garbage-collected.
    """

    def __init__(self, native: NativeHandle, bucket: str, key: str, info: ObjectInfo) -> None:
        self._native = native
        self.bucket = bucket
        self.key = key
        self.info = info

    @property
    def size(self) -> int:
        return self.info.size

    @property
    def mode(self) -> ReadMode:
        """How reads are served now: from shared memory (``mapped``), by ``rdma-read``, by ``request``, by conditional GETs (``unpinned``), or ``closed``."""
        return self._native.mode()

    def load(self) -> None:
        """Has the gateway load the object for one-sided reads. If it cannot, raises an error with the code ``OneSidedUnavailable`` and the reason."""
        self._native.load()

    def read(self, offset: int = 0, length: int | None = None) -> bytes:
        """Returns ``length`` bytes from ``offset``, by default all of them. Like ``os.pread``, returns fewer at the end of the object."""
        _check_range(offset, length)
        result = self._native.read(offset, length)
        return result if isinstance(result, bytes) else self._wait(result)

    def read_into(self, offset: int, buffer: Buffer | Array | DeviceArray | CudaArray) -> int:
        """Fills a contiguous buffer or GPU array from ``offset``. Returns the number of bytes read, which is less only at the end of the object."""
        if offset < 0:
            raise ValueError(f"offset must not be negative, got {offset}")
        result = self._native.read_into(offset, as_destination(buffer))
        return result if isinstance(result, int) else self._wait(result)

    def read_each_into(self, items: Iterable[tuple[int, Memory]]) -> list[int]:
        """Like :meth:`read_into` for each ``(offset, buffer)``, 16 at a time. The buffers must not overlap. Raises the first error."""
        return self._wait(self._prepare_reads(items))

    def _wait(self, call: Call[T]) -> T:
        with NamingKey(self.key):
            return call.wait()

    def _prepare_reads(self, items: Iterable[tuple[int, Memory]]) -> Call[list[int]]:
        reads = [(offset, as_destination(buffer)) for offset, buffer in items]
        for offset, _ in reads:
            _check_range(offset, None)
        return self._native.read_each_into(reads)

    def view(self, offset: int = 0, length: int | None = None) -> memoryview:
        """Like :meth:`read`, but without a copy if the object is mapped. The view is read-only, and stays valid after the handle is closed."""
        _check_range(offset, length)
        mapped_range = self._native.try_view(offset, length)
        return memoryview(self.read(offset, length) if mapped_range is None else mapped_range)

    def close(self) -> None:
        """Releases the version. Later reads raise an error with the code ``NoSuchHandle``."""
        self._native.close()

    def __enter__(self) -> ObjectHandle:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __reduce__(self) -> str:
        raise TypeError("a handle cannot be pickled: pass the client, and open the object in the other process")

    def __repr__(self) -> str:
        return f"<tenfour.ObjectHandle bucket={self.bucket!r} key={self.key!r} size={self.size}>"


def _check_range(offset: int, length: int | None) -> None:
    if offset < 0 or (length is not None and length < 0):
        raise ValueError(f"offset and length must not be negative, got {offset} and {length}")

"""A file that streams into an object of unknown size."""

from __future__ import annotations

import contextlib
import io
import os
import sys
import threading
from collections import deque
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from ._client import Client, Stored, Upload
from ._closing import CloseGuard, warn_unclosed
from ._encryption import Encryption
from ._numpy import as_memory
from .errors import Error

__all__ = ["ObjectWriter"]

PART_BYTES_MIN = 5 << 20
PART_BYTES_MAX = 5 << 30
# An upload has at most 10,000 parts. With this growth, even the smallest parts add up to almost 5 TiB.
PARTS_PER_DOUBLING = 1000


class ObjectWriter(io.BufferedIOBase):
    """A binary file that uploads parts while it is written, and publishes the object atomically when it is closed.

    >>> with tenfour.ObjectWriter(client, "checkpoints", "model.pt") as file:
    ...     torch.save(state, file)

    Nothing is published if the ``with`` block raises, if a write has failed, or if the file is dropped without being closed. ``flush`` makes nothing
    durable. A file of at most one part is stored with :meth:`Client.put_object`, which describes the other options.

    :param part_bytes: Size of the first 1,000 parts, 5 MiB to 5 GiB. It doubles after every 1,000.
    :param threads: Maximum number of parts in flight. The file holds at most ``threads + 1`` parts in memory.
    """

    stored: Stored | None = None
    """The result, once the object is published."""
    mode = "wb"
    _process: int | None = None

    def __init__(
        self,
        client: Client,
        bucket: str,
        key: str,
        *,
        metadata: Mapping[str, str] | None = None,
        content_type: str | None = None,
        if_match: str | None = None,
        only_if_absent: bool = False,
        headers: Mapping[str, str] | None = None,
        encryption: Encryption | None = None,
        part_bytes: int = 16 << 20,
        threads: int = 4,
    ) -> None:
        if not PART_BYTES_MIN <= part_bytes <= PART_BYTES_MAX:
            raise ValueError(f"part_bytes must be between 5 MiB and 5 GiB, got {part_bytes}")
        if threads < 1:
            raise ValueError(f"threads must be at least 1, got {threads}")
        if if_match is not None and only_if_absent:
            raise ValueError("if_match and only_if_absent are mutually exclusive")
        self._client = client.in_this_process()
        self._bucket = bucket
        self._key = key
        self._attributes: dict[str, Any] = {"metadata": metadata, "content_type": content_type, "headers": headers, "encryption": encryption}
        self._conditions: dict[str, Any] = {"if_match": if_match, "only_if_absent": only_if_absent}
        self._part_bytes = part_bytes
        self._threads = threads
        self._pool = ThreadPoolExecutor(threads, "tenfour-writer")
        self._lock = threading.RLock()
        self._upload: Upload | None = None
        self._in_flight: deque[tuple[bytearray, Future[None]]] = deque()
        self._parts = 0
        self._buffer = bytearray()
        self._buffered_bytes = 0
        self._size = 0
        self._failure: BaseException | None = None
        self._close_error: BaseException | None = None
        self._guard = CloseGuard(key)
        self._process = os.getpid()

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._size

    def write(self, data: Any) -> int:
        """Copies a contiguous buffer, array or CPU tensor. Waits while ``threads`` parts are in flight, and raises the error of an earlier part."""
        with self._operation():
            view = memoryview(as_memory(data))
            rest = view.cast("B") if view.nbytes else memoryview(b"")
            while rest:
                if self._buffered_bytes == self._part_bytes:
                    self._send_part()
                chunk = rest[: self._part_bytes - self._buffered_bytes]
                if self._buffered_bytes == len(self._buffer):
                    self._buffer += chunk
                else:
                    memoryview(self._buffer)[self._buffered_bytes : self._buffered_bytes + len(chunk)] = chunk
                self._buffered_bytes += len(chunk)
                rest = rest[len(chunk) :]
            self._size += view.nbytes
            return view.nbytes

    def close(self) -> None:
        """Publishes the object, or raises. When the call returns, the object is durable and visible, unless the file was aborted."""
        if not self._guard.skips_close() and (self.closed or not self._guard.discard_if_block_failed(self.abort)):
            self._publish()

    def _publish(self) -> None:
        if self._close_error is not None:
            raise self._close_error
        if self.closed:
            return
        try:
            self._upload_rest()
            with self._operation():
                if self._upload is None:
                    self.stored = self._client.put_object(self._bucket, self._key, self._buffer, **self._attributes, **self._conditions)
                else:
                    self.stored = self._upload.complete(**self._conditions)
                    self._upload = None
        except BaseException as error:
            self._close_error = error
            raise
        finally:
            self.abort()

    def abort(self) -> None:
        """Closes the file without publishing it, and deletes its parts if a gateway is reachable."""
        # A forked child must leave the upload to its parent.
        if self._process == os.getpid():
            with self._lock:
                super().close()
                self._release()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self._publish()
            return
        self.abort()
        # torch.save replaces the error of a write with one about its position in the archive.
        if kind is RuntimeError and self._failure is not None:
            raise self._failure

    def __del__(self) -> None:
        if not sys.is_finalizing():
            if self._process == os.getpid() and not self.closed and self._failure is None:
                warn_unclosed(self._key)
            self.abort()

    def _dealloc_warn(self, _wrapper: object) -> None:
        self._guard.is_wrapper_dropped = True

    @contextlib.contextmanager
    def _operation(self) -> Iterator[None]:
        """After a failure the data has a gap, so every later operation fails too, even if the caller has caught the error."""
        if self._process != os.getpid():
            raise OSError(f"{self._key!r} was opened before a fork, and only the parent can write it")
        with self._lock:
            if self.closed:
                raise ValueError("I/O operation on closed file")
            if self._failure is not None:
                raise self._failure
            try:
                yield
            except BaseException as error:
                self._failure = error
                self._release()
                raise

    def _send_part(self) -> None:
        if self._upload is None:
            # The ETag of an object in parts is no MD5 of its data anyway.
            self._upload = self._client.create_upload(self._bucket, self._key, etag="fast", **self._attributes)
        spare = bytearray()
        if self._in_flight and (len(self._in_flight) == self._threads or self._in_flight[0][1].done()):
            spare, oldest = self._in_flight.popleft()
            oldest.result()
        self._parts += 1
        data = memoryview(self._buffer)[: self._buffered_bytes]
        if threading.main_thread().is_alive():
            self._in_flight.append((self._buffer, self._pool.submit(self._upload.put_part, self._parts, data)))
        else:
            # Executors accept no work once the main thread has ended, as in an atexit handler.
            self._upload.put_part(self._parts, data)
        if self._parts % PARTS_PER_DOUBLING == 0:
            self._part_bytes = min(2 * self._part_bytes, PART_BYTES_MAX)
        # A buffer that has been sent may still be registered with an RDMA device, so it cannot grow.
        self._buffer = spare if len(spare) == self._part_bytes else bytearray()
        self._buffered_bytes = 0

    def _upload_rest(self) -> None:
        """If the file has parts, uploads the last one and frees the buffers. No write may follow."""
        with self._operation():
            if self._upload is None:
                return
            if self._buffered_bytes:
                self._send_part()
            self._buffer = bytearray()
            while self._in_flight:
                self._in_flight.popleft()[1].result()

    def _release(self) -> None:
        # Parts in flight own their buffers, and fail once the upload is aborted.
        self._pool.shutdown(wait=False, cancel_futures=True)
        self._in_flight.clear()
        self._buffer = bytearray()
        upload = self._upload
        self._upload = None
        if upload is not None:
            with contextlib.suppress(Error):
                upload.abort()

"""A seekable file over an open object, with read-ahead."""

from __future__ import annotations

import io
import os
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING

from ._client import Client
from ._handle import ObjectHandle

if TYPE_CHECKING:
    from typing_extensions import Buffer

__all__ = ["ObjectReader"]

BUFFER_BYTES = 64 << 10
READ_AHEAD_BYTES = 16 << 20
# Reads of at least this size go straight into the caller's memory, in concurrent requests of this size.
DIRECT_BYTES = 8 << 20
BLOCKS_PER_WINDOW = 4


class ObjectReader(io.BufferedReader):
    """A seekable binary file that reads one version of an object, through its attribute ``handle``, an :class:`ObjectHandle`.

    >>> with tenfour.ObjectReader(client, "checkpoints", "model.pt") as file:
    ...     state = torch.load(file)

    The read-ahead grows while reads are sequential, up to ``read_ahead_bytes``; 0 turns it off. Reads of 8 MiB and more go straight into your buffer.
    Like a handle, the file belongs to the process that opened it.
    """

    def __init__(self, client: Client, bucket: str, key: str, *, version_id: str | None = None, read_ahead_bytes: int = READ_AHEAD_BYTES) -> None:
        if read_ahead_bytes < 0:
            raise ValueError(f"read_ahead_bytes must not be negative, got {read_ahead_bytes}")
        self.handle = client.in_this_process().open(bucket, key, version_id=version_id)
        super().__init__(_ReadAhead(self.handle, read_ahead_bytes), BUFFER_BYTES)


class _ReadAhead(io.RawIOBase):
    """``io.BufferedReader`` serializes the calls, and repeats short reads."""

    mode = "rb"

    def __init__(self, handle: ObjectHandle, window_bytes_max: int) -> None:
        self._handle = handle
        self._window_bytes_max = window_bytes_max
        self._process = os.getpid()
        self._pool = ThreadPoolExecutor(BLOCKS_PER_WINDOW, "tenfour-reader")
        self._position = 0
        # The byte range of the current run of sequential reads.
        self._run = range(0)
        # Consecutive ranges that have been requested.
        self._blocks: deque[tuple[range, Future[bytes]]] = deque()

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._handle.size}
        if whence not in origins or origins[whence] + offset < 0:
            # As for a local file; zipfile depends on the type.
            raise OSError(f"invalid seek in {self._handle.key!r}: offset {offset}, whence {whence}")
        self._position = origins[whence] + offset
        return self._position

    def readall(self) -> bytes:
        data = self._handle.read(self._position)
        self._position += len(data)
        return data

    def readinto(self, buffer: Buffer) -> int:
        if self._process != os.getpid():
            raise OSError(f"{self._handle.key!r} was opened before a fork: open it again in this process")
        start = self._position
        target = memoryview(buffer).cast("B")[: max(self._handle.size - start, 0)]
        if not target:
            return 0
        while self._blocks and start not in self._blocks[0][0]:
            self._blocks.popleft()[1].cancel()
        is_sequential = bool(self._blocks) or start == self._run.stop
        if self._blocks:
            count = self._copy_from_block(target)
        elif len(target) <= DIRECT_BYTES:
            count = self._handle.read_into(start, target)
        else:
            offsets = range(0, len(target), DIRECT_BYTES)
            count = sum(self._handle.read_each_into([(start + offset, target[offset : offset + DIRECT_BYTES]) for offset in offsets]))
        self._position += count
        # A run starts after its first read, so that a random read, which BufferedReader splits in two, causes no read-ahead.
        self._run = range(self._run.start if is_sequential and len(target) < DIRECT_BYTES else self._position, self._position)
        if len(self._run) > 2 * BUFFER_BYTES:
            self._request_blocks(min(2 * len(self._run), self._window_bytes_max))
        return count

    def _copy_from_block(self, target: memoryview) -> int:
        # A block that failed stays removed, so that the next read tries again.
        extent, future = self._blocks.popleft()
        data = memoryview(future.result())[self._position - extent.start :][: len(target)]
        self._blocks.appendleft((extent, future))
        target[: len(data)] = data
        return len(data)

    def _request_blocks(self, window_bytes: int) -> None:
        block_bytes = max(window_bytes // BLOCKS_PER_WINDOW, BUFFER_BYTES)
        start = self._blocks[-1][0].stop if self._blocks else self._position
        while start < self._handle.size and start + block_bytes <= self._position + window_bytes:
            try:
                future = self._pool.submit(self._handle.read, start, block_bytes)
            except RuntimeError:
                # Executors accept no work once the main thread has ended.
                return
            self._blocks.append((range(start, start + block_bytes), future))
            start += block_bytes

    def close(self) -> None:
        super().close()
        if self._process == os.getpid():
            self._pool.shutdown(wait=False, cancel_futures=True)
            self._blocks.clear()
            self._handle.close()

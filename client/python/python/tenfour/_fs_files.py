"""The files of :mod:`tenfour.fs`."""

from __future__ import annotations

import io
import os
import sys
from typing import Any

from fsspec.spec import AbstractBufferedFile  # type: ignore[import-not-found, import-untyped, unused-ignore]

from ._closing import CloseGuard, warn_unclosed
from ._encryption import METHOD
from ._fs_errors import file_errors
from ._fs_paths import Location, object_details
from ._reader import READ_AHEAD_BYTES, ObjectReader
from ._writer import PART_BYTES_MIN, ObjectWriter
from .errors import Error, InvalidWriteOffset, NotFound, PreconditionFailed


class ReadFile(AbstractBufferedFile):  # type: ignore[misc, unused-ignore]
    """Reads one version of an object through an :class:`tenfour.ObjectReader`, whose read-ahead replaces fsspec's cache unless ``cache_type`` is given.

    In a forked child, and if the user has no handles left, it uses conditional GETs instead.
    """

    loc: int
    _reader: ObjectReader | None = None

    def __init__(self, fs: Any, location: Location, block_size: int | None, **options: Any) -> None:
        self._process = os.getpid()
        self._uses_cache = "cache_type" in options
        self._location = location
        bucket, key, self.version_id = location
        read_ahead_bytes = block_size if isinstance(block_size, int) else READ_AHEAD_BYTES
        with file_errors(location.name):
            try:
                self._reader = ObjectReader(fs.client, bucket, key, version_id=self.version_id, read_ahead_bytes=read_ahead_bytes)
                self.object_info = self._reader.handle.info
            except Error as error:
                if error.code != "TooManyHandles":
                    raise
                self.object_info = fs.client.head_object(bucket, key, version_id=self.version_id)
        self.details = object_details(location.name, self.object_info)
        # The base class pickles the version with the other options.
        super().__init__(fs, location.name, "rb", block_size or "default", version_id=self.version_id, **options)

    def read(self, length: int | None = -1) -> Any:
        # BufferedReader allocates the requested length, however short the file is.
        return self._call_reader("read", -1 if length is None or not 0 <= length <= self.size else int(length))

    def readinto(self, buffer: Any) -> Any:
        return self._call_reader("readinto", buffer)

    def readline(self, *size: int) -> Any:
        return self._call_reader("readline", *size)

    def _call_reader(self, method: str, *arguments: Any) -> Any:
        try:
            if self._reader is None or self._process != os.getpid() or self._uses_cache:
                return getattr(super(), method)(*arguments)
            self._reader.seek(self.loc)
            result = getattr(self._reader, method)(*arguments)
        except PreconditionFailed as error:
            raise OSError(f"{self.path} was replaced or appended to while it was read") from error
        except Error:
            # A context manager around every read would take longer than a small read does.
            with file_errors(self.path):
                raise
        self.loc = self._reader.tell()
        return result

    def _fetch_range(self, start: int, end: int) -> Any:
        with file_errors(self.path):
            if self._reader is not None and self._process == os.getpid():
                return self._reader.handle.read(start, max(end - start, 0))
            return self.fs._read(self._location, start, end, self.details["ETag"])

    def close(self) -> None:
        super().close()
        if self.closed and self._reader is not None:
            self._reader.close()


class WriteFile(AbstractBufferedFile):  # type: ignore[misc, unused-ignore]
    """Writes through an :class:`tenfour.ObjectWriter`. The object is published when the file is closed, or when its transaction ends."""

    loc: int
    forced: bool

    def __init__(self, fs: Any, location: Location, mode: str, block_size: int | None, headers: dict[str, str], autocommit: bool = True) -> None:
        part_size: dict[str, Any] = {"part_bytes": max(block_size, PART_BYTES_MIN)} if isinstance(block_size, int) else {}
        with file_errors(location.name):
            self._writer = ObjectWriter(fs.client, location.bucket, location.key, only_if_absent="x" in mode, headers=headers, **part_size)
        self._guard = self._writer._guard
        self._close_error: BaseException | None = None
        self.version_id: str | None = None
        super().__init__(fs, location.name, mode, block_size or "default", autocommit)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self._finish()
            return
        with file_errors(self.path):
            self.closed = True
            self._writer.__exit__(kind)

    def __del__(self) -> None:
        """Leaves the writer to its own finalizer, which publishes nothing."""

    def _dealloc_warn(self, _wrapper: object) -> None:
        self._guard.is_wrapper_dropped = True

    def close(self) -> None:
        if not self._guard.skips_close() and (self.closed or not self._guard.discard_if_block_failed(self.discard)):
            self._finish()

    def _finish(self) -> None:
        if self._close_error is not None:
            raise self._close_error
        try:
            super().close()
        except BaseException as error:
            self._close_error = error
            raise

    def write(self, data: Any) -> int:
        if self.closed or self.forced:
            raise ValueError("I/O operation on closed file")
        with file_errors(self.path):
            count = self._writer.write(data)
        self.loc += count
        return count

    def _upload_chunk(self, final: bool = False) -> None:
        if final:
            with file_errors(self.path):
                self._writer._upload_rest()
            if self.autocommit:
                self.commit()

    def commit(self) -> None:
        if not self.forced and not self._writer.closed:
            self.discard()
            raise OSError(f"{self.path} was not stored, because it was still open when its transaction ended: close it first")
        with file_errors(self.path, is_exclusive="x" in self.mode):
            self._writer._publish()
        if self._writer.stored is not None:
            self.version_id = self._writer.stored.version_id

    def discard(self) -> None:
        self.closed = True
        self._writer.abort()


class AppendFile(AbstractBufferedFile):  # type: ignore[misc, unused-ignore]
    """Appends to an object whenever a block is full, on ``flush`` and on ``close``. A failed append closes the file.

    As with a local file, a missing object is created, and what was written is kept even if the ``with`` block raises.
    """

    buffer: io.BytesIO
    closed: bool
    # The base class would hash the object's metadata, which changes.
    __hash__ = object.__hash__

    def __init__(self, fs: Any, location: Location, block_size: int | None, headers: dict[str, str]) -> None:
        self._location = location
        self._guard = CloseGuard(location.name)
        self._failure: BaseException | None = None
        with file_errors(location.name):
            try:
                info = fs.client.head_object(location.bucket, location.key)
                size = info.size
                # An append must request the object's encryption, which may differ from the bucket's default.
                self._headers = {name: value for name, value in info.headers.items() if name in (METHOD, f"{METHOD}-aws-kms-key-id")}
                stored = info.headers | {f"x-amz-meta-{name}": value for name, value in info.metadata.items()}
                # The gateway rejects attributes that differ from the object's.
                self._headers |= {name: value for name, value in headers.items() if stored.get(name) != value}
            except NotFound:
                size = fs.client.append_object(location.bucket, location.key, 0, b"", headers=headers).size
                self._headers = {name: value for name, value in headers.items() if name.startswith(METHOD)}
        super().__init__(fs, location.name, "ab", block_size or "default")
        self.loc = size

    def __del__(self) -> None:
        if not self.closed and self.buffer.tell() and not sys.is_finalizing():
            warn_unclosed(self.path)
        self.closed = True

    def _dealloc_warn(self, _wrapper: object) -> None:
        self._guard.is_wrapper_dropped = True

    def close(self) -> None:
        if self._guard.skips_close():
            return
        if self._failure is not None:
            raise self._failure
        super().close()

    def flush(self, force: bool = False) -> None:
        """Makes all written data durable and visible, even if it is less than a block."""
        if self.closed:
            raise ValueError("I/O operation on closed file")
        data = self.buffer.getvalue()
        if not data or self._guard.is_wrapper_dropped:
            return
        self.buffer = io.BytesIO()
        try:
            with file_errors(self.path):
                try:
                    self.fs.client.append_object(self._location.bucket, self._location.key, self.loc - len(data), data, headers=self._headers)
                except InvalidWriteOffset as error:
                    raise OSError(f"failed to append to {self.path}: another writer has changed it") from error
        except BaseException as error:
            self.closed = True
            self._failure = error
            raise


class CompressedFile(io.BufferedIOBase):
    """Closes a file after its compressor. Those of fsspec leave that to the garbage collector, which publishes nothing."""

    def __init__(self, compressor: Any, file: WriteFile | AppendFile) -> None:
        self._compressor = compressor
        self._file = file

    def __getattr__(self, name: str) -> Any:
        return getattr(self._compressor, name)

    @property
    def closed(self) -> bool:
        return bool(self._file.closed)

    def writable(self) -> bool:
        return True

    def tell(self) -> Any:
        return self._compressor.tell()

    def write(self, data: Any) -> Any:
        return self._compressor.write(data)

    def flush(self) -> None:
        self._compressor.flush()

    def close(self) -> None:
        if self._file._guard.skips_close():
            return
        if not self.closed:
            try:
                self._compressor.close()
            except BaseException as error:
                self._file.__exit__(type(error))
                raise
        self._file.close()

    def __del__(self) -> None:
        # The compressor's finalizer may still flush and close the file.
        self._dealloc_warn(self)

    def _dealloc_warn(self, wrapper: object) -> None:
        self._file._dealloc_warn(wrapper)

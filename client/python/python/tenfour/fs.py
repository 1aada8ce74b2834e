"""A file system for ``fsspec``, and so for pandas, pyarrow, zarr, dask and ``torch.save``: ``tenfour://bucket/key``.

>>> pandas.read_parquet("tenfour://data/table.parquet")
>>> pandas.read_parquet("tenfour://data/table.parquet", storage_options={"endpoints": "tcp:10.0.0.4:9100"})

Options are the arguments of :class:`tenfour.Client`. A file system can be pickled, and remains usable after a fork: each process has a client of its own.
"""

from __future__ import annotations

import inspect
import io
import os
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Any

from fsspec.spec import (  # type: ignore[import-not-found, import-untyped, unused-ignore]
    AbstractBufferedFile,
    AbstractFileSystem,
)

from ._client import Client, ObjectInfo
from ._encryption import METHOD
from ._reader import READ_AHEAD_BYTES, ObjectReader
from ._writer import PART_BYTES_MIN, ObjectWriter, is_leaving_failed_block
from .errors import AccessDenied, Error, InvalidWriteOffset, NotFound, PreconditionFailed

__all__ = ["TenfourFileSystem"]

OPTIONS = frozenset(inspect.signature(Client).parameters)
COPY_BYTES = 16 << 20
# Files have empty ranges, which S3 rejects with these codes.
EMPTY_RANGE_CODES = ("InvalidRange", "InvalidArgument")
Details = dict[str, Any]


@contextmanager
def _file_errors(path: str) -> Iterator[None]:
    """Translates S3 errors to file system errors."""
    try:
        yield
    except (NotFound, AccessDenied, PreconditionFailed) as error:
        raise _to_file_error(path, error) from error


def _to_file_error(path: str, error: Error) -> Exception:
    if isinstance(error, NotFound):
        return FileNotFoundError(path)
    if isinstance(error, AccessDenied):
        return PermissionError(f"{path}: {error}")
    return FileExistsError(path) if isinstance(error, PreconditionFailed) else error


class TenfourFileSystem(AbstractFileSystem):  # type: ignore[misc, unused-ignore]
    """Buckets are the top-level directories. Below them, a directory exists as long as it is the prefix of a key."""

    protocol = "tenfour"

    def __init__(self, endpoints: Any = (), **options: Any) -> None:
        client_options = {name: options.pop(name) for name in OPTIONS & options.keys()}
        super().__init__(**options)
        self._client_options = {"endpoints": endpoints, **client_options}
        self._client_instance: Client | None = None
        # One lock per process id: after a fork, a lock may be held by a thread that does not exist in the child.
        self._client_locks: dict[int, threading.Lock] = {}

    @property
    def client(self) -> Client:
        """The client of this process."""
        with self._client_locks.setdefault(os.getpid(), threading.Lock()):
            if self._client_instance is None:
                self._client_instance = Client(**self._client_options)
            self._client_instance = self._client_instance.in_this_process()
            return self._client_instance

    def _split_path(self, path: str) -> tuple[str, str]:
        bucket, _, key = self._strip_protocol(path).partition("/")
        return bucket, key

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        bucket, key = self._split_path(path)
        if not bucket:
            entries = [_directory_details(entry.name) for entry in self.client.list_buckets()]
        else:
            with _file_errors(path):
                entries = self._list_directory(bucket, f"{key}/" if key else "")
            if key and not entries:
                details = self.info(path)
                entries = [details] if details["type"] == "file" else []
        return entries if detail else [entry["name"] for entry in entries]

    def _list_directory(self, bucket: str, prefix: str) -> list[Details]:
        entries = self.client.list_objects(bucket, prefix, delimiter="/")
        return [
            _directory_details(f"{bucket}/{entry.key.removesuffix('/')}")
            if entry.is_prefix
            else _file_details(f"{bucket}/{entry.key}", entry.size, entry.etag, entry.modified)
            for entry in entries
            if entry.key != prefix
        ]

    def info(self, path: str, **_: Any) -> Details:
        bucket, key = self._split_path(path)
        if not bucket:
            return _directory_details("")
        with _file_errors(path):
            if key:
                try:
                    return _object_details(f"{bucket}/{key}", self.client.head_object(bucket, key))
                except NotFound:
                    prefix = f"{key}/"
            else:
                prefix = ""
            has_entries = next(self.client.list_objects(bucket, prefix), None) is not None
        if not has_entries and key:
            raise FileNotFoundError(path)
        return _directory_details(f"{bucket}/{key}" if key else bucket)

    def modified(self, path: str) -> datetime:
        modified: datetime = self.info(path)["LastModified"]
        return modified

    created = modified

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
        bucket, key = self._split_path(path)
        if not key:
            raise IsADirectoryError(path)
        with _file_errors(path):
            return self._read(bucket, key, start or 0, end, None)

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **options: Any) -> Any:
        """Reads several files in batches."""
        paths = self.expand_path(path, recursive=recursive, maxdepth=options.get("maxdepth"))
        if not isinstance(path, list) and paths == [self._strip_protocol(path)]:
            return self.cat_file(paths[0], **options)
        results = self.cat_ranges(paths, options.get("start"), options.get("end"), on_error="raise" if on_error == "raise" else "return")
        return {path: result for path, result in zip(paths, results) if on_error == "return" or not isinstance(result, Exception)}

    def cat_ranges(self, paths: list[str], starts: Any, ends: Any, max_gap: int | None = None, on_error: str = "return", **_: Any) -> list[Any]:
        """Reads ranges of files, in one batch per bucket."""
        if max_gap is not None:
            raise NotImplementedError("max_gap is not supported: ranges are read in batches, and need no merging")
        if not isinstance(paths, list):
            raise TypeError(f"paths must be a list, not {type(paths).__name__}")
        starts, ends = (offsets if isinstance(offsets, list) else [offsets] * len(paths) for offsets in (starts, ends))
        results: dict[int, bytes | Exception] = {}
        batches: defaultdict[str, dict[int, tuple[str, int, int | None]]] = defaultdict(dict)
        for index, (path, start, end) in enumerate(zip(paths, starts, ends, strict=True)):
            (bucket, key), start = self._split_path(path), start or 0
            if not key:
                results[index] = IsADirectoryError(path)
                continue
            if end is None or min(start, end) >= 0:
                batches[bucket][index] = (key, start, end)
                continue
            # This range depends on the object's size, so a batch cannot express it.
            try:
                results[index] = self._read(bucket, key, start, end, None)
            except Error as error:
                results[index] = error
        for bucket, items in batches.items():
            try:
                results.update(zip(items, self.client.get_many(bucket, items.values(), return_exceptions=True)))
            except Error as error:
                results.update(dict.fromkeys(items, error))
        contents: list[bytes | Exception] = []
        for index, path in enumerate(paths):
            content = results[index]
            if isinstance(content, Error):
                content = b"" if content.code in EMPTY_RANGE_CODES else _to_file_error(path, content)
            if isinstance(content, Exception) and on_error != "return":
                raise content
            contents.append(content)
        return contents

    def _read(self, bucket: str, key: str, start: int, end: int | None, etag: str | None) -> bytes:
        try:
            return self.client.get_object(bucket, key, start=start, stop=end, if_match=etag)
        except Error as error:
            if error.code in EMPTY_RANGE_CODES:
                return b""
            raise

    def pipe_file(self, path: str, value: Any, mode: str = "overwrite", **_: Any) -> None:
        bucket, key = self._split_path(path)
        with _file_errors(path):
            self.client.put_object(bucket, key, value, only_if_absent=mode == "create")

    def cp_file(self, path1: str, path2: str, **_: Any) -> None:
        """Copies through this process, because server-side copies are available only over HTTP."""
        if self.isdir(path1):
            return
        with self.open(path1, "rb") as source, self.open(path2, "wb") as target:
            while block := source.read(COPY_BYTES):
                target.write(block)

    def rm_file(self, path: str) -> None:
        bucket, key = self._split_path(path)
        with _file_errors(path):
            if key:
                # Other programs mark a directory with an object whose key ends with a slash.
                self.client.delete_object(bucket, f"{key}/" if self.isdir(path) else key)
            else:
                self.rmdir(bucket)

    def mkdir(self, path: str, create_parents: bool = True, **_: Any) -> None:
        """Creates the bucket. Directories below it appear with their first file."""
        bucket, key = self._split_path(path)
        if not key or (create_parents and not self.exists(bucket)):
            with _file_errors(path):
                self.client.create_bucket(bucket)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        if not exist_ok and self.exists(path):
            raise FileExistsError(path)
        self.mkdir(path)

    def rmdir(self, path: str) -> None:
        bucket, key = self._split_path(path)
        if not key:
            with _file_errors(path):
                try:
                    self.client.delete_bucket(bucket)
                except Error as error:
                    if error.code == "BucketNotEmpty":
                        raise OSError(f"{path} is not empty") from error
                    raise

    def _open(self, path: str, mode: str = "rb", block_size: int | None = None, **options: Any) -> ReadFile | WriteFile | AppendFile:
        if mode == "ab":
            if not options.get("autocommit", True):
                raise NotImplementedError(f"cannot append to {path} in a transaction: an append cannot be rolled back")
            return AppendFile(self, path, block_size or "default", **options)
        if mode == "rb":
            return ReadFile(self, path, block_size, **options)
        return WriteFile(self, path, mode, block_size, **options)


class ReadFile(AbstractBufferedFile):  # type: ignore[misc, unused-ignore]
    """Reads one version of an object through an :class:`tenfour.ObjectReader`, whose read-ahead replaces fsspec's cache unless ``cache_type`` is given.

    In a forked child, and if the user has no handles left, it uses conditional GETs instead.
    """

    fs: TenfourFileSystem
    loc: int
    _reader: ObjectReader | None = None

    def __init__(self, fs: TenfourFileSystem, path: str, block_size: int | None, **options: Any) -> None:
        self._process = os.getpid()
        self._uses_cache = "cache_type" in options
        bucket, key = fs._split_path(path)
        if not key:
            raise IsADirectoryError(path)
        with _file_errors(path):
            try:
                self._reader = ObjectReader(fs.client, bucket, key, read_ahead_bytes=block_size if isinstance(block_size, int) else READ_AHEAD_BYTES)
                self.details = _object_details(f"{bucket}/{key}", self._reader.handle.info)
            except Error as error:
                if error.code != "TooManyHandles":
                    raise
        super().__init__(fs, path, "rb", block_size or "default", **options)

    def read(self, length: int | None = -1) -> Any:
        # BufferedReader allocates the requested length, however short the file is.
        return self._call_reader("read", -1 if length is None or not 0 <= length <= self.size else int(length))

    def readinto(self, buffer: Any) -> Any:
        return self._call_reader("readinto", buffer)

    def readline(self, *size: int) -> Any:
        return self._call_reader("readline", *size)

    def _call_reader(self, method: str, *arguments: Any) -> Any:
        if self._reader is None or self._process != os.getpid() or self._uses_cache:
            return getattr(super(), method)(*arguments)
        self._reader.seek(self.loc)
        try:
            result = getattr(self._reader, method)(*arguments)
        except PreconditionFailed as error:
            raise self._replaced_error() from error
        self.loc = self._reader.tell()
        return result

    def _fetch_range(self, start: int, end: int) -> bytes:
        try:
            if self._reader is not None and self._process == os.getpid():
                return self._reader.handle.read(start, max(end - start, 0))
            return self.fs._read(*self.fs._split_path(self.path), start, end, self.details["ETag"])
        except PreconditionFailed as error:
            raise self._replaced_error() from error

    def _replaced_error(self) -> OSError:
        return OSError(f"{self.path} was replaced or appended to while it was read")

    def close(self) -> None:
        super().close()
        if self.closed and self._reader is not None:
            self._reader.close()


class WriteFile(AbstractBufferedFile):  # type: ignore[misc, unused-ignore]
    """Writes through an :class:`tenfour.ObjectWriter`. The object is published when the file is closed, or when its transaction ends."""

    fs: TenfourFileSystem
    loc: int

    def __init__(self, fs: TenfourFileSystem, path: str, mode: str, block_size: int | None, **options: Any) -> None:
        self._earlier_exception = sys.exception()
        part_size: dict[str, Any] = {"part_bytes": max(block_size, PART_BYTES_MIN)} if isinstance(block_size, int) else {}
        self._writer = ObjectWriter(fs.client, *fs._split_path(path), only_if_absent="x" in mode, **part_size)
        super().__init__(fs, path, mode, block_size or "default", **options)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            self.discard()
        self.close()

    def close(self) -> None:
        if is_leaving_failed_block(self._earlier_exception):
            self.discard()
        super().close()

    def write(self, data: Any) -> int:
        if self.closed or self.forced:
            raise ValueError("I/O operation on closed file")
        with _file_errors(self.path):
            count = self._writer.write(data)
        self.loc += count
        return count

    def _upload_chunk(self, final: bool = False) -> None:
        if final:
            with _file_errors(self.path):
                self._writer._upload_rest()
            if self.autocommit:
                self.commit()

    def commit(self) -> None:
        if not self.forced and not self._writer.closed:
            self.discard()
            raise OSError(f"{self.path} was not stored, because it was still open when its transaction ended: close it first")
        with _file_errors(self.path):
            self._writer.close()

    def discard(self) -> None:
        self.closed = True
        self._writer.abort()


class AppendFile(AbstractBufferedFile):  # type: ignore[misc, unused-ignore]
    """Appends to an object whenever a block is full, on ``flush`` and on ``close``. A failed append closes the file.

    As with a local file, a missing object is created, and what was written is kept even if the ``with`` block raises.
    """

    fs: TenfourFileSystem
    buffer: io.BytesIO
    # The base class would hash the object's metadata, which changes.
    __hash__ = object.__hash__

    def __init__(self, fs: TenfourFileSystem, path: str, block_size: int | str, **options: Any) -> None:
        self._bucket, self._key = fs._split_path(path)
        if not self._key:
            raise IsADirectoryError(path)
        self._encryption_headers: dict[str, str] = {}
        with _file_errors(path):
            try:
                info = fs.client.head_object(self._bucket, self._key)
                size = info.size
                # An append must request the object's encryption, which may differ from the bucket's default.
                self._encryption_headers = {name: value for name, value in info.headers.items() if name in (METHOD, f"{METHOD}-aws-kms-key-id")}
            except NotFound:
                size = fs.client.append_object(self._bucket, self._key, 0, b"").size
        super().__init__(fs, path, "ab", block_size, **options)
        self.loc = size

    def flush(self, force: bool = False) -> None:
        """Makes all written data durable and visible, even if it is less than a block."""
        if self.closed:
            raise ValueError("I/O operation on closed file")
        data = self.buffer.getvalue()
        if not data:
            return
        self.buffer = io.BytesIO()
        try:
            with _file_errors(self.path):
                self.fs.client.append_object(self._bucket, self._key, self.loc - len(data), data, headers=self._encryption_headers)
        except BaseException as error:
            self.close()
            if isinstance(error, InvalidWriteOffset):
                raise OSError(f"failed to append to {self.path}: another writer has changed it") from error
            raise


def _directory_details(name: str) -> Details:
    return {"name": name, "size": 0, "type": "directory"}


def _file_details(name: str, size: int | None, etag: str | None, modified: datetime | None) -> Details:
    return {"name": name, "size": size, "type": "file", "ETag": etag, "LastModified": modified}


def _object_details(name: str, info: ObjectInfo) -> Details:
    return _file_details(name, info.size, info.etag, info.modified)

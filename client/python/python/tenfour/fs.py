"""A file system for ``fsspec``, and so for pandas, pyarrow, zarr, dask and ``torch.save``: ``tenfour://bucket/key``.

>>> pandas.read_parquet("tenfour://data/table.parquet")
>>> pandas.read_parquet("tenfour://data/table.parquet", storage_options={"endpoints": "tcp:10.0.0.4:9100"})

It does what s3fs does, or raises. A file system can be pickled, and remains usable after a fork: each process has a client of its own.
"""

from __future__ import annotations

import mimetypes
import os
import re
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from functools import partial
from glob import has_magic
from typing import Any

from fsspec.callbacks import NoOpCallback  # type: ignore[import-not-found, import-untyped, unused-ignore]
from fsspec.compression import compr  # type: ignore[import-not-found, import-untyped, unused-ignore]
from fsspec.core import get_compression  # type: ignore[import-not-found, import-untyped, unused-ignore]
from fsspec.implementations.local import make_path_posix  # type: ignore[import-not-found, import-untyped, unused-ignore]
from fsspec.spec import AbstractFileSystem  # type: ignore[import-not-found, import-untyped, unused-ignore]
from fsspec.utils import glob_translate, isfilelike, other_paths, stringify_path  # type: ignore[import-not-found, import-untyped, unused-ignore]

from ._client import META, Client, ObjectInfo
from ._fs_errors import code_of, file_errors, to_file_error
from ._fs_files import AppendFile, CompressedFile, ReadFile, WriteFile
from ._fs_options import client_options, is_content_header, reject_options, write_headers
from ._fs_paths import Details, Location, directory_details, object_details, scan
from ._transfers import Job, run_jobs
from .errors import AccessDenied, BufferTooSmall, Error, NotFound, PreconditionFailed

__all__ = ["TenfourFileSystem"]

THREADS = 16
# Whole files and ranges up to this size are read with one request.
BLOCK_BYTES = 16 << 20
GUESSED_FILE_BYTES = 1 << 20
# As in s3fs, put_file stores files of up to twice this size with one request.
PUT_PART_BYTES = 50 << 20
# A larger server-side copy could outlast the timeout for a response.
SERVER_COPY_BYTES_MAX = 1 << 30
VERSION_SUFFIX = "?versionId="
NO_CALLBACK = NoOpCallback()


class TenfourFileSystem(AbstractFileSystem):  # type: ignore[misc, unused-ignore]
    """Buckets are the top-level directories. Below them, a directory exists as long as it is the prefix of a key.

    Options are the arguments of :class:`tenfour.Client`, their names in s3fs (``key``, ``secret``, ``token``, ``endpoint_url``, ``client_kwargs``), and:

    :param version_aware: A path may end in ``?versionId=…``.
    :param s3_additional_kwargs: Attributes of all new objects, such as ``{"ServerSideEncryption": "AES256"}``.
    :param default_block_size: The default of ``block_size`` in ``open``.
    :param default_cache_type: The default of ``cache_type`` in ``open``.
    """

    protocol = "tenfour"

    def __init__(
        self,
        endpoints: Any = (),
        *,
        version_aware: bool = False,
        s3_additional_kwargs: Mapping[str, Any] | None = None,
        default_block_size: int | None = None,
        default_cache_type: str | None = None,
        **options: Any,
    ) -> None:
        super().__init__()
        self.version_aware = version_aware
        self._default_headers = write_headers(s3_additional_kwargs or {})
        self._default_block_size = default_block_size
        self._default_cache_type = default_cache_type
        self._client_options = client_options({"endpoints": endpoints, **options})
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

    @staticmethod
    def _get_kwargs_from_urls(path: str) -> dict[str, Any]:
        return {"version_aware": True} if VERSION_SUFFIX in path else {}

    def _locate(self, path: Any, version_id: str | None = None) -> Location:
        """As in s3fs, a trailing slash is part of the key, unless the caller has stripped it."""
        path = stringify_path(path)
        bucket, _, key = self._strip_protocol(path).lstrip("/").partition("/")
        if self.version_aware:
            key, _, version_in_path = key.partition(VERSION_SUFFIX)
            if version_id and version_in_path not in ("", version_id):
                raise ValueError(f"{path} contradicts version_id={version_id!r}")
            version_id = version_id or version_in_path
        return Location(bucket, key and key + path[len(path.rstrip("/")) :], version_id or None)

    def _locate_entry(self, path: Any, version_id: str | None = None) -> Location:
        return self._locate(self._strip_protocol(path), version_id)

    def _locate_file(self, path: Any, version_id: str | None = None) -> Location:
        location = self._locate(path, version_id)
        if not location.key:
            raise IsADirectoryError(path)
        return location

    def _locate_writable(self, path: Any) -> Location:
        location = self._locate_file(path)
        if location.version_id:
            raise ValueError(f"cannot change {path}: a version is read-only")
        return location

    # Lookups. Those of the base class report any error as a missing file.

    def info(self, path: str, version_id: str | None = None, **options: Any) -> Details:
        reject_options(options)
        location = self._locate_entry(path, version_id)
        if details := self._find_file(location):
            return details
        if not location.version_id and self._is_directory(location):
            return directory_details(location.name)
        raise FileNotFoundError(path)

    def _find_file(self, location: Location) -> Details | None:
        if location.key:
            with suppress(FileNotFoundError), file_errors(location.name):
                return object_details(location.name, self.client.head_object(location.bucket, location.key, version_id=location.version_id))
        return None

    def _is_directory(self, location: Location) -> bool:
        with suppress(FileNotFoundError), file_errors(location.name):
            return not location.bucket or self.client._has_keys(location.bucket, location.prefix) or not location.key
        return False

    def exists(self, path: str, **options: Any) -> bool:
        with suppress(FileNotFoundError):
            return bool(self.info(path, **options))
        return False

    def isfile(self, path: str) -> bool:
        return self._find_file(self._locate_entry(path)) is not None

    def isdir(self, path: str) -> bool:
        return self._is_directory(self._locate_entry(path))

    def modified(self, path: str, **options: Any) -> datetime:
        modified: datetime | None = self.info(path, **options).get("LastModified")
        if modified is None:
            raise IsADirectoryError(path)
        return modified

    created = modified

    def checksum(self, path: str, **options: Any) -> int:
        etag = self.info(path, **options).get("ETag")
        return int(etag.partition("-")[0], 16) if etag else int(super().checksum(path))

    def ls(self, path: str, detail: bool = True, **options: Any) -> list[Any]:
        reject_options({**options, "versions": options.get("versions") or None})
        location = self._locate_entry(path)
        entries = self._scan(location, 1)
        if location.key and not entries:
            if not (details := self._find_file(location)):
                raise FileNotFoundError(path)
            entries = [details]
        entries = _visible(entries, withdirs=True)
        return entries if detail else [entry["name"] for entry in entries]

    def walk(self, path: str, maxdepth: int | None = None, topdown: bool = True, on_error: Any = None, **options: Any) -> Any:
        return super().walk(path, maxdepth, topdown, on_error or _raise_unless_missing, **options)

    def find(self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, prefix: str = "", **options: Any) -> Any:
        reject_options(options)
        location = self._locate_entry(path)
        if prefix:
            entries = self._scan(location, maxdepth, prefix)
        else:
            entries = self._scan_tree(location, maxdepth)
            # As in fsspec, a file of the directory's name is the result if there is no other.
            if maxdepth and not withdirs and {entry["type"] for entry in entries} == {"directory"} and (details := self._find_file(location)):
                entries = [details]
        return _by_name(_visible(entries, withdirs), detail)

    def du(self, path: str, total: bool = True, maxdepth: int | None = None, withdirs: bool = False, **options: Any) -> Any:
        sizes = {name: details["size"] for name, details in self.find(path, maxdepth, withdirs, detail=True, **options).items()}
        return sum(sizes.values()) if total else sizes

    def glob(self, path: str, maxdepth: int | None = None, detail: bool = False, withdirs: bool = True, **options: Any) -> Any:
        reject_options(options)
        entries = []
        if has_magic(path):
            entries = _visible(self._match(path, maxdepth), withdirs)
        else:
            with suppress(FileNotFoundError):
                entries = [self.info(path)]
        return _by_name(entries, detail)

    def _scan(self, directory: Location, maxdepth: int | None, prefix: str = "") -> list[Details]:
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")
        with file_errors(directory.name):
            return list(scan(self.client, directory, maxdepth, prefix))

    def _scan_tree(self, root: Location, maxdepth: int | None) -> list[Details]:
        """Returns a directory with its contents, or else the file of this name, or nothing."""
        entries = self._scan(root, maxdepth)
        if root.key and not entries:
            return [details] if (details := self._find_file(root)) else []
        # s3fs includes a bucket only if the depth is limited.
        return [directory_details(root.name), *entries] if root.key or (root.bucket and maxdepth) else entries

    def _match(self, pattern: str, maxdepth: int | None) -> list[Details]:
        """Lists only the keys that start with the pattern's literal beginning."""
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")
        trailing_slash = "/" if pattern.endswith("/") else ""
        pattern = self._strip_protocol(pattern).lstrip("/")
        root, _, prefix = re.split(r"[*?\[]", pattern)[0].rpartition("/")
        depth: int | None = pattern[len(root) + 1 :].partition("**")[0].count("/") + 1
        if "**" in pattern and depth is not None:
            depth = None if maxdepth is None else depth - 1 + maxdepth
        bucket, _, key = root.partition("/")
        try:
            entries = self._scan(Location(bucket, key), depth, prefix)
        except FileNotFoundError:
            return []
        if entries and (key or (bucket and depth)):
            entries.append(directory_details(root))
        directory_suffix = "/" if trailing_slash or pattern.endswith("/**") else ""
        matches = re.compile(glob_translate(pattern + trailing_slash)).match
        return [entry for entry in entries if matches(entry["name"] + (directory_suffix if entry["type"] == "directory" else ""))]

    def _expand(self, paths: Any, recursive: bool, maxdepth: int | None) -> list[Details]:
        """Like ``expand_path``, but keeps what the listings have said. The type of a path that was not looked up is ``None``."""
        found: list[Details] = []
        for path in map(self._strip_protocol, paths if isinstance(paths, list | tuple | set) else [paths]):
            if has_magic(path):
                matches = self._match(path, maxdepth)
                found += matches
                if recursive and maxdepth != 1:
                    found += self._scan_matches(matches, maxdepth and maxdepth - 1)
            elif recursive:
                location = self._locate(path)
                found += self._scan_tree(location, maxdepth) if location.key else [directory_details(location.name), *self._scan(location, maxdepth)]
            else:
                found.append({"name": path, "size": None, "type": None})
        if not found:
            raise FileNotFoundError(paths)
        return sorted({(entry["name"], entry["type"]): entry for entry in found}.values(), key=lambda entry: entry["name"])

    def _scan_matches(self, matches: list[Details], maxdepth: int | None) -> Iterator[Details]:
        names = {entry["name"] for entry in matches if entry["type"] == "directory"}
        for name in names:
            if maxdepth is not None or name.rpartition("/")[0] not in names:
                # The name of a directory ends with a slash if its keys have two in a row.
                bucket, _, key = name.partition("/")
                yield from self._scan(Location(bucket, key), maxdepth) if key or name == bucket else []

    def expand_path(self, path: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any) -> list[str]:
        reject_options(options)
        return sorted({entry["name"] for entry in self._expand(path, recursive, maxdepth) if entry["type"] != "marker"})

    # Reads

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, version_id: str | None = None, **options: Any) -> bytes:
        reject_options(options)
        location = self._locate_file(path, version_id)
        with file_errors(path):
            return self._read(location, start or 0, end)

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **options: Any) -> Any:
        """Reads several files in batches."""
        paths = self.expand_path(path, recursive, options.pop("maxdepth", None))
        if not isinstance(path, list) and paths == [self._strip_protocol(path)]:
            return self.cat_file(paths[0], **options)
        start = options.pop("start", None)
        end = options.pop("end", None)
        results = self.cat_ranges(paths, start, end, on_error="raise" if on_error == "raise" else "return", **options)
        return {path: result for path, result in zip(paths, results) if on_error == "return" or not isinstance(result, Exception)}

    def cat_ranges(self, paths: list[str], starts: Any, ends: Any, max_gap: int | None = None, on_error: str = "return", **options: Any) -> list[Any]:
        """Reads ranges of files, in one batch per bucket."""
        version_id = options.pop("version_id", None)
        reject_options(options)
        if max_gap is not None:
            raise NotImplementedError("max_gap is not supported: ranges are read in batches, and need no merging")
        if not isinstance(paths, list):
            raise TypeError(f"paths must be a list, not {type(paths).__name__}")
        starts, ends = (offsets if isinstance(offsets, Iterable) else [offsets] * len(paths) for offsets in (starts, ends))
        ranges = [(path, start or 0, end) for path, start, end in zip(paths, starts, ends, strict=True)]
        batches: defaultdict[str, dict[int, tuple[str, int, int | None]]] = defaultdict(dict)
        for index, (path, start, end) in enumerate(ranges):
            location = self._locate(path, version_id)
            # A batch cannot express a version, an empty range, or most ranges that depend on the object's size.
            if location.key and not location.version_id and (end is None or 0 <= start < end):
                batches[location.bucket][index] = (location.key, start, end)
        results: dict[int, bytes | Error] = {}
        for bucket, items in batches.items():
            try:
                results.update(zip(items, self.client.get_many(bucket, items.values(), return_exceptions=True)))
            except Error as error:
                results.update(dict.fromkeys(items, error))
        contents: list[bytes | OSError] = []
        for index, (path, start, end) in enumerate(ranges):
            try:
                content = results[index] if index in results else self.cat_file(path, start, end, version_id)
                if isinstance(content, Error) and content.code != "InvalidRange":
                    raise to_file_error(path, content)
                contents.append(b"" if isinstance(content, Error) else content)
            except OSError as error:
                if on_error != "return":
                    raise
                contents.append(error)
        return contents

    def _read(self, location: Location, start: int, end: int | None, etag: str | None = None) -> bytes:
        bucket, key, version_id = location
        try:
            if end is not None and 0 <= start < end <= start + BLOCK_BYTES:
                buffer = bytearray(end - start)
                read = self.client.get_object_into(bucket, key, buffer, start=start, stop=end, if_match=etag, version_id=version_id)
                return bytes(memoryview(buffer)[: read.count])
            if start < 0 and end is None and not version_id:
                return self.client.get_many(bucket, [(key, start, None)])[0]
            return self.client.get_object(bucket, key, start=start, stop=end, if_match=etag, version_id=version_id)
        except Error as error:
            # Files have empty ranges, but S3 rejects them. The second code has other causes too.
            if error.code == "InvalidRange":
                return b""
            if error.code == "InvalidArgument" and not range(self.client.head_object(bucket, key, version_id=version_id).size)[start:end]:
                return b""
            raise

    @contextmanager
    def _stream(self, source: Location, size: int | None) -> Iterator[tuple[ObjectInfo, Iterable[Any]]]:
        """Yields the attributes and the blocks of one version. ``size`` is what a listing has said."""
        read = None
        if (size or 0) <= BLOCK_BYTES:
            buffer = bytearray(size or GUESSED_FILE_BYTES)
            with file_errors(source.name), suppress(BufferTooSmall):
                read = self.client.get_object_into(source.bucket, source.key, buffer, version_id=source.version_id)
        if read is not None:
            yield read.object, [memoryview(buffer)[: read.count]]
            return
        with ReadFile(self, source, None) as file:
            yield file.object_info, iter(partial(file.read, BLOCK_BYTES), b"")

    def get_file(self, rpath: str, lpath: Any = None, callback: Any = NO_CALLBACK, outfile: Any = None, version_id: str | None = None, **options: Any) -> None:
        reject_options(options)
        try:
            self._download(self._locate_file(rpath, version_id), None, lpath if outfile is None else outfile, callback)
        except (FileNotFoundError, IsADirectoryError):
            if outfile is not None or isfilelike(lpath) or not self.isdir(rpath):
                raise
            os.makedirs(lpath, exist_ok=True)

    def get(self, rpath: Any, lpath: Any, recursive: bool = False, callback: Any = NO_CALLBACK, maxdepth: int | None = None, **options: Any) -> None:
        version_id = options.pop("version_id", None)
        reject_options(options)
        root = None if isinstance(lpath, list) else make_path_posix(os.fspath(lpath))
        is_directory = lambda: root is not None and (os.fspath(lpath).endswith("/") or os.path.isdir(root))
        pairs = self._pair(rpath, root or lpath, is_directory, recursive, maxdepth, version_id)
        for entry, target in pairs:
            if root is not None and os.path.commonpath([os.path.abspath(root), os.path.abspath(target)]) != os.path.abspath(root):
                raise ValueError(f"{entry['name']} would be written outside {root}")

        def download(entry: Details, target: str) -> None:
            if entry["type"] == "directory":
                os.makedirs(target, exist_ok=True)
            elif entry["type"] != "marker":
                with callback.branched(entry["name"], target) as child:
                    if entry["type"] is None:
                        self.get_file(entry["name"], target, child, version_id=version_id)
                    else:
                        self._download(self._locate_file(entry["name"], version_id), entry["size"], target, child)

        callback.set_size(len(pairs))
        # Of several files for one target, the last wins.
        is_ordered = len({target for _, target in pairs}) < len(pairs)
        _run([(_staged_bytes(entry), partial(download, entry, target)) for entry, target in pairs], is_ordered, lambda _: callback.relative_update(1))

    def _download(self, source: Location, size: int | None, target: Any, callback: Any) -> None:
        with self._stream(source, size) as (info, blocks), ExitStack() as stack:
            if not isfilelike(target):
                os.makedirs(os.path.dirname(os.path.abspath(target)), exist_ok=True)
                target = stack.enter_context(open(target, "wb"))
            callback.set_size(info.size)
            for block in blocks:
                target.write(block)
                callback.relative_update(len(block))

    # Writes

    def _headers(self, options: Mapping[str, Any]) -> dict[str, str]:
        return self._default_headers | write_headers(options)

    def pipe_file(self, path: str, value: Any, mode: str = "overwrite", **options: Any) -> None:
        bucket, key, _ = self._locate_writable(path)
        is_exclusive = _is_exclusive(mode)
        headers = self._headers(options)
        with file_errors(path, is_exclusive):
            self.client.put_object(bucket, key, value, only_if_absent=is_exclusive, headers=headers)

    def pipe(self, path: Any, value: Any = None, mode: str = "overwrite", **options: Any) -> None:
        """Writes several files in batches."""
        if not isinstance(path, dict):
            return self.pipe_file(path, value, mode, **options)
        is_exclusive = _is_exclusive(mode)
        headers = self._headers(options)
        batches: defaultdict[str, dict[str, Any]] = defaultdict(dict)
        for name, content in path.items():
            bucket, key, _ = self._locate_writable(name)
            batches[bucket][key] = content
        for bucket, objects in batches.items():
            with file_errors(bucket):
                results = self.client.put_many(bucket, objects, return_exceptions=True, only_if_absent=is_exclusive, headers=headers)
            _raise_first_error(bucket, objects, results, is_exclusive)

    def touch(self, path: str, truncate: bool = True, **options: Any) -> None:
        if not truncate and self.exists(path):
            raise NotImplementedError(f"cannot update the modification time of {path}")
        self._create(self._locate_writable(path), "wb", None, self._headers(options), not self._intrans).close()

    def put_file(self, lpath: Any, rpath: str, callback: Any = NO_CALLBACK, mode: str = "overwrite", **options: Any) -> None:
        headers = self._headers(options)
        if os.path.isdir(lpath):
            self.makedirs(rpath, exist_ok=True)
            return
        target = self._locate_writable(rpath)
        if content_type := mimetypes.guess_type(lpath)[0]:
            headers.setdefault("content-type", content_type)
        size = os.path.getsize(lpath)
        callback.set_size(size)

        def upload() -> None:
            part_bytes = size if size <= 2 * PUT_PART_BYTES else PUT_PART_BYTES
            with open(lpath, "rb") as source, self._create(target, "xb" if _is_exclusive(mode) else "wb", part_bytes, headers, not self._intrans) as file:
                while block := source.read(BLOCK_BYTES):
                    callback.relative_update(file.write(block))

        try:
            upload()
        except FileNotFoundError as error:
            if code_of(error) != "NoSuchBucket":
                raise
            self.mkdir(target.bucket)
            upload()

    def _create(self, target: Location, mode: str, block_size: int | None, headers: dict[str, str], autocommit: bool) -> WriteFile:
        file = WriteFile(self, target, mode, block_size, headers, autocommit)
        if not autocommit:
            self.transaction.files.append(file)
        return file

    def open(self, path: str, mode: str = "rb", block_size: int | None = None, cache_options: Any = None, compression: Any = None, **options: Any) -> Any:
        if "r" in mode or "b" not in mode or (compression := get_compression(path, compression)) is None:
            return super().open(path, mode, block_size, cache_options, compression, **options)
        file = super().open(path, mode, block_size, cache_options, **options)
        return CompressedFile(compr[compression](file, mode=mode[0]), file)

    def _open(self, path: str, mode: str = "rb", block_size: int | None = None, autocommit: bool = True, **options: Any) -> ReadFile | WriteFile | AppendFile:
        block_size = block_size or self._default_block_size
        cache = {"cache_type": self._default_cache_type} | {name: options.pop(name) for name in ("cache_type", "cache_options", "size") if name in options}
        if mode == "rb":
            location = self._locate_file(path, options.pop("version_id", None))
            reject_options(options)
            return ReadFile(self, location, block_size, **{name: value for name, value in cache.items() if value is not None})
        if mode in ("wb", "xb"):
            location = self._locate_writable(path)
            # fsspec promises this error when the file is opened. Publishing checks again, atomically.
            with suppress(PermissionError):
                if mode == "xb" and self._find_file(location):
                    raise FileExistsError(path)
            return WriteFile(self, location, mode, block_size, self._headers(options), autocommit)
        if mode != "ab":
            raise NotImplementedError(f"the file mode {mode!r} is not supported")
        if not autocommit:
            raise NotImplementedError(f"cannot append to {path} in a transaction: an append cannot be rolled back")
        return AppendFile(self, self._locate_writable(path), block_size, self._headers(options))

    # Copies

    def _pair(
        self, source: Any, target: Any, is_directory: Callable[[], bool], recursive: bool, maxdepth: int | None, version_id: str | None = None
    ) -> list[tuple[Details, str]]:
        """Returns each source with its target, by fsspec's rules, which are those of ``cp``."""
        if isinstance(source, list) and isinstance(target, list):
            return [({"name": name, "size": None, "type": None}, path) for name, path in zip(source, target, strict=True)]
        is_single = not isinstance(source, list | tuple | set)
        source = stringify_path(source)
        entries = self._expand(source, recursive, maxdepth)
        if is_single and not recursive and not has_magic(source):
            entries = [self.info(source, version_id)]
        if is_single and (not recursive or maxdepth is not None):
            entries = [entry for entry in entries if entry["type"] == "file"]
        if not entries:
            return []
        keeps_name = is_single and (len(entries) == 1 if has_magic(source) else not source.endswith("/") and is_directory())
        return list(zip(entries, other_paths([entry["name"] for entry in entries], target, exists=keeps_name, flatten=not is_single)))

    def _pair_copies(self, source: Any, target: Any, recursive: bool, maxdepth: int | None) -> list[tuple[Details, str]]:
        target = stringify_path(target)
        pairs = self._pair(source, target, lambda: isinstance(target, str) and (target.endswith("/") or self.isdir(target)), recursive, maxdepth)
        # A directory's listing does not show whether a file has its name too.
        if pairs and pairs[0][0]["type"] == "directory" and isinstance(source, str) and not has_magic(source) and not source.endswith("/"):
            if details := self._find_file(self._locate_entry(source)):
                pairs.append((details, pairs[0][1]))
        return pairs

    def _copy_headers(self, options: Mapping[str, Any]) -> dict[str, str]:
        headers = write_headers(options)
        if name := next(filter(is_content_header, headers), None):
            raise TypeError(f"cannot set {name} in a copy, which keeps the attributes of its source")
        return {name: value for name, value in self._default_headers.items() if not is_content_header(name)} | headers

    def cp_file(self, path1: str, path2: str, version_id: str | None = None, **options: Any) -> None:
        self._copy(self._locate_file(path1, version_id), None, self._locate_writable(path2), self._copy_headers(options), not self._intrans)

    def copy(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, on_error: str | None = None, **options: Any) -> None:
        headers = self._copy_headers(options)
        skips_missing = on_error == "ignore" or (on_error is None and recursive)

        def copy_one(source: Location, size: int | None, target: Location) -> None:
            try:
                self._copy(source, size, target, headers, not self._intrans)
            except FileNotFoundError as error:
                if not skips_missing or code_of(error) == "NoSuchBucket":
                    raise

        files = self._file_pairs(self._pair_copies(path1, path2, recursive, maxdepth))
        _run([(_staged_bytes(entry), partial(copy_one, source, entry["size"], target)) for entry, source, target in files], _overlap(files))

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any) -> None:
        """Copies all files, and then deletes exactly those. It is not atomic, and no part of a transaction."""
        headers = self._copy_headers(options)
        if path1 == path2 or (isinstance(path1, str) and isinstance(path2, str) and self._locate(path1) == self._locate(path2)):
            return
        pairs = self._pair_copies(path1, path2, recursive, maxdepth)
        files = self._file_pairs(pairs)
        if _overlap(files):
            raise OSError(f"cannot move {path1} to {path2}: one of the files would overwrite another")
        moved = [self._locate_writable(entry["name"]) for entry, source, target in files if source != target]
        _run([(_staged_bytes(entry), partial(self._copy, source, entry["size"], target, headers, True)) for entry, source, target in files], False)
        emptied = [entry for entry, target in pairs if self._locate_entry(entry["name"]) != self._locate_entry(target)]
        self._delete([*moved, *(self._locate(entry["name"]) for entry in emptied if entry["type"] == "marker")])
        target_buckets = {self._locate(target).bucket for _, target in pairs}
        for entry in emptied:
            if "/" not in entry["name"] and entry["name"] not in target_buckets:
                self.rmdir(entry["name"])

    def _file_pairs(self, pairs: list[tuple[Details, str]]) -> list[tuple[Details, Location, Location]]:
        return [(entry, self._locate_file(entry["name"]), self._locate_writable(target)) for entry, target in pairs if entry["type"] in ("file", None)]

    def _copy(self, source: Location, size: int | None, target: Location, headers: dict[str, str], autocommit: bool) -> None:
        """The native protocol has no copies, so there the data passes through this process. Only a server-side copy can keep tags."""
        description = f"{source.name} -> {target.name}"
        with file_errors(description):
            is_server_side = autocommit and self.client.transport == "http"
            if (is_server_side and size is None) or source == target:
                size = self.client.head_object(source.bucket, source.key, version_id=source.version_id).size
        if source == target and not headers:
            return
        if not is_server_side or (size or 0) > SERVER_COPY_BYTES_MAX:
            with self._stream(source, size) as (info, blocks):
                if "x-amz-tagging-count" not in info.headers:
                    attributes = {name: value for name, value in info.headers.items() if is_content_header(name)}
                    attributes |= {META + name: value for name, value in info.metadata.items()}
                    with self._create(target, "wb", None, attributes | headers, autocommit) as file:
                        file.writelines(blocks)
                    return
        if not autocommit:
            raise NotImplementedError(f"cannot copy {source.name} in a transaction, because it has tags")
        with file_errors(description if is_server_side else f"{description}, with its tags"):
            self.client._native.copy(source, target.bucket, target.key, list(headers.items()))

    # Deletes and directories

    def rm_file(self, path: str, **options: Any) -> None:
        reject_options(options)
        if not self._locate(path).key:
            self.rmdir(path)
            return
        bucket, key, _ = self._locate_writable(path)
        with file_errors(path):
            try:
                # The condition reveals whether the path is a file, without a request of its own.
                self.client.delete_object(bucket, key, if_match="*")
            except AccessDenied:
                self.client.delete_object(bucket, key)
            except (NotFound, PreconditionFailed) as error:
                if error.code == "NoSuchBucket":
                    raise
                self._delete_marker(Location(bucket, key))

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any) -> None:
        reject_options(options)
        paths = [self._strip_protocol(name) for name in (path if isinstance(path, list | tuple | set) else [path])]
        if not all(self._locate(name).bucket for name in paths):
            raise ValueError("cannot delete the root, which holds all buckets")
        if len(paths) == 1 and not recursive and not has_magic(paths[0]):
            self.rm_file(paths[0])
            return
        entries = self._expand(paths, recursive, maxdepth)
        buckets = [entry["name"] for entry in entries if "/" not in entry["name"]]
        files = [self._locate_writable(entry["name"]) for entry in entries if entry["type"] != "directory" and "/" in entry["name"]]
        # A directory's listing does not show whether a file has its name too.
        namesakes = {location for name in paths if recursive and not has_magic(name) and (location := self._locate(name)).key} - set(files)
        self._delete(files, namesakes & {self._locate(entry["name"]) for entry in entries if entry["type"] == "directory"})
        for bucket in buckets:
            self.rmdir(bucket)

    def _delete(self, files: Iterable[Location], guesses: Iterable[Location] = ()) -> None:
        """``guesses`` probably do not exist, and a policy that is limited to a prefix may deny deleting them."""
        guesses = set(guesses)
        batches: defaultdict[str, list[str]] = defaultdict(list)
        for location in [*files, *guesses]:
            batches[location.bucket].append(location.key)
        for bucket, keys in batches.items():
            with file_errors(bucket):
                results = self.client.delete_many(bucket, keys, return_exceptions=True)
            results = [None if isinstance(error, AccessDenied) and Location(bucket, key) in guesses else error for key, error in zip(keys, results)]
            _raise_first_error(bucket, keys, results)

    def _delete_marker(self, directory: Location) -> None:
        details = self._find_file(Location(directory.bucket, directory.prefix))
        if details and not details["size"]:
            self._delete([Location(directory.bucket, directory.prefix)])

    def mkdir(self, path: str, create_parents: bool = True, **options: Any) -> None:
        """Creates the bucket. Directories below it appear with their first file."""
        reject_options(options)
        self._make_directory(path, create_parents, exist_ok=True)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        self._make_directory(path, True, exist_ok)

    def _make_directory(self, path: str, create_parents: bool, exist_ok: bool) -> None:
        location = self._locate_entry(path)
        with file_errors(path):
            try:
                exists = self.client._has_keys(location.bucket, location.prefix) or not location.key
            except (NotFound, AccessDenied):
                if location.key and not create_parents:
                    raise
                self.client.create_bucket(location.bucket)
                return
        if exists and not exist_ok:
            raise FileExistsError(path)

    def rmdir(self, path: str) -> None:
        location = self._locate_entry(path)
        if location.key:
            if any(entry["type"] != "marker" for entry in self._scan(location, 1)) or self._find_file(location):
                raise FileExistsError(f"{path} is not an empty directory")
            self._delete_marker(location)
            return
        with file_errors(path):
            try:
                self.client.delete_bucket(location.bucket)
            except Error as error:
                if error.code == "BucketNotEmpty":
                    raise OSError(f"{path} is not empty") from error
                raise


def _visible(entries: Iterable[Details], withdirs: bool) -> list[Details]:
    """Sorts a file after a directory of the same name."""
    types = ("directory", "file") if withdirs else ("file",)
    return sorted((entry for entry in entries if entry["type"] in types), key=lambda entry: (entry["name"], entry["type"]))


def _by_name(entries: list[Details], detail: bool) -> Any:
    by_name = {entry["name"]: entry for entry in entries}
    return by_name if detail else list(by_name)


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


def _raise_first_error(bucket: str, keys: Iterable[str], results: Iterable[object], is_exclusive: bool = False) -> None:
    for key, result in zip(keys, results):
        if isinstance(result, Error):
            raise to_file_error(f"{bucket}/{key}", result, is_exclusive)


def _is_exclusive(mode: str) -> bool:
    if mode not in ("overwrite", "create"):
        raise ValueError(f"mode must be 'overwrite' or 'create', not {mode!r}")
    return mode == "create"


def _overlap(files: list[tuple[Details, Location, Location]]) -> bool:
    """Returns whether the result of these copies depends on their order."""
    sources = {source for _, source, _ in files}
    return len({target for _, _, target in files}) < len(files) or any(target in sources for _, source, target in files if source != target)


def _staged_bytes(entry: Details) -> int:
    """An estimate of the memory that transferring a file takes."""
    return min(2 * (entry["size"] or GUESSED_FILE_BYTES), 8 * BLOCK_BYTES)


def _run(jobs: list[Job[None]], is_ordered: bool, consume: Callable[[None], object] = lambda _: None) -> None:
    # Executors accept no work once the main thread has ended, as in an atexit handler.
    if is_ordered or len(jobs) == 1 or not threading.main_thread().is_alive():
        for _, job in jobs:
            consume(job())
    else:
        run_jobs(THREADS, jobs, consume)

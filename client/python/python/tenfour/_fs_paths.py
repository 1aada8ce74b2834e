"""Maps a flat key space to directories, with as few listings as possible. Functions raise the client's errors."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from ._client import Client, Listing, ObjectInfo

Details = dict[str, Any]
"""An entry as fsspec describes it. Within this package, its type may also be ``marker``: an empty object that other programs create for a directory."""


class Location(NamedTuple):
    bucket: str
    key: str
    version_id: str | None = None

    @property
    def name(self) -> str:
        return f"{self.bucket}/{self.key}" if self.key else self.bucket

    @property
    def prefix(self) -> str:
        """The prefix of the keys in this directory."""
        return f"{self.key}/" if self.key else ""


def directory_details(name: str) -> Details:
    return {"name": name, "size": 0, "type": "directory", "StorageClass": "DIRECTORY"}


def object_details(name: str, info: ObjectInfo) -> Details:
    return {
        "name": name,
        "size": info.size,
        "type": "file",
        "ETag": info.etag,
        "LastModified": info.modified,
        "StorageClass": info.headers.get("x-amz-storage-class", "STANDARD"),
        "VersionId": info.version_id,
        "ContentType": info.headers.get("content-type"),
    }


def listing_details(bucket: str, entry: Listing) -> Details:
    name = f"{bucket}/{entry.key}"
    if entry.is_prefix:
        return directory_details(name.removesuffix("/"))
    return {"name": name, "size": entry.size, "type": "marker" if entry._is_directory_marker else "file", "ETag": entry.etag, "LastModified": entry.modified}


def scan(client: Client, directory: Location, maxdepth: int | None, prefix: str = "") -> Iterator[Details]:
    """Yields what is below a directory, in those of its entries whose names start with ``prefix``. A name may be both a file and a directory."""
    if maxdepth == 0:
        return
    if not directory.bucket:
        for bucket in client.list_buckets():
            if bucket.name.startswith(prefix):
                yield directory_details(bucket.name)
                yield from scan(client, Location(bucket.name, ""), maxdepth and maxdepth - 1)
    elif maxdepth is None:
        yield from _scan_flat(client, directory, prefix)
    else:
        yield from _scan_levels(client, directory.bucket, directory.prefix + prefix, maxdepth)


def _scan_flat(client: Client, directory: Location, prefix: str) -> Iterator[Details]:
    seen: set[str] = set()
    for entry in client.list_objects(directory.bucket, directory.prefix + prefix):
        yield listing_details(directory.bucket, entry)
        parent = entry.key
        while "/" in parent[len(directory.prefix) :] and (parent := parent.rpartition("/")[0]) not in seen:
            seen.add(parent)
            yield directory_details(f"{directory.bucket}/{parent}")


def _scan_levels(client: Client, bucket: str, prefix: str, maxdepth: int) -> Iterator[Details]:
    for entry in client.list_objects(bucket, prefix, delimiter="/"):
        yield listing_details(bucket, entry)
        if entry.is_prefix and maxdepth > 1:
            yield from _scan_levels(client, bucket, entry.key, maxdepth - 1)

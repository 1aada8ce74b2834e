"""The synchronous client: the public names, types and defaults around the extension module."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import time
import weakref
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import islice
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias, TypedDict, TypeVar, Unpack, overload

from . import _native, _numpy, _settings
from ._appender import Appender, check_at_least
from ._calls import blocking, result_of, steps_of, wait
from ._encryption import METHOD, Encryption, headers_of
from ._handle import ObjectHandle
from ._native import NativeClient, NativeHandle, NativeUpload
from .errors import BufferTooSmall, Error, NamingKey, PreconditionFailed, Unreachable, with_key

if TYPE_CHECKING:
    import numpy

    # Type checkers provide this module; the standard library has Buffer only from Python 3.12.
    from typing_extensions import Buffer

__all__ = ["Appended", "BatchRead", "Bucket", "Client", "ItemRead", "Listing", "ObjectInfo", "Read", "Stored", "Upload", "Version"]

META = "x-amz-meta-"
VERSION_ID = "x-amz-version-id"
# Maximum number of restarts of a read whose object is replaced while it is read.
REPLACED_MAX = 5
PAGE_KEYS = 1000
BATCH_ITEMS_MAX = 1024
# Limit of the data that put_many copies for one request.
BATCH_COPY_BYTES_MAX = 64 << 20
# Assumed size of an item of get_many, until the real sizes are known.
GUESSED_ITEM_BYTES = 128 << 10
# Items that are larger on average are faster with a GET each, because a batch copies them through a staging buffer.
BATCH_AVERAGE_ITEM_BYTES_MAX = 1 << 20

T = TypeVar("T")
Item: TypeAlias = str | tuple[str, int | None, int | None]
"""A key, or a key with the ``start`` and ``stop`` of a range."""
Memory: TypeAlias = "Buffer | Array | DeviceArray | CudaArray"
Objects: TypeAlias = "Mapping[str, Memory] | Iterable[tuple[str, Memory]]"
ItemInto: TypeAlias = "tuple[str, Memory] | tuple[str, Memory, int | None, int | None]"
"""A key and its destination, optionally with the ``start`` and ``stop`` of a range."""


class PutManyOptions(TypedDict, total=False):
    """Options of :meth:`Client.put_many`, as for :meth:`Client.put_object`."""

    metadata: Mapping[str, str] | None
    content_type: str | None
    only_if_absent: bool
    headers: Mapping[str, str] | None
    encryption: Encryption | None
    etag: Literal["md5", "fast"]


class Array(Protocol):
    """A NumPy-compatible array, including one whose dtype the buffer protocol cannot describe."""

    @property
    def __array_interface__(self) -> dict[str, Any]: ...


class DeviceArray(Protocol):
    """An array that supports DLPack, such as those of PyTorch, CuPy and JAX. It may be on a GPU."""

    def __dlpack_device__(self) -> tuple[Any, Any]: ...


class CudaArray(Protocol):
    """A GPU array with the CUDA Array Interface, such as those of Numba."""

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]: ...


@dataclass(frozen=True)
class ObjectInfo:
    """An object's metadata."""

    size: int
    """Size in bytes."""
    etag: str
    modified: datetime
    metadata: dict[str, str] = field(default_factory=dict)
    """User metadata, without the prefix ``x-amz-meta-``."""
    headers: dict[str, str] = field(default_factory=dict)
    """Stored headers, such as ``content-type``, and the storage class, object lock and tag count if the object has them."""
    version_id: str | None = None
    """``None`` if the bucket is not versioned."""

    @property
    def encryption(self) -> str | None:
        """``AES256`` (SSE-S3), ``aws:kms`` (SSE-KMS), or ``None`` if the object is unencrypted or uses SSE-C."""
        return self.headers.get(METHOD)


@dataclass(frozen=True)
class Read:
    """The result of :meth:`Client.get_object_into`."""

    count: int
    """Number of bytes written to the start of the buffer."""
    object: ObjectInfo
    start: int
    """Offset in the object of the first byte read."""
    transport: str
    """Transport between the client and the gateway: ``verbs``, ``shm``, ``tcp`` or ``http``."""
    fabric: str
    """Transport between the gateway and the storage nodes, if it is reported; ``direct`` if the nodes wrote to this client."""


@dataclass(frozen=True)
class ItemRead:
    """An item of a batch that was read. Its data is at ``offset`` to ``offset + count`` in the buffer."""

    offset: int
    count: int
    start: int
    """Offset in the object of the first byte read."""
    object: ObjectInfo


@dataclass(frozen=True)
class BatchRead:
    """The result of :meth:`Client.get_many_into`."""

    items: list[ItemRead | Error]
    """One result per item, in the order of the request."""
    missing_bytes: int
    """Total size of the items that failed with :class:`tenfour.BufferTooSmall`."""
    transport: str


@dataclass(frozen=True)
class Stored:
    """The result of a successful write. The object is durable and visible."""

    etag: str
    transport: str
    fabric: str
    version_id: str | None = None
    """The new version's id, or ``None`` if the bucket is not versioned."""


@dataclass(frozen=True)
class Appended:
    """The result of :meth:`Client.append_object`. The data is durable and visible."""

    size: int
    """The object's new size, which is the offset for the next append."""
    etag: str
    transport: str
    fabric: str


@dataclass(frozen=True)
class Bucket:
    """An entry of :meth:`Client.list_buckets`."""

    name: str
    created: datetime


@dataclass(frozen=True)
class Listing:
    """One entry of a listing: an object, or a common prefix, which has no size."""

    key: str
    size: int | None = None
    etag: str | None = None
    modified: datetime | None = None

    @property
    def is_prefix(self) -> bool:
        return self.size is None

    @property
    def _is_directory_marker(self) -> bool:
        """Consoles and file system clients create such an object for an empty directory."""
        return self.size == 0 and self.key.endswith("/")


@dataclass(frozen=True)
class Version:
    """One entry of a listing of versions: a version, a delete marker, or a common prefix, which has no ``version_id``."""

    key: str
    version_id: str | None = None
    is_latest: bool = False
    is_marker: bool = False
    """Whether this is a delete marker, which has no data."""
    size: int | None = None
    etag: str | None = None
    modified: datetime | None = None


class Upload:
    """A multipart upload, as returned by :meth:`Client.create_upload`. Its parts use space until it is completed or aborted."""

    def __init__(self, native: NativeUpload, key: str) -> None:
        self._native = native
        self._naming_key = NamingKey(key)

    def put_part(self, number: int, data: Memory) -> None:
        """Stores part 1 to 10,000 from host or GPU memory. All but the last need at least 5 MiB. Threads may store different parts at once."""
        check_at_least("number", number, 1)
        with self._naming_key:
            self._native.put_part(number, _numpy.as_memory(data))

    def complete(self, *, if_match: str | None = None, only_if_absent: bool = False) -> Stored:
        """Joins the parts that were stored, in the order of their numbers."""
        with self._naming_key:
            return Stored(*self._native.complete(if_match, only_if_absent))

    def abort(self) -> None:
        """Deletes the parts, trying for up to 10 seconds."""
        self._native.abort()


class Client:
    """A client of one cluster, for one user. It is thread-safe, and all threads share its connection.

    Without an address, it configures itself like the AWS CLI, from the environment and the files in ``~/.aws``. It then asks that S3 endpoint for the
    RDMA endpoints of all gateways, and uses HTTP while it reaches none.

    A client can be pickled, for example by ``multiprocessing`` or a ``DataLoader``. The copy connects with the same arguments. The pickle contains
    any keys that were passed as arguments; keys from the environment are read from it again.

    :param endpoints: Gateways, tried in order: ``verbs:10.0.0.4:9100``, ``shm:/run/tenfour/gateway-1.s3``, ``tcp:10.0.0.4:9100``. Transports that
        this machine or build cannot use are skipped.
    :param http: An S3 URL, such as ``http://10.0.0.4:9000``. It is used if there are no endpoints, or while none connects within a second. Without
        it, HTTP is never used.
    :param discover: Ask the S3 endpoint, which may then be ``https://``, for the RDMA endpoints. ``endpoints`` are used only until it responds. On by
        default if neither ``endpoints`` nor ``http`` is given.
    :param profile: An AWS profile, whose keys take precedence over the environment's. Otherwise ``AWS_PROFILE`` or ``default`` supplies what is missing.
    :param access_key: Defaults to ``AWS_ACCESS_KEY_ID``.
    :param secret_key: Defaults to ``AWS_SECRET_ACCESS_KEY``.
    :param session_token: For temporary credentials. Defaults to ``AWS_SESSION_TOKEN`` if the access key comes from the environment too. Credentials
        are not refreshed: create a new client before they expire.
    :param region: Defaults to ``AWS_REGION``, ``AWS_DEFAULT_REGION`` or ``us-east-1``.
    :param pool_bytes: Size of the client's buffer pool, which becomes resident as it is used.
    :param zero_copy_from: Over ``verbs``, objects of at least this size are transferred without a copy, by registering your memory with the device.
    :param kept_bytes: Maximum size of the memory that stays registered for a few seconds after a call. Registered memory cannot be resized; see
        :meth:`release_registrations`.
    :param part_bytes: Larger objects are stored with a multipart upload, in parts of this size (5 MiB to 5 GiB). Parts are retried if their gateway
        fails. As in S3, the ETag of such an object ends in the number of parts.
    :param connect_timeout: Seconds allowed for connecting to each endpoint.
    :param answer_timeout: Seconds to wait for a response, plus one second per 256 KiB transferred.
    :param attempts: Maximum number of attempts of a call; retries within ``retry_timeout`` do not count. 1 disables retries.
    :param retry_timeout: Seconds for which a failing call is retried, for example while a gateway restarts; 60 by default. Until the client has
        reached a gateway, this is capped at ``connect_timeout``, so that a wrong address fails quickly.
    :param patience: An alias of ``retry_timeout``, used if that is ``None``.
    :param overwrite: Also retry an unconditional PUT or DELETE whose outcome is unknown, instead of raising :class:`tenfour.OutcomeUnknown`. This is
        safe if no other client writes the same keys.
    :param traffic_class: The DSCP and ECN bits of ``verbs`` packets, in both directions. The default is the class that RoCE guides make lossless.
    :param wire_encryption: ``auto`` encrypts ``tcp`` connections between hosts, and any connection for which the gateway requires it. ``always``
        cannot be combined with ``http``.
    :param customer_key: A 32-byte SSE-C key for all objects that the client stores and reads. The cluster does not store it. Implies
        ``wire_encryption="always"``.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] = (),
        *,
        http: str | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
        session_token: str | None = None,
        region: str | None = None,
        pool_bytes: int = 64 << 20,
        zero_copy_from: int = 64 << 10,
        kept_bytes: int = 256 << 20,
        part_bytes: int = 256 << 20,
        connect_timeout: float = 10.0,
        answer_timeout: float = 120.0,
        attempts: int = 5,
        retry_timeout: float | None = None,
        patience: float = 60.0,
        overwrite: bool = False,
        traffic_class: int = 106,
        wire_encryption: Literal["auto", "always", "never"] = "auto",
        customer_key: bytes | None = None,
        profile: str | None = None,
        discover: bool | None = None,
    ) -> None:
        endpoints = [endpoints] if isinstance(endpoints, str) else list(endpoints)
        if retry_timeout is not None:
            patience = retry_timeout
        self._given: dict[str, Any] = {
            "endpoints": endpoints,
            "http": http,
            "access_key": access_key,
            "secret_key": secret_key,
            "session_token": session_token,
            "region": region,
            "pool_bytes": pool_bytes,
            "zero_copy_from": zero_copy_from,
            "kept_bytes": kept_bytes,
            "part_bytes": part_bytes,
            "connect_timeout": connect_timeout,
            "answer_timeout": answer_timeout,
            "attempts": attempts,
            "patience": patience,
            "overwrite": overwrite,
            "traffic_class": traffic_class,
            "wire_encryption": wire_encryption,
            "customer_key": customer_key,
        }
        if discover is None:
            discover = not endpoints and http is None
        for endpoint in endpoints:
            if isinstance(endpoint, str) and endpoint.lower().startswith(("http://", "https://")):
                raise ValueError(f"invalid fabric endpoint {endpoint!r}: pass an HTTP address as Client(http={endpoint!r})")
        settings = _settings.resolve({**self._given, "profile": profile}, discover, needs_address=http is None and (discover or not endpoints))
        self._native = NativeClient(
            endpoints,
            settings.http,
            settings.access_key,
            settings.secret_key,
            settings.session_token,
            settings.region,
            pool_bytes,
            zero_copy_from,
            kept_bytes,
            part_bytes,
            connect_timeout,
            answer_timeout,
            attempts,
            patience,
            overwrite,
            traffic_class,
            wire_encryption,
            customer_key,
            discover,
            settings.ca_bundle,
        )
        # These are set only when used, since a subclass's constructor may not accept them.
        if profile:
            self._given["profile"] = profile
        if discover:
            # With the endpoints, a worker can start while the S3 endpoint is down.
            self._given.update(discover=True, http=settings.http, endpoints=self.endpoints)
        self._process = os.getpid()
        self._of_child: Client | None = None
        _CLIENTS.add(self)

    def in_this_process(self) -> Client:
        """Returns this client or, in a forked child, where it cannot be used, a client with the same arguments that is created once.

        Use it in objects that are created before workers are forked, such as a ``Dataset``: ``self.client.in_this_process().get_object(…)``.
        """
        if self._process == os.getpid():
            return self
        if self._of_child is None or self._of_child._process != os.getpid():
            self._of_child = _reconnect(type(self), self._given)
        return self._of_child

    def __reduce__(self) -> tuple[Callable[[], Client], tuple[()]]:
        return functools.partial(_reconnect, type(self), self._given), ()

    def create_bucket(self, bucket: str) -> None:
        """Creates a bucket. Also succeeds if you already own it."""
        self._native.create_bucket(bucket)

    def delete_bucket(self, bucket: str) -> None:
        """Deletes an empty bucket, and aborts its multipart uploads."""
        self._native.delete_bucket(bucket)

    def list_buckets(self) -> list[Bucket]:
        """Returns the buckets that are visible to the user, sorted by name."""
        return [Bucket(name, _time(created)) for name, created in self._native.list_buckets()]

    @blocking
    async def put_object(
        self,
        bucket: str,
        key: str,
        data: Buffer | Array | DeviceArray | CudaArray,
        *,
        metadata: Mapping[str, str] | None = None,
        content_type: str | None = None,
        if_match: str | None = None,
        only_if_absent: bool = False,
        mode: Literal["auto", "push", "pull"] = "auto",
        headers: Mapping[str, str] | None = None,
        encryption: Encryption | None = None,
        etag: Literal["md5", "fast"] = "md5",
    ) -> Stored:
        """Stores an object. When the call returns, the object is durable and visible.

        :param data: A contiguous buffer (``bytes``, ``bytearray``, ``memoryview``, ``mmap``, an array, a tensor), or a GPU array of PyTorch, CuPy, JAX or
            Numba, or a DLPack capsule. Do not modify it during the call.
        :param metadata: User metadata, without the prefix ``x-amz-meta-``.
        :param if_match: Store only if the existing object has this ETag; ``*`` matches any object.
        :param only_if_absent: Store only if the key does not exist.
        :param mode: Over RDMA, whether the client writes the data (``push``) or the gateway reads it (``pull``). ``auto`` chooses by size.
        :param headers: Other headers that S3 stores with an object, such as ``cache-control``, ``x-amz-tagging``, ``x-amz-storage-class`` and
            ``x-amz-object-lock-…``.
        :param encryption: ``AES256`` (SSE-S3), ``aws:kms`` (SSE-KMS with the default key) or a :class:`tenfour.KmsKey`. Defaults to the bucket's
            setting.
        :param etag: ``fast`` asks for an ETag that is no MD5 of the data and ends in ``-1``, which saves the gateway most of its CPU time. It applies
            over RDMA only. ``md5`` leaves the choice to the gateway's option ``etag``.
        """
        stored_headers = _stored_headers(metadata, content_type, headers, encryption)
        memory = _numpy.as_memory(data)
        with NamingKey(key):
            return Stored(*await result_of(self._native.put(bucket, key, memory, stored_headers, if_match, only_if_absent, mode, _is_fast(etag))))

    def create_upload(
        self,
        bucket: str,
        key: str,
        *,
        metadata: Mapping[str, str] | None = None,
        content_type: str | None = None,
        headers: Mapping[str, str] | None = None,
        encryption: Encryption | None = None,
        etag: Literal["md5", "fast"] = "md5",
    ) -> Upload:
        """Starts a multipart upload, with options as for :meth:`put_object`."""
        with NamingKey(key):
            return Upload(NativeUpload(self._native, bucket, key, _stored_headers(metadata, content_type, headers, encryption), _is_fast(etag)), key)

    @blocking
    async def get_object(
        self,
        bucket: str,
        key: str,
        *,
        start: int = 0,
        stop: int | None = None,
        if_match: str | None = None,
        version_id: str | None = None,
    ) -> bytes:
        """Returns an object's data, or the range ``[start:stop]`` of it. All of it comes from one version, which ``version_id`` may select.

        Negative offsets count from the end, as in a slice, and cost an extra request for the object's size. S3 has no empty ranges, so an empty
        range raises :class:`tenfour.InvalidRequest`.
        """

        async def read(start: int, stop: int | None, if_match: str | None) -> bytes:
            native = self._native.retain()
            try:
                first, response = await result_of(native.first((bucket, key, start, stop, if_match, version_id)))
                size = len(range(response[0])[start:stop])
                if len(first) >= size:
                    return first
                return await result_of(native.rest((bucket, key, start + len(first), None, response[1], version_id), first, size))
            except PreconditionFailed:
                if if_match:
                    raise
            finally:
                # A traceback must not keep the connection open.
                del native
            return await self._get_changing(bucket, key, start, stop, version_id)

        with NamingKey(key):
            return await self._read_part(bucket, key, (start, stop), if_match, version_id, read)

    async def _get_changing(self, bucket: str, key: str, start: int, stop: int | None, version_id: str | None) -> bytes:
        """Reads an object that changed between two requests, such as a busy log, with one GET into a buffer that allows for growth."""
        for attempt in range(REPLACED_MAX + 1):
            size_max = (await self._head(bucket, key, version_id)).size + (1 << 20) * 4**attempt
            buffer = bytearray(len(range(size_max)[start:stop]))
            try:
                response = await result_of(self._native.get_into((bucket, key, start, stop, None, version_id), buffer))
                return bytes(memoryview(buffer)[: _to_read(response).count])
            except BufferTooSmall:
                if attempt == REPLACED_MAX:
                    raise
        raise AssertionError("the last attempt returns or raises")

    @blocking
    async def get_object_into(
        self,
        bucket: str,
        key: str,
        buffer: Buffer | Array | DeviceArray | CudaArray,
        *,
        start: int = 0,
        stop: int | None = None,
        if_match: str | None = None,
        version_id: str | None = None,
    ) -> Read:
        """Like :meth:`get_object`, but reads into the start of ``buffer``.

        ``buffer`` is a writable, contiguous buffer or array, which is filled in memory order, or a GPU array. If it is too small, the call raises
        :class:`tenfour.BufferTooSmall`. Do not access it during the call. After an error, its contents are unspecified.
        """
        memory = _numpy.as_destination(buffer)

        async def read(start: int, stop: int | None, if_match: str | None) -> Read:
            return _to_read(await result_of(self._native.get_into((bucket, key, start, stop, if_match, version_id), memory)))

        with NamingKey(key):
            return await self._read_part(bucket, key, (start, stop), if_match, version_id, read)

    async def _read_part(
        self,
        bucket: str,
        key: str,
        part: tuple[int, int | None],
        if_match: str | None,
        version_id: str | None,
        read: Callable[[int, int | None, str | None], Awaitable[T]],
    ) -> T:
        """Resolves negative offsets against the object's size, and reads the range from the version that had this size."""
        start, stop = part
        if start >= 0 and (stop is None or stop >= 0):
            return await read(start, stop, if_match)
        for replaced in range(REPLACED_MAX + 1):
            info = await self._head(bucket, key, version_id)
            first, last, _ = slice(start, stop).indices(info.size)
            try:
                return await read(first, None if stop is None else last, if_match or info.etag)
            except PreconditionFailed:
                if if_match or replaced == REPLACED_MAX:
                    raise
        raise AssertionError("the last attempt returns or raises")

    @blocking
    async def put_object_numpy(
        self,
        bucket: str,
        key: str,
        array: Any,
        *,
        metadata: Mapping[str, str] | None = None,
        content_type: str | None = None,
        if_match: str | None = None,
        only_if_absent: bool = False,
        mode: Literal["auto", "push", "pull"] = "auto",
        encryption: Encryption | None = None,
    ) -> Stored:
        """Stores an array, with its dtype, shape and order as user metadata.

        C- and Fortran-contiguous arrays are sent in place. Others are copied first, and stored in C order. Arrays of references (dtype ``object``)
        raise ``TypeError``.
        """
        array, described = _numpy.describe(array)
        return await _put_object(
            self,
            bucket,
            key,
            _numpy.as_bytes(array),
            metadata={**(metadata or {}), **described},
            content_type=content_type,
            if_match=if_match,
            only_if_absent=only_if_absent,
            mode=mode,
            encryption=encryption,
        )

    @blocking
    async def get_object_numpy(
        self, bucket: str, key: str, *, version_id: str | None = None
    ) -> numpy.ndarray[Any, Any]:
        """Returns a stored array, with its dtype, shape and order. Any other object is returned as a one-dimensional ``uint8`` array.

        Raises ``ValueError`` if the object's metadata does not describe an array of its size.
        """
        for replaced in range(REPLACED_MAX + 1):
            with NamingKey(key):
                first, response = await result_of(self._native.first((bucket, key, 0, None, None, version_id)))
            info = _object_info(response)
            array: numpy.ndarray[Any, Any]
            array, memory = _numpy.restore(info.metadata, info.size)
            memory[: len(first)] = memoryview(first)
            if len(first) == info.size:
                return array
            try:
                rest = memory[len(first) :]
                with NamingKey(key):
                    await result_of(self._native.get_into((bucket, key, len(first), None, info.etag, version_id), rest))
                return array
            except PreconditionFailed:
                if replaced == REPLACED_MAX:
                    raise
        raise AssertionError("the last attempt returns or raises")

    @overload
    def get_many(self, bucket: str, items: Iterable[Item], *, return_exceptions: Literal[False] = False) -> list[bytes]: ...
    @overload
    def get_many(self, bucket: str, items: Iterable[Item], *, return_exceptions: bool) -> list[bytes | Error]: ...
    @blocking
    async def get_many(self, bucket: str, items: Iterable[Item], *, return_exceptions: bool = False) -> list[Any]:
        """Reads any number of objects, up to 1,024 per request, and returns their bytes in order.

        An item is a key, or ``(key, start, stop)``; ``(key, -n, None)`` selects the last ``n`` bytes. A batch is not a snapshot: each key is read and
        authorized separately. The first failed item's error is raised, or, with ``return_exceptions``, each error takes its item's place.
        """
        results: list[bytes | Error] = []
        for batch in _batches(_to_ranges(items)):
            for (key, start, stop), outcome in zip(batch, await self._get_batch(bucket, batch)):
                if outcome is None:
                    try:
                        outcome = await _get_object(self, bucket, key, start=start, stop=stop)
                    except Error as error:
                        outcome = error
                if isinstance(outcome, Error) and not return_exceptions:
                    raise with_key(outcome, key)
                results.append(outcome)
        return results

    def _get_small_items(self, bucket: str, items: Iterable[Item]) -> Iterator[tuple[tuple[str, int, int | None], bytes | Error | None]]:
        """Yields each item with its result, or with ``None`` if it is too large to gain from a batch."""
        for batch in _batches(_to_ranges(items)):
            yield from zip(batch, wait(self._get_batch(bucket, batch)))

    async def _get_batch(self, bucket: str, batch: list[tuple[str, int, int | None]]) -> list[bytes | Error | None]:
        results: list[bytes | Error | None] = [None] * len(batch)
        unread = list(range(len(batch)))
        missing_bytes = 0
        native = self._native.retain()
        try:
            while unread and missing_bytes <= len(unread) * BATCH_AVERAGE_ITEM_BYTES_MAX:
                were_sizes_known = missing_bytes > 0
                call = _native.get_many(native, bucket, [batch[index] for index in unread], missing_bytes or len(batch) * GUESSED_ITEM_BYTES)
                outcomes, missing_bytes = await result_of(call)
                for index, outcome in zip(unread, outcomes):
                    if not isinstance(outcome, BufferTooSmall):
                        results[index] = outcome
                unread = [index for index in unread if results[index] is None]
                # If nothing fitted in a buffer of the reported size, the objects are growing, or exceed the staging buffer's limit.
                if not missing_bytes or (were_sizes_known and len(unread) == len(outcomes)):
                    break
        finally:
            del native
        return results

    @blocking
    async def get_many_into(self, bucket: str, items: Iterable[Item], buffer: Buffer | Array | DeviceArray) -> BatchRead:
        """Reads up to 1,024 items, as in :meth:`get_many`, into one buffer in host memory, packed without padding.

        An item's error is returned in its place, including :class:`tenfour.BufferTooSmall` for an item that does not fit in the rest of the buffer.
        """
        outcomes, missing_bytes, transport = await result_of(_native.get_many_into(self._native, bucket, _to_ranges(items), _numpy.as_destination(buffer)))
        reads = [outcome if isinstance(outcome, Error) else ItemRead(*outcome[:3], _object_info(outcome[3])) for outcome in outcomes]
        return BatchRead(reads, missing_bytes, transport)

    @overload
    def get_each_into(self, bucket: str, items: Iterable[ItemInto], *, return_exceptions: Literal[False] = False) -> list[Read]: ...
    @overload
    def get_each_into(self, bucket: str, items: Iterable[ItemInto], *, return_exceptions: bool) -> list[Read | Error]: ...
    @blocking
    async def get_each_into(self, bucket: str, items: Iterable[ItemInto], *, return_exceptions: bool = False) -> list[Any]:
        """Reads any number of objects, 16 at a time, each into its own buffer in host or GPU memory. It is meant for items of megabytes.

        An item is ``(key, buffer)`` or ``(key, buffer, start, stop)``. Ranges and errors are as in :meth:`get_many`. The buffers must not overlap.
        """
        reads = [_to_range_and_memory(item) for item in items]
        outcomes = await result_of(_native.get_each_into(self._native, bucket, reads))
        results = [outcome if isinstance(outcome, Error) else _to_read(outcome) for outcome in outcomes]
        return results if return_exceptions else _raise_first_error(results, (item[0] for item, _ in reads))

    @blocking
    async def exists_many(self, bucket: str, keys: Iterable[str]) -> list[bool]:
        """Returns whether each key exists, with one request per 1,024 keys. Any other outcome, such as :class:`tenfour.AccessDenied`, is raised."""
        keys = list(_reject_string(keys))
        outcomes = await result_of(_native.exists_many(self._native, bucket, keys))
        return [outcome is True for outcome in _raise_first_error(outcomes, keys)]

    @blocking
    async def delete_many(self, bucket: str, keys: Iterable[str], *, return_exceptions: bool = False) -> list[Error | None]:
        """Deletes any number of objects. Then raises the first error or, with ``return_exceptions``, returns each in its key's place."""
        keys = list(_reject_string(keys))
        outcomes = await result_of(_native.delete_many(self._native, bucket, keys))
        return outcomes if return_exceptions else _raise_first_error(outcomes, keys)

    @overload
    def put_many(self, bucket: str, objects: Objects, *, return_exceptions: Literal[False] = False, **options: Unpack[PutManyOptions]) -> list[Stored]: ...
    @overload
    def put_many(self, bucket: str, objects: Objects, *, return_exceptions: bool, **options: Unpack[PutManyOptions]) -> list[Stored | Error]: ...
    @blocking
    async def put_many(self, bucket: str, objects: Objects, *, return_exceptions: bool = False, **options: Unpack[PutManyOptions]) -> list[Any]:
        """Stores any number of objects from host or GPU memory, up to 1,024 per request. ``objects`` is a mapping of keys to data, or pairs of them.

        A batch is not a transaction: each object is committed separately. The first failed object's error is raised after its request, and later
        requests are not sent. With ``return_exceptions``, each error takes its object's place instead. The results have no ``version_id``.

        As in a loop of :meth:`put_object`, the last of several objects with the same key wins, and an iterator may refill one buffer for each object.
        To allow for that, mutable buffers are copied unless ``objects`` is a ``dict``, a ``list`` or a ``tuple``.

        Objects of more than 256 KiB, and GPU arrays, are stored with concurrent PUTs. ``etag`` applies only to these.
        """
        if unknown_options := options.keys() - PutManyOptions.__annotations__.keys():
            raise TypeError(f"put_many() got an unexpected keyword argument {min(unknown_options)!r}")
        only_if_absent = options.pop("only_if_absent", False)
        is_fast = _is_fast(options.pop("etag", "md5"))
        headers = _stored_headers(**options)  # type: ignore[misc, call-arg, unused-ignore]
        results: list[Stored | Error] = []
        for batch in _put_batches(objects):
            outcomes = await result_of(_native.put_many(self._native, bucket, batch, headers, only_if_absent, is_fast))
            stored = [outcome if isinstance(outcome, Error) else Stored(*outcome) for outcome in outcomes]
            results += stored if return_exceptions else _raise_first_error(stored, (key for key, _ in batch))
        return results

    def open(self, bucket: str, key: str, *, version_id: str | None = None, one_sided: bool = False) -> ObjectHandle:
        """Opens an object. Reads through the handle need no metadata lookup, and keep returning this version after an overwrite.

        With ``one_sided``, the gateway first loads the object into its memory, and reads over ``shm`` and ``verbs`` then bypass its CPU. Where that
        is impossible, reads use requests: :attr:`ObjectHandle.mode` shows which applies, and :meth:`ObjectHandle.load` gives the reason.
        """
        with NamingKey(key):
            return _to_handle(_native.open_object(self._native, bucket, key, version_id, one_sided))

    @overload
    def open_many(self, bucket: str, keys: Iterable[str], *, one_sided: bool = False, return_exceptions: Literal[False] = False) -> list[ObjectHandle]: ...
    @overload
    def open_many(self, bucket: str, keys: Iterable[str], *, one_sided: bool = False, return_exceptions: bool) -> list[ObjectHandle | Error]: ...
    def open_many(self, bucket: str, keys: Iterable[str], *, one_sided: bool = False, return_exceptions: bool = False) -> list[Any]:
        """Opens objects concurrently. If one fails, closes the others and raises its error, unless ``return_exceptions`` is set."""
        keys = list(_reject_string(keys))
        outcomes = _native.open_many(self._native, bucket, keys, one_sided)
        handles = [outcome if isinstance(outcome, Error) else _to_handle(outcome) for outcome in outcomes]
        try:
            return handles if return_exceptions else _raise_first_error(handles, keys)
        except Error:
            for handle in handles:
                if isinstance(handle, ObjectHandle):
                    handle.close()
            raise

    def open_prefix(self, bucket: str, prefix: str = "", *, one_sided: bool = False) -> list[ObjectHandle]:
        """Opens all objects whose keys start with ``prefix``, in key order."""
        return [_to_handle(handle) for handle in _native.open_prefix(self._native, bucket, prefix, one_sided)]

    def append_object(
        self,
        bucket: str,
        key: str,
        offset: int,
        data: Buffer | Array | DeviceArray,
        *,
        if_match: str | None = None,
        metadata: Mapping[str, str] | None = None,
        content_type: str | None = None,
        headers: Mapping[str, str] | None = None,
        encryption: Encryption | None = None,
    ) -> Appended:
        """Appends up to 5 GiB from host memory to an object whose size is ``offset``, or raises :class:`tenfour.InvalidWriteOffset`.

        Offset 0 creates a missing object. The client's retries never duplicate the data. The bucket must not be versioned.

        The options are those of :meth:`put_object`. An existing object rejects metadata, headers or encryption that differ from its own.
        """
        check_at_least("offset", offset, 0)
        stored_headers = _stored_headers(metadata, content_type, headers, encryption)
        with NamingKey(key):
            return Appended(*_native.append_object(self._native, bucket, key, offset, _numpy.as_memory(data), stored_headers, if_match))

    def appender(
        self,
        bucket: str,
        key: str,
        *,
        offset: int | None = None,
        queue_bytes: int = 4 << 20,
        metadata: Mapping[str, str] | None = None,
        content_type: str | None = None,
        headers: Mapping[str, str] | None = None,
        encryption: Encryption | None = None,
    ) -> Appender:
        """Opens a stream of appends, each with the options of :meth:`append_object`. Opening changes nothing: the first record creates a missing object.

        :param offset: The offset of the first record. Defaults to the object's size, or 0 if it is missing.
        :param queue_bytes: How much may be queued behind the request in flight, up to 1 GiB. A larger record is accepted once the queue is empty.
        """
        check_at_least("offset", offset or 0, 0)
        check_at_least("queue_bytes", queue_bytes, 1)
        stored_headers = _stored_headers(metadata, content_type, headers, encryption)
        with NamingKey(key):
            return Appender(_native.open_appender(self._native, bucket, key, offset, stored_headers, queue_bytes), bucket, key)

    def read_beyond(self, bucket: str, key: str, offset: int, *, timeout: float | None = None, max_bytes: int = 8 << 20) -> bytes:
        """Returns up to ``max_bytes`` from ``offset`` on, waiting for there to be any. The result is empty only after ``timeout`` seconds.

        The data may end before the object does, or within a record. At offset 0, the call also waits for a missing object. If the object is shorter
        than ``offset``, it raises :class:`tenfour.InvalidRequest` with the code ``InvalidRange``. Closing the client does not end the wait.
        """
        check_at_least("offset", offset, 0)
        check_at_least("max_bytes", max_bytes, 1)
        with NamingKey(key):
            return _native.read_beyond(self._native, bucket, key, offset, max_bytes, timeout)

    def follow(self, bucket: str, key: str, offset: int = 0, *, idle_timeout: float | None = None, max_bytes: int = 8 << 20) -> Iterator[bytes]:
        """Yields the results of consecutive :meth:`read_beyond` calls, like ``tail -f``. Ends once nothing has arrived for ``idle_timeout`` seconds."""
        while chunk := self.read_beyond(bucket, key, offset, timeout=idle_timeout, max_bytes=max_bytes):
            offset += len(chunk)
            yield chunk

    @blocking
    async def head_object(self, bucket: str, key: str, *, version_id: str | None = None) -> ObjectInfo:
        """Returns the metadata of an object, or of one of its versions."""
        return await self._head(bucket, key, version_id)

    async def _head(self, bucket: str, key: str, version_id: str | None) -> ObjectInfo:
        with NamingKey(key):
            return _object_info(await result_of(self._native.head(bucket, key, version_id)))

    @blocking
    async def delete_object(
        self, bucket: str, key: str, *, if_match: str | None = None, version_id: str | None = None
    ) -> None:
        """Deletes an object. Deleting a missing object succeeds, unless ``if_match`` is set.

        In a versioned bucket, this adds a delete marker and keeps the versions. With ``version_id``, it permanently deletes that version or marker.
        """
        with NamingKey(key):
            await result_of(self._native.delete(bucket, key, if_match, version_id))

    def list_objects(
        self, bucket: str, prefix: str = "", *, delimiter: str = "", start_after: str | None = None
    ) -> Iterator[Listing]:
        """Yields objects and, with a ``delimiter``, common prefixes, in key order. Pages are fetched lazily."""
        token = None
        while True:
            objects, prefixes, token = self._native.list(
                bucket, prefix, delimiter, start_after, token, PAGE_KEYS
            )
            page = [Listing(key, size, etag, _time(modified)) for key, size, etag, modified in objects]
            page.extend(Listing(prefix) for prefix in prefixes)
            yield from sorted(page, key=lambda entry: entry.key.encode())
            if token is None:
                return

    def _has_keys(self, bucket: str, prefix: str) -> bool:
        token = None
        while True:
            objects, _, token = self._native.list(bucket, prefix, "", None, token, 1)
            if objects or token is None:
                return bool(objects)

    def list_object_versions(
        self, bucket: str, prefix: str = "", *, delimiter: str = "", start_after: str | None = None
    ) -> Iterator[Version]:
        """Yields versions and delete markers in key order, newest first for each key. Pages are fetched lazily."""
        token = None
        while True:
            entries, token = self._native.list_versions(bucket, prefix, delimiter, start_after, token, PAGE_KEYS)
            for key, response in entries:
                yield Version(key, *response[:5], _time(response[5])) if response else Version(key)
            if token is None:
                return

    @property
    def transport(self) -> str:
        """The current transport: ``verbs``, ``shm``, ``tcp`` or ``http``."""
        return self._native.transport()

    @property
    def endpoints(self) -> list[str]:
        """The given or discovered RDMA endpoints, starting with the one last connected to."""
        return self._native.endpoints()

    def counters(self) -> dict[str, int]:
        """Returns statistics on how your memory was transferred since the client was created.

        - ``zero_copy_transfers``, ``zero_copy_bytes``: transfers in which an RDMA device accessed your memory directly.
        - ``copied_bytes``: bytes that were copied instead.
        - ``registrations``: memory registrations with a device.
        - ``held_bytes``: bytes of your memory that the client currently holds.
        """
        return dict(self._native.counters())

    def release_registrations(self) -> None:
        """Releases the cached memory registrations. Memory that a call is using is released when that call ends."""
        self._native.release_registrations()

    def close(self) -> None:
        """Closes the connection. Closing a closed client does nothing."""
        self._native.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


_get_object = steps_of(Client.get_object)
_put_object = steps_of(Client.put_object)
_CLIENTS: weakref.WeakSet[Client] = weakref.WeakSet()


def _leave_to_parent() -> None:
    """Closes the inherited connections in a forked child. While they are open, the gateway cannot detect that the parent has died."""
    for client in _CLIENTS:
        for descriptor in client._native.left_to_parent():
            os.close(descriptor)


os.register_at_fork(after_in_child=_leave_to_parent)


def _reconnect(client_class: type[Client], arguments: dict[str, Any]) -> Client:
    """Creates a client for another process. Its addresses are not in doubt, so it waits for a restarting gateway as long as the original would."""
    if arguments["attempts"] <= 1:
        return client_class(**arguments)
    if arguments["http"] is not None:
        # This client is created even if no gateway is up. The retries of its first call are capped at connect_timeout.
        return client_class(**{**arguments, "connect_timeout": max(arguments["connect_timeout"], arguments["patience"])})
    deadline = time.monotonic() + arguments["patience"]
    while True:
        try:
            return client_class(**arguments)
        except Unreachable:
            if time.monotonic() >= deadline:
                raise
            time.sleep(0.1)


def _is_fast(etag: str) -> bool:
    if etag not in ("md5", "fast"):
        raise ValueError(f"etag must be 'md5' or 'fast', not {etag!r}")
    return etag == "fast"


def _stored_headers(
    metadata: Mapping[str, str] | None = None,
    content_type: str | None = None,
    headers: Mapping[str, str] | None = None,
    encryption: Encryption | None = None,
) -> list[tuple[str, str]]:
    stored = [(META + name.lower(), value) for name, value in (metadata or {}).items()]
    stored += [(name.lower(), value) for name, value in (headers or {}).items()]
    stored += headers_of(encryption)
    if content_type is not None:
        stored.append(("content-type", content_type))
    return stored


def _reject_string(items: Iterable[T]) -> Iterable[T]:
    if isinstance(items, str):
        raise TypeError("expected a list of keys, not a single string")
    return items


def _to_ranges(items: Iterable[Item]) -> list[tuple[str, int, int | None]]:
    return [(item, 0, None) if isinstance(item, str) else _to_range(item) for item in _reject_string(items)]


def _to_range(item: tuple[str, int | None, int | None]) -> tuple[str, int, int | None]:
    try:
        key, start, stop = item
    except (TypeError, ValueError):
        raise TypeError(f"an item must be a key or (key, start, stop), not {item!r}") from None
    start = start or 0
    if stop is not None and (start < 0 or stop < 0):
        raise ValueError(f"invalid range {start}:{stop} of {key!r}: in a batch, only (key, -n, None) may count from the end")
    return key, start, stop


def _to_range_and_memory(item: ItemInto) -> tuple[tuple[str, int, int | None], Any]:
    match item:
        case (key, buffer):
            return (key, 0, None), _numpy.as_destination(buffer)
        case (key, buffer, start, stop):
            return _to_range((key, start, stop)), _numpy.as_destination(buffer)
    raise TypeError("an item must be (key, buffer) or (key, buffer, start, stop)")


def _batches(items: Iterable[T]) -> Iterator[list[T]]:
    iterator = iter(items)
    while batch := list(islice(iterator, BATCH_ITEMS_MAX)):
        yield batch


def _put_batches(objects: Objects) -> Iterator[list[tuple[str, Any]]]:
    """Splits objects into requests. Each request must be complete before the next one is taken, which may modify its buffers."""
    # Any other iterable or mapping may produce its values on demand, in a buffer that it reuses.
    is_lazy = type(objects) not in (dict, list, tuple)
    batch: dict[str, Any] = {}
    copied_bytes = 0
    for key, data in objects.items() if isinstance(objects, Mapping) else objects:
        # The objects of one request are committed in no particular order.
        if key in batch:
            yield list(batch.items())
            batch, copied_bytes = {}, 0
        batch[key] = _numpy.as_memory(data)
        is_full = len(batch) == BATCH_ITEMS_MAX
        if is_lazy and not is_full and not isinstance(data, bytes):
            # The last object of a request needs no copy. The extension module rejects what is not a contiguous buffer.
            is_full = True
            with contextlib.suppress(TypeError), memoryview(batch[key]) as view:
                if view.contiguous and copied_bytes + view.nbytes <= BATCH_COPY_BYTES_MAX:
                    batch[key] = view.tobytes("A")
                    copied_bytes += view.nbytes
                    is_full = False
        if is_full:
            yield list(batch.items())
            batch, copied_bytes = {}, 0
    if batch:
        yield list(batch.items())


def _raise_first_error(results: list[T], keys: Iterable[str]) -> list[T]:
    for key, result in zip(keys, results):
        if isinstance(result, Error):
            raise with_key(result, key)
    return results


def _to_handle(native: NativeHandle) -> ObjectHandle:
    bucket, key, description = native.describe()
    return ObjectHandle(native, bucket, key, _object_info(description))


def _to_read(response: Any) -> Read:
    start, stop = response[4]
    return Read(stop - start, _object_info(response), start, response[5], response[6])


def _object_info(response: Any) -> ObjectInfo:
    size, etag, modified, stored = response[:4]
    metadata = {name[len(META) :]: value for name, value in stored if name.startswith(META)}
    headers = {name: value for name, value in stored if not name.startswith(META)}
    version_id = headers.pop(VERSION_ID, None)
    return ObjectInfo(size, etag, _time(modified), metadata, headers, version_id)


def _time(milliseconds: int) -> datetime:
    return datetime.fromtimestamp(milliseconds / 1000, UTC)


def _close_all() -> None:
    """Closes the remaining clients, such as those that fsspec caches. Dropping them during interpreter shutdown would deadlock with their threads."""
    for client in list(_CLIENTS):
        if client._process == os.getpid():
            client.close()


atexit.register(_close_all)

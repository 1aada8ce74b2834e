"""The client: names, types and defaults around the compiled half."""

from __future__ import annotations

import atexit
import functools
import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import islice
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias, TypedDict, TypeVar, Unpack, overload

from . import _native, _numpy
from ._encryption import METHOD, Encryption, headers_of
from ._handle import ObjectHandle
from ._native import NativeClient, NativeHandle
from .errors import Error, PreconditionFailed

if TYPE_CHECKING:
    import numpy

    # Type checkers bring it along; Python itself has it from 3.12 on.
    from typing_extensions import Buffer

__all__ = ["BatchRead", "Bucket", "Client", "ItemRead", "Listing", "ObjectInfo", "Read", "Stored", "Version"]

META = "x-amz-meta-"
VERSION_ID = "x-amz-version-id"
# An object that is replaced while it is read is read again so often.
REPLACED_MAX = 5
PAGE_KEYS = 1000
BATCH_ITEMS_MAX = 1024

T = TypeVar("T")
Item: TypeAlias = str | tuple[str, int | None, int | None]
"""A key, or a key with the ``start`` and ``stop`` of a range."""
Objects: TypeAlias = "Mapping[str, Buffer | Array] | Iterable[tuple[str, Buffer | Array]]"


class PutManyOptions(TypedDict, total=False):
    """Options of :meth:`Client.put_many`, as for :meth:`Client.put_object`."""

    metadata: Mapping[str, str] | None
    content_type: str | None
    only_if_absent: bool
    headers: Mapping[str, str] | None
    encryption: Encryption | None


class Array(Protocol):
    """Arrays, also those whose dtype the buffer protocol has no word for."""

    @property
    def __array_interface__(self) -> dict[str, Any]: ...


class DeviceArray(Protocol):
    """Arrays that may lie on a GPU, as PyTorch, CuPy and JAX have them."""

    def __dlpack_device__(self) -> tuple[Any, Any]: ...


class CudaArray(Protocol):
    """The same, as Numba has them."""

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]: ...


@dataclass(frozen=True)
class ObjectInfo:
    """What is known of an object."""

    size: int
    """Bytes."""
    etag: str
    modified: datetime
    metadata: dict[str, str] = field(default_factory=dict)
    """User metadata, without the prefix ``x-amz-meta-``."""
    headers: dict[str, str] = field(default_factory=dict)
    """Standard headers that were stored with it, such as ``content-type``; its storage class, lock and number of tags, where it has them."""
    version_id: str | None = None
    """Which version it is, where the bucket keeps versions."""

    @property
    def encryption(self) -> str | None:
        """``AES256`` (SSE-S3) or ``aws:kms`` (SSE-KMS); ``None`` when the cluster has no key for it: in plain text, or with SSE-C."""
        return self.headers.get(METHOD)


@dataclass(frozen=True)
class Read:
    """What was read into a buffer."""

    count: int
    """Bytes, from the beginning of the buffer."""
    object: ObjectInfo
    start: int
    """The first byte of the object that was read."""
    transport: str
    """What carried it to the gateway: ``verbs``, ``shm``, ``tcp`` or ``http``."""
    fabric: str
    """What carried it between gateway and nodes, as far as the gateway tells; ``direct`` if the nodes wrote to this client."""


@dataclass(frozen=True)
class ItemRead:
    """An item of a batch that was read. Its data is at ``offset`` to ``offset + count`` in the buffer."""

    offset: int
    count: int
    start: int
    """The first byte of the object that was read."""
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
    """An object is durable and visible."""

    etag: str
    transport: str
    fabric: str
    version_id: str | None = None
    """What the new version is called, where the bucket keeps versions."""


@dataclass(frozen=True)
class Bucket:
    """A bucket that the user sees."""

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


@dataclass(frozen=True)
class Version:
    """One entry of a listing of versions: a version, a delete marker, or a common prefix, which has no ``version_id``."""

    key: str
    version_id: str | None = None
    is_latest: bool = False
    is_marker: bool = False
    """The object was deleted; there are no bytes."""
    size: int | None = None
    etag: str | None = None
    modified: datetime | None = None


class Client:
    """A client of one cluster, for one user, with one connection, on which any number of threads may make calls at once.

    ``endpoints`` are gateways, tried in order: ``verbs:10.0.0.4:9100``, ``shm:/run/tenfour/gateway-1.s3``, ``tcp:10.0.0.4:9100``. Those that
    this machine or build cannot use are passed over. With ``http`` (such as ``http://10.0.0.4:9000``) calls go over HTTP when no gateway
    can be reached by RDMA, as long as a connection takes more than a second to make, or when there are no endpoints; without it they never do.

    The keys are taken from ``AWS_ACCESS_KEY_ID`` and ``AWS_SECRET_ACCESS_KEY``, the region from ``AWS_REGION`` or ``AWS_DEFAULT_REGION``,
    when they are not given. Temporary credentials have a ``session_token`` too, which is taken from ``AWS_SESSION_TOKEN`` when the access key
    comes from there. When they expire, calls are refused: make another client, with new ones, before.

    ``pool_bytes`` is memory of the client's own, which becomes resident as it is used. Over ``verbs``, objects of at least
    ``zero_copy_from`` bytes go between the store and your memory without a copy; for that your memory is registered with the device on
    the way and kept so for some seconds, at most ``kept_bytes`` of it. A kept object cannot be resized meanwhile;
    :meth:`release_registrations` lets go of all.

    Objects of more than ``part_bytes`` (5 MiB to 5 GiB, which is as much as can be sent at once) are uploaded in parts of that size, which
    are sent again when their gateway dies. Their ETag is S3's for such objects, and ends in the number of parts.

    A call is given up when it was not answered for ``answer_timeout`` seconds, and for one more for every 256 KiB that it moves. One that
    failed, but may succeed later, is made again for ``patience`` seconds, so that it survives the restart of a gateway; when that
    takes longer, it is made ``attempts`` times in all. With ``attempts=1`` no call is made again. A connection has ``connect_timeout``
    seconds for each endpoint, and before anybody has answered there is no more patience than that: the address may be wrong. A PUT or
    DELETE without a condition whose outcome is unknown is made again only with ``overwrite``; else it raises
    :class:`tenfour.OutcomeUnknown`.

    Over ``verbs``, ``traffic_class`` marks the packets of the connection, in both directions: DSCP and ECN, by default those that guides for
    RoCE make lossless.

    ``wire_encryption`` says whether connections are encrypted: by default over ``tcp`` between hosts, and wherever the gateway wants it. With
    ``always`` there can be no ``http``. With a ``customer_key`` of 32 bytes (SSE-C) they always are, and all objects are stored and read by that
    key, which the cluster does not keep.

    A client can be pickled, as ``multiprocessing`` and ``DataLoader`` do: what comes of it connects anew with the same arguments. Keys that
    were given are among them; those of the environment are taken from there again.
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
        patience: float = 60.0,
        overwrite: bool = False,
        traffic_class: int = 106,
        wire_encryption: Literal["auto", "always", "never"] = "auto",
        customer_key: bytes | None = None,
    ) -> None:
        endpoints = [endpoints] if isinstance(endpoints, str) else list(endpoints)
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
        if not endpoints and http is None:
            raise ValueError("specify at least one endpoint (verbs:…, shm:…, tcp:…) or an HTTP address (http=…)")
        self._native = NativeClient(
            endpoints,
            http,
            _given("access_key", access_key, "AWS_ACCESS_KEY_ID"),
            _given("secret_key", secret_key, "AWS_SECRET_ACCESS_KEY"),
            session_token or (None if access_key else os.environ.get("AWS_SESSION_TOKEN") or None),
            region or os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION") or "us-east-1",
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
        )
        self._process = os.getpid()
        self._of_child: Client | None = None
        _CLIENTS.add(self)

    def in_this_process(self) -> Client:
        """This client; in a child after a fork, where it cannot be used, one that is made with the same arguments, once.

        For objects that are made before workers are forked, such as the ``Dataset`` of a ``DataLoader``: ``self.client.in_this_process().get_object(…)``.
        """
        if self._process == os.getpid():
            return self
        if self._of_child is None or self._of_child._process != os.getpid():
            self._of_child = type(self)(**self._given)
        return self._of_child

    def __reduce__(self) -> tuple[Callable[[], Client], tuple[()]]:
        return functools.partial(type(self), **self._given), ()

    def create_bucket(self, bucket: str) -> None:
        """Creates a bucket, which belongs to you; succeeds when you have it already."""
        self._native.create_bucket(bucket)

    def delete_bucket(self, bucket: str) -> None:
        """Removes a bucket without objects; uploads in progress go with it."""
        self._native.delete_bucket(bucket)

    def list_buckets(self) -> list[Bucket]:
        """The buckets that you see, by name."""
        return [Bucket(name, _time(created)) for name, created in self._native.list_buckets()]

    def put_object(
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
    ) -> Stored:
        """Stores any object with the buffer protocol (``bytes``, ``bytearray``, ``memoryview``, ``mmap``, arrays) that is in one piece, or an
        array on a GPU: one of PyTorch, CuPy, JAX or Numba, or a capsule of DLPack.

        When it returns, the object is durable and visible. ``if_match`` is an ETag, or ``*`` for any. ``mode`` says how the bytes travel
        over RDMA: the client writes them (``push``), the gateway reads them (``pull``), or whichever suits their size. Leave the memory
        as it is until the call returns. ``headers`` are others that S3 keeps with an object, such as ``cache-control``, ``x-amz-tagging``,
        ``x-amz-storage-class`` and ``x-amz-object-lock-…``. ``encryption`` is ``AES256`` (SSE-S3), ``aws:kms`` (SSE-KMS with the default key) or
        a :class:`tenfour.KmsKey`; without it the bucket's default holds.
        """
        stored_headers = _stored_headers(metadata, content_type, headers, encryption)
        memory = _numpy.as_memory(data)
        return Stored(*self._native.put(bucket, key, memory, stored_headers, if_match, only_if_absent, mode))

    def get_object(
        self,
        bucket: str,
        key: str,
        *,
        start: int = 0,
        stop: int | None = None,
        if_match: str | None = None,
        version_id: str | None = None,
    ) -> bytes:
        """The bytes of an object, or those from ``start`` to before ``stop``: always of one version, which ``version_id`` may name.

        Negative numbers count from the end, as in a slice; the object's size is then asked for first. An empty range is refused
        (:class:`tenfour.InvalidRequest`), as S3 has none.
        """

        def read(start: int, stop: int | None, if_match: str | None) -> bytes:
            return self._native.get(bucket, key, start, stop, if_match, version_id)[0]

        return self._read_part(bucket, key, (start, stop), if_match, version_id, read)

    def get_object_into(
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
        """Reads an object, or its bytes from ``start`` to before ``stop``, as :meth:`get_object` has them, to the beginning of a buffer.

        The buffer is any writable object with the buffer protocol that is in one piece (``bytearray``, ``memoryview``, an array of either
        order: bytes go to memory as it lies), or an array on a GPU. One that is too small raises :class:`tenfour.BufferTooSmall`. After an error it holds
        nothing in particular. Leave it alone until the call returns.
        """
        memory = _numpy.as_memory(buffer)

        def read(start: int, stop: int | None, if_match: str | None) -> Read:
            count, told = self._native.get_into(bucket, key, memory, start, stop, if_match, version_id)
            return Read(count, _object_info(told), told[4][0], told[5], told[6])

        return self._read_part(bucket, key, (start, stop), if_match, version_id, read)

    def _read_part(
        self,
        bucket: str,
        key: str,
        part: tuple[int, int | None],
        if_match: str | None,
        version_id: str | None,
        read: Callable[[int, int | None, str | None], T],
    ) -> T:
        """Reads from a place to before another; those that count from the end are looked up, and belong to the object that was found."""
        start, stop = part
        if start >= 0 and (stop is None or stop >= 0):
            return read(start, stop, if_match)
        for replaced in range(REPLACED_MAX + 1):
            info = self.head_object(bucket, key, version_id=version_id)
            first, last, _ = slice(start, stop).indices(info.size)
            try:
                return read(first, None if stop is None else last, if_match or info.etag)
            except PreconditionFailed:
                if if_match or replaced == REPLACED_MAX:
                    raise
        raise AssertionError("the last round returns or raises")

    def put_object_numpy(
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
        """Stores an array with its dtype, shape and order, which are kept as user metadata.

        Arrays in one piece, of C or F order, are sent from where they lie; others are copied first, and stored in C order. Arrays of
        references (dtype ``object``) raise ``TypeError``.
        """
        array, described = _numpy.describe(array)
        return self.put_object(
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

    def get_object_numpy(
        self, bucket: str, key: str, *, version_id: str | None = None
    ) -> numpy.ndarray[Any, Any]:
        """The array that was stored, with its dtype, shape and order; of any other object its bytes, one-dimensional, as ``uint8``.

        Raises ``ValueError`` when what is stored beside the object describes no array of its size.
        """
        for replaced in range(REPLACED_MAX + 1):
            first, told = self._native.first(bucket, key, version_id)
            info = _object_info(told)
            array: numpy.ndarray[Any, Any]
            array, memory = _numpy.restore(info.metadata, info.size)
            memory[: len(first)] = memoryview(first)
            if len(first) == info.size:
                return array
            try:
                rest = memory[len(first) :]
                self._native.get_into(bucket, key, rest, len(first), None, info.etag, version_id)
                return array
            except PreconditionFailed:
                if replaced == REPLACED_MAX:
                    raise
        raise AssertionError("the last round returns or raises")

    @overload
    def get_many(self, bucket: str, items: Iterable[Item], *, return_exceptions: Literal[False] = False) -> list[bytes]: ...
    @overload
    def get_many(self, bucket: str, items: Iterable[Item], *, return_exceptions: bool) -> list[bytes | Error]: ...
    def get_many(self, bucket: str, items: Iterable[Item], *, return_exceptions: bool = False) -> list[Any]:
        """Reads any number of objects, up to 1,024 per request, and returns their bytes in order.

        An item is a key, or ``(key, start, stop)``; ``(key, -n, None)`` selects the last ``n`` bytes. A batch is not a snapshot: each key is read and
        authorized by itself. The first failed item's error is raised, or, with ``return_exceptions``, each error takes its item's place.
        """
        results: list[bytes | Error] = []
        for (key, start, stop), outcome in self._get_small_items(bucket, items):
            if outcome is None:
                try:
                    outcome = self.get_object(bucket, key, start=start, stop=stop)
                except Error as error:
                    outcome = error
            if isinstance(outcome, Error) and not return_exceptions:
                raise _with_key(outcome, key)
            results.append(outcome)
        return results

    def _get_small_items(self, bucket: str, items: Iterable[Item]) -> Iterator[tuple[tuple[str, int, int | None], bytes | Error | None]]:
        """Yields each item with its result, or with ``None`` if it is too large to gain from a batch."""
        for batch in _batches(_to_ranges(items)):
            yield from zip(batch, _native.get_many(self._native, bucket, batch))

    def get_many_into(self, bucket: str, items: Iterable[Item], buffer: Buffer | Array) -> BatchRead:
        """Reads up to 1,024 items, as in :meth:`get_many`, into one buffer in host memory, packed without padding.

        An item's error is returned in its place, including :class:`tenfour.BufferTooSmall` for an item that does not fit in the rest of the buffer.
        """
        outcomes, missing_bytes, transport = _native.get_many_into(self._native, bucket, _to_ranges(items), _numpy.as_memory(buffer))
        reads = [outcome if isinstance(outcome, Error) else ItemRead(*outcome[:3], _object_info(outcome[3])) for outcome in outcomes]
        return BatchRead(reads, missing_bytes, transport)

    @overload
    def put_many(self, bucket: str, objects: Objects, *, return_exceptions: Literal[False] = False, **options: Unpack[PutManyOptions]) -> list[Stored]: ...
    @overload
    def put_many(self, bucket: str, objects: Objects, *, return_exceptions: bool, **options: Unpack[PutManyOptions]) -> list[Stored | Error]: ...
    def put_many(self, bucket: str, objects: Objects, *, return_exceptions: bool = False, **options: Unpack[PutManyOptions]) -> list[Any]:
        """Stores any number of objects from host memory, up to 1,024 per request. ``objects`` is a mapping of keys to data, or pairs of them.

        A batch is not a transaction: each object is committed by itself. The first failed object's error is raised after its request, and later
        requests are not sent. With ``return_exceptions``, each error takes its object's place instead. The results have no ``version_id``.
        """
        if unknown_options := options.keys() - PutManyOptions.__annotations__.keys():
            raise TypeError(f"put_many() got an unexpected keyword argument {min(unknown_options)!r}")
        only_if_absent = options.pop("only_if_absent", False)
        headers = _stored_headers(**options)  # type: ignore[misc, call-arg, unused-ignore]
        pairs = objects.items() if isinstance(objects, Mapping) else objects
        results: list[Stored | Error] = []
        for batch in _batches((key, _numpy.as_memory(data)) for key, data in pairs):
            outcomes = _native.put_many(self._native, bucket, batch, headers, only_if_absent)
            stored = [outcome if isinstance(outcome, Error) else Stored(*outcome) for outcome in outcomes]
            results += stored if return_exceptions else _raise_first_error(stored, (key for key, _ in batch))
        return results

    def open(self, bucket: str, key: str, *, version_id: str | None = None, one_sided: bool = False) -> ObjectHandle:
        """Opens an object. Reads through the handle need no metadata lookup, and keep returning this version after an overwrite.

        With ``one_sided``, the gateway first loads the object into its memory, and reads over ``shm`` and ``verbs`` then bypass its CPU. Where that
        is impossible, reads use requests: :attr:`ObjectHandle.mode` shows which applies, and :meth:`ObjectHandle.load` gives the reason.
        """
        return _to_handle(_native.open_object(self._native, bucket, key, version_id, one_sided))

    @overload
    def open_many(self, bucket: str, keys: Iterable[str], *, one_sided: bool = False, return_exceptions: Literal[False] = False) -> list[ObjectHandle]: ...
    @overload
    def open_many(self, bucket: str, keys: Iterable[str], *, one_sided: bool = False, return_exceptions: bool) -> list[ObjectHandle | Error]: ...
    def open_many(self, bucket: str, keys: Iterable[str], *, one_sided: bool = False, return_exceptions: bool = False) -> list[Any]:
        """Opens objects concurrently. If one fails, closes the others and raises its error, unless ``return_exceptions`` is set."""
        keys = _to_list(keys)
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

    def head_object(self, bucket: str, key: str, *, version_id: str | None = None) -> ObjectInfo:
        """What is known of an object, or of one of its versions."""
        return _object_info(self._native.head(bucket, key, version_id))

    def delete_object(
        self, bucket: str, key: str, *, if_match: str | None = None, version_id: str | None = None
    ) -> None:
        """Removes an object; succeeds when there is none, unless ``if_match`` wants one.

        Where the bucket keeps versions, they stay, and a delete marker says that the object is gone. ``version_id`` removes that version (or
        marker) for ever.
        """
        self._native.delete(bucket, key, if_match, version_id)

    def list_objects(
        self, bucket: str, prefix: str = "", *, delimiter: str = "", start_after: str | None = None
    ) -> Iterator[Listing]:
        """Keys in order, and common prefixes up to the next ``delimiter``, fetched page by page as they are asked for."""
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

    def list_object_versions(
        self, bucket: str, prefix: str = "", *, delimiter: str = "", start_after: str | None = None
    ) -> Iterator[Version]:
        """Versions and delete markers in the order of keys, the newest of a key first, fetched page by page as they are asked for."""
        token = None
        while True:
            entries, token = self._native.list_versions(bucket, prefix, delimiter, start_after, token, PAGE_KEYS)
            for key, told in entries:
                yield Version(key, *told[:5], _time(told[5])) if told else Version(key)
            if token is None:
                return

    @property
    def transport(self) -> str:
        """What carries calls now: ``verbs``, ``shm``, ``tcp`` or ``http``."""
        return self._native.transport()

    def counters(self) -> dict[str, int]:
        """What became of your memory, since the client was made.

        ``zero_copy_transfers`` and ``zero_copy_bytes``: what an RDMA device moved from or to it, as it was granted; ``copied_bytes``:
        what was copied, once; ``registrations`` with a device; ``held_bytes``: what the client holds now.
        """
        return dict(self._native.counters())

    def release_registrations(self) -> None:
        """Lets go of memory that is kept registered for the next call; what a call works in stays until it is through."""
        self._native.release_registrations()

    def close(self) -> None:
        """Ends the connection. A second time does nothing."""
        self._native.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


_CLIENTS: weakref.WeakSet[Client] = weakref.WeakSet()


def _leave_to_parent() -> None:
    """A gateway takes a process that was killed for alive as long as a child has its connections open."""
    for client in _CLIENTS:
        for descriptor in client._native.left_to_parent():
            os.close(descriptor)


os.register_at_fork(after_in_child=_leave_to_parent)


def _given(name: str, value: str | None, variable: str) -> str:
    value = value or os.environ.get(variable)
    if not value:
        raise ValueError(f"{name} is required: pass it, or set {variable}")
    return value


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


def _to_list(items: Iterable[T]) -> list[T]:
    if isinstance(items, str):
        raise TypeError("expected a list of keys, not a single string")
    return list(items)


def _to_ranges(items: Iterable[Item]) -> list[tuple[str, int, int | None]]:
    return [(item, 0, None) if isinstance(item, str) else _to_range(item) for item in _to_list(items)]


def _to_range(item: tuple[str, int | None, int | None]) -> tuple[str, int, int | None]:
    try:
        key, start, stop = item
    except (TypeError, ValueError):
        raise TypeError(f"an item must be a key or (key, start, stop), not {item!r}") from None
    start = start or 0
    if stop is not None and (start < 0 or stop < 0):
        raise ValueError(f"invalid range {start}:{stop} of {key!r}: in a batch, only (key, -n, None) may count from the end")
    return key, start, stop


def _batches(items: Iterable[T]) -> Iterator[list[T]]:
    iterator = iter(items)
    while batch := list(islice(iterator, BATCH_ITEMS_MAX)):
        yield batch


def _raise_first_error(results: list[T], keys: Iterable[str]) -> list[T]:
    for key, result in zip(keys, results):
        if isinstance(result, Error):
            raise _with_key(result, key)
    return results


def _with_key(error: Error, key: str) -> Error:
    """Names the failed item in the error's message."""
    error.args = (f"{error} (key {key!r})",)
    return error


def _to_handle(native: NativeHandle) -> ObjectHandle:
    bucket, key, description = native.describe()
    return ObjectHandle(native, bucket, key, _object_info(description))


def _object_info(told: Any) -> ObjectInfo:
    size, etag, modified, stored = told[:4]
    metadata = {name[len(META) :]: value for name, value in stored if name.startswith(META)}
    headers = {name: value for name, value in stored if not name.startswith(META)}
    version_id = headers.pop(VERSION_ID, None)
    return ObjectInfo(size, etag, _time(modified), metadata, headers, version_id)


def _time(milliseconds: int) -> datetime:
    return datetime.fromtimestamp(milliseconds / 1000, UTC)


def _close_all() -> None:
    """What lives until the interpreter ends, as the file systems that fsspec keeps do, would wait there for threads that wait for it."""
    for client in list(_CLIENTS):
        if client._process == os.getpid():
            client.close()


atexit.register(_close_all)

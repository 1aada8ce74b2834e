"""The ``asyncio`` client. Data calls complete through a file descriptor. The other calls run on worker threads, which wait with the GIL released."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from types import TracebackType
from typing import Any, Concatenate, Literal, NoReturn, ParamSpec, TypeVar, Unpack, cast, overload

from ._appender import Appender
from ._calls import LoopQueue, Steps, advance, result_of, steps_of
from ._client import PAGE_KEYS, Client, Item, ItemInto, Listing, Memory, Objects, PutManyOptions, Read, Stored, Version
from ._encryption import Encryption
from ._handle import ObjectHandle, ReadMode, _check_range
from ._native import Call, Cancellation
from .errors import Error, InvalidRequest, OutcomeUnknown

__all__ = ["AsyncAppender", "AsyncClient", "AsyncObjectHandle"]

P = ParamSpec("P")
T = TypeVar("T")
# Seconds that a cancelled read into the caller's memory may take to finish. After that, the shared connection is closed to stop it.
INTO_MEMORY_S = 5.0
WAITING_READS_MAX = 1024


def _awaited(
    method: Callable[Concatenate[Client, P], T], changes: bool = False, ends_within: float = 0.0
) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]]:
    is_data_call = hasattr(method, "__wrapped__")

    @functools.wraps(method)
    async def call(self: AsyncClient, /, *arguments: P.args, **named: P.kwargs) -> T:
        if is_data_call:
            return await self._drive(steps_of(method)(self.client, *arguments, **named), changes, ends_within)
        return await self._run(functools.partial(method, self.client, *arguments, **named), changes, ends_within)

    return call


async def _end_cancelled(
    running: asyncio.Future[Any], cancellation: Cancellation, cancelled: asyncio.CancelledError, changes: bool, ends_within: float
) -> NoReturn:
    while not running.done():
        try:
            await asyncio.wait([running], timeout=ends_within)
            if not running.done():
                cancellation.cancel()
                await asyncio.wait([running])
        except asyncio.CancelledError:
            # A second cancellation skips the grace period.
            ends_within = 0.0
    # Retrieve the exception, so that asyncio does not log it as unhandled.
    running.exception()
    if changes:
        text = "the call was cancelled in flight: the change was applied either completely or not at all"
        raise cancelled from OutcomeUnknown(text, is_retryable=True)
    raise cancelled


class AsyncClient:
    """The methods of a :class:`tenfour.Client` as coroutines. The wrapped client, ``client``, can still be used from threads.

    >>> async with await AsyncClient.connect("tcp:10.0.0.4:9100") as client:
    ...     bodies = await asyncio.gather(*(client.get_object("photos", key) for key in keys))

    A cancelled call, for example after a timeout, stops accessing its memory before ``CancelledError`` is raised. If it was a write or a delete, the
    error's ``__cause__`` is :class:`tenfour.OutcomeUnknown`: the change was applied either completely or not at all.

    Reads, PUTs, HEADs, deletes and their batches need no thread. Listings, appends, views, opening objects and calls on buckets take one each. At most
    ``calls`` of either kind run concurrently. The others wait, and have no effect if they are cancelled while waiting.
    Waiting reads do not count: up to 1,024 of them run on threads of their own.
    """

    def __init__(self, client: Client, *, calls: int = 64) -> None:
        self.client = client
        self._calls_max = calls
        self._slots: dict[asyncio.AbstractEventLoop, asyncio.Semaphore] = {}
        self._data_calls: set[asyncio.Future[None]] = set()
        self._threads = ThreadPoolExecutor(calls, "tenfour-async")
        self._waiting_read_threads = ThreadPoolExecutor(WAITING_READS_MAX, "tenfour-follow")
        self._waiting_reads: set[Cancellation] = set()

    @classmethod
    async def connect(cls, *arguments: Any, calls: int = 64, **named: Any) -> AsyncClient:
        """Connects with the arguments of :class:`tenfour.Client`."""
        return cls(await asyncio.to_thread(Client, *arguments, **named), calls=calls)

    create_bucket = _awaited(Client.create_bucket, changes=True)
    delete_bucket = _awaited(Client.delete_bucket, changes=True)
    list_buckets = _awaited(Client.list_buckets)
    put_object = _awaited(Client.put_object, changes=True)
    put_object_numpy = _awaited(Client.put_object_numpy, changes=True)
    append_object = _awaited(Client.append_object, changes=True)
    get_object = _awaited(Client.get_object)
    get_object_into = _awaited(Client.get_object_into, ends_within=INTO_MEMORY_S)
    get_object_numpy = _awaited(Client.get_object_numpy, ends_within=INTO_MEMORY_S)
    head_object = _awaited(Client.head_object)
    delete_object = _awaited(Client.delete_object, changes=True)
    get_many_into = _awaited(Client.get_many_into, ends_within=INTO_MEMORY_S)
    exists_many = _awaited(Client.exists_many)
    delete_many = _awaited(Client.delete_many, changes=True)
    _get_each_into: Callable[..., Steps[list[Any]]] = _awaited(Client.get_each_into, ends_within=INTO_MEMORY_S)
    _get_many: Callable[..., Steps[list[Any]]] = _awaited(Client.get_many)
    _put_many: Callable[..., Steps[list[Any]]] = _awaited(Client.put_many, changes=True)

    @overload
    async def get_each_into(self, bucket: str, items: Iterable[ItemInto], *, return_exceptions: Literal[False] = False) -> list[Read]: ...
    @overload
    async def get_each_into(self, bucket: str, items: Iterable[ItemInto], *, return_exceptions: bool) -> list[Read | Error]: ...
    async def get_each_into(self, bucket: str, items: Iterable[ItemInto], *, return_exceptions: bool = False) -> list[Any]:
        """See :meth:`tenfour.Client.get_each_into`."""
        return await self._get_each_into(bucket, items, return_exceptions=return_exceptions)

    @overload
    async def get_many(self, bucket: str, items: Iterable[Item], *, return_exceptions: Literal[False] = False) -> list[bytes]: ...
    @overload
    async def get_many(self, bucket: str, items: Iterable[Item], *, return_exceptions: bool) -> list[bytes | Error]: ...
    async def get_many(self, bucket: str, items: Iterable[Item], *, return_exceptions: bool = False) -> list[Any]:
        """See :meth:`tenfour.Client.get_many`."""
        return await self._get_many(bucket, items, return_exceptions=return_exceptions)

    @overload
    async def put_many(
        self, bucket: str, objects: Objects, *, return_exceptions: Literal[False] = False, **options: Unpack[PutManyOptions]
    ) -> list[Stored]: ...
    @overload
    async def put_many(self, bucket: str, objects: Objects, *, return_exceptions: bool, **options: Unpack[PutManyOptions]) -> list[Stored | Error]: ...
    async def put_many(self, bucket: str, objects: Objects, *, return_exceptions: bool = False, **options: Unpack[PutManyOptions]) -> list[Any]:
        """See :meth:`tenfour.Client.put_many`."""
        return await self._put_many(bucket, objects, return_exceptions=return_exceptions, **options)

    async def open(self, bucket: str, key: str, *, version_id: str | None = None, one_sided: bool = False) -> AsyncObjectHandle:
        """See :meth:`tenfour.Client.open`."""
        handle = await self._run(lambda: self.client.open(bucket, key, version_id=version_id, one_sided=one_sided), False, 0.0)
        return AsyncObjectHandle(self, handle)

    @overload
    async def open_many(
        self, bucket: str, keys: Iterable[str], *, one_sided: bool = False, return_exceptions: Literal[False] = False
    ) -> list[AsyncObjectHandle]: ...
    @overload
    async def open_many(self, bucket: str, keys: Iterable[str], *, one_sided: bool = False, return_exceptions: bool) -> list[AsyncObjectHandle | Error]: ...
    async def open_many(self, bucket: str, keys: Iterable[str], *, one_sided: bool = False, return_exceptions: bool = False) -> list[Any]:
        """See :meth:`tenfour.Client.open_many`."""
        results = await self._run(lambda: self.client.open_many(bucket, keys, one_sided=one_sided, return_exceptions=return_exceptions), False, 0.0)
        return [result if isinstance(result, Error) else AsyncObjectHandle(self, result) for result in results]

    async def open_prefix(self, bucket: str, prefix: str = "", *, one_sided: bool = False) -> list[AsyncObjectHandle]:
        """See :meth:`tenfour.Client.open_prefix`."""
        handles = await self._run(lambda: self.client.open_prefix(bucket, prefix, one_sided=one_sided), False, 0.0)
        return [AsyncObjectHandle(self, handle) for handle in handles]

    async def appender(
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
    ) -> AsyncAppender:
        """See :meth:`tenfour.Client.appender`."""

        def open_appender() -> Appender:
            return self.client.appender(
                bucket, key, offset=offset, queue_bytes=queue_bytes, metadata=metadata, content_type=content_type, headers=headers, encryption=encryption
            )

        return AsyncAppender(self, await self._run(open_appender, False, 0.0))

    async def read_beyond(self, bucket: str, key: str, offset: int, *, timeout: float | None = None, max_bytes: int = 8 << 20) -> bytes:
        """Like :meth:`tenfour.Client.read_beyond`, but :meth:`aclose` ends the wait with :class:`tenfour.InvalidRequest`."""
        read = functools.partial(self.client.read_beyond, bucket, key, offset, timeout=timeout, max_bytes=max_bytes)
        cancellation = Cancellation()
        self._waiting_reads.add(cancellation)
        try:
            return await asyncio.wrap_future(self._waiting_read_threads.submit(cancellation.run, read))
        except InterruptedError:
            raise InvalidRequest("this client is closed") from None
        finally:
            # The read uses none of the caller's memory, so a cancelled task need not wait for its thread.
            cancellation.cancel()
            self._waiting_reads.remove(cancellation)

    async def follow(self, bucket: str, key: str, offset: int = 0, *, idle_timeout: float | None = None, max_bytes: int = 8 << 20) -> AsyncIterator[bytes]:
        """Like :meth:`tenfour.Client.follow`, for ``async for``."""
        while chunk := await self.read_beyond(bucket, key, offset, timeout=idle_timeout, max_bytes=max_bytes):
            offset += len(chunk)
            yield chunk

    def list_objects(
        self, bucket: str, prefix: str = "", *, delimiter: str = "", start_after: str | None = None
    ) -> AsyncIterator[Listing]:
        """Like :meth:`tenfour.Client.list_objects`, for ``async for``."""
        return self._each(self.client.list_objects(bucket, prefix, delimiter=delimiter, start_after=start_after))

    def list_object_versions(
        self, bucket: str, prefix: str = "", *, delimiter: str = "", start_after: str | None = None
    ) -> AsyncIterator[Version]:
        """Like :meth:`tenfour.Client.list_object_versions`, for ``async for``."""
        return self._each(
            self.client.list_object_versions(bucket, prefix, delimiter=delimiter, start_after=start_after)
        )

    async def _each(self, entries: Iterator[T]) -> AsyncIterator[T]:
        while page := await self._run(lambda: list(islice(entries, PAGE_KEYS)), False, 0.0):
            for entry in page:
                yield entry

    async def _run(self, call: Callable[[], T], changes: bool, ends_within: float) -> T:
        cancellation = Cancellation()
        job = self._threads.submit(cancellation.run, call)
        running = asyncio.wrap_future(job)
        try:
            return await asyncio.shield(running)
        except asyncio.CancelledError as cancelled:
            if job.cancel() or running.cancelled():
                raise
            await _end_cancelled(running, cancellation, cancelled, changes, ends_within)

    async def _drive(self, steps: Steps[T], changes: bool, ends_within: float) -> T:
        loop = asyncio.get_running_loop()
        if loop not in self._slots:
            self._slots = {other: slots for other, slots in self._slots.copy().items() if not other.is_closed()}
        slots = self._slots.get(loop) or self._slots.setdefault(loop, asyncio.Semaphore(self._calls_max))
        ended = loop.create_future()
        self._data_calls.add(ended)
        try:
            async with slots:
                call = advance(steps, None)
                while True:
                    call = advance(steps, await self._submit(call, changes, ends_within))
        except StopIteration as end:
            return cast(T, end.value)
        finally:
            steps.close()
            self._data_calls.remove(ended)
            ended.set_result(None)

    async def _submit(self, call: Call[Any], changes: bool, ends_within: float) -> Any:
        running, cancellation = LoopQueue.submit(call)
        try:
            return await asyncio.shield(running)
        except asyncio.CancelledError as cancelled:
            await _end_cancelled(running, cancellation, cancelled, changes, ends_within)

    async def aclose(self) -> None:
        """Ends waiting reads and waits for the other calls in progress, then stops the threads and closes the connection."""
        self._waiting_read_threads.shutdown(wait=False)
        for cancellation in self._waiting_reads:
            cancellation.cancel()
        await asyncio.to_thread(self._waiting_read_threads.shutdown)
        await asyncio.to_thread(self._threads.shutdown)
        if data_calls := [call for call in self._data_calls.copy() if call.get_loop() is asyncio.get_running_loop()]:
            await asyncio.wait(data_calls)
        await asyncio.to_thread(self.client.close)

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()


class AsyncObjectHandle:
    """The methods of a :class:`tenfour.ObjectHandle` as coroutines. ``handle`` is the wrapped handle."""

    def __init__(self, client: AsyncClient, handle: ObjectHandle) -> None:
        self._client = client
        self.handle = handle
        self.bucket, self.key, self.info, self.size = handle.bucket, handle.key, handle.info, handle.size

    @property
    def mode(self) -> ReadMode:
        return self.handle.mode

    async def load(self) -> None:
        await self._client._run(self.handle.load, False, 0.0)

    async def read(self, offset: int = 0, length: int | None = None) -> bytes:
        async def steps() -> bytes:
            _check_range(offset, length)
            result = self.handle._native.read(offset, length)
            return result if isinstance(result, bytes) else await result_of(result)

        return await self._client._drive(steps(), False, 0.0)

    async def read_into(self, offset: int, buffer: Any) -> int:
        return (await self.read_each_into([(offset, buffer)]))[0]

    async def read_each_into(self, items: Iterable[tuple[int, Memory]]) -> list[int]:
        async def steps() -> list[int]:
            return await result_of(self.handle._prepare_reads(items))

        return await self._client._drive(steps(), False, INTO_MEMORY_S)

    async def view(self, offset: int = 0, length: int | None = None) -> memoryview:
        return await self._client._run(lambda: self.handle.view(offset, length), False, 0.0)

    async def aclose(self) -> None:
        await asyncio.to_thread(self.handle.close)

    async def __aenter__(self) -> AsyncObjectHandle:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


class AsyncAppender:
    """The methods of a :class:`tenfour.Appender` as coroutines. ``appender`` is the wrapped appender.

    Records are queued in the order in which their calls start. After a cancelled ``append``, ``end_offset`` shows whether its record was queued.
    """

    def __init__(self, client: AsyncClient, appender: Appender) -> None:
        self._client = client
        # The lock is fair, whereas worker threads may overtake each other.
        self._order = asyncio.Lock()
        self.appender = appender
        self.bucket = appender.bucket
        self.key = appender.key

    @property
    def end_offset(self) -> int:
        return self.appender.end_offset

    @property
    def durable_offset(self) -> int:
        return self.appender.durable_offset

    async def append(self, record: Any) -> int:
        async with self._order:
            return await self._client._run(lambda: self.appender.append(record), True, 0.0)

    async def wait_durable(self, offset: int) -> int:
        return await self._client._run(lambda: self.appender.wait_durable(offset), True, 0.0)

    async def flush(self) -> int:
        async with self._order:
            end_offset = self.end_offset
        return await self.wait_durable(end_offset)

    async def aclose(self) -> None:
        async with self._order:
            await self._client._run(self.appender.close, True, 0.0)

    async def __aenter__(self) -> AsyncAppender:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

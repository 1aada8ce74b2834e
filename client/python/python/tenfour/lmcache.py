"""A connector for LMCache's L2 adapter ``native_plugin``. It does not import LMCache."""

from __future__ import annotations

import itertools
import logging
import os
import select
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from ._calls import Steps, advance, steps_of
from ._client import Client
from ._native import Cancellation, CompletionQueue
from .errors import Busy, Error, NotFound

__all__ = ["Connector"]

Completion: TypeAlias = tuple[int, bool, str, list[bool]]
WAITING_BATCHES_MAX = 1024
CLOSE_TIMEOUT_S = 15.0
WARNING_INTERVAL_S = 10.0
# A key always names the same block, so a PUT can be repeated. Recomputing a block is better than a long wait.
CLIENT_DEFAULTS = {"overwrite": True, "patience": 5.0, "answer_timeout": 10.0}


@dataclass
class _Lane:
    """The batches of one kind. Separate limits keep lookups and loads from waiting behind a backlog of stores."""

    free_slots: int
    waiting: deque[_Batch] = field(default_factory=deque)


@dataclass
class _Batch:
    id: int
    lane: _Lane
    key_count: int
    steps: Steps[list[Any]]
    sizes: list[int] | None


class Connector:
    """Stores each KV block as an object, straight from and into LMCache's memory. It is thread-safe.

    A ``submit_…`` method returns a batch id at once. Its buffers are in use until :meth:`drain_completions` reports that id. Failures are logged and
    reported as misses, and later batches try again.

    :param bucket: An existing bucket, normally a cache bucket.
    :param prefix: Prepended to every key.
    :param client_options: Arguments of :class:`tenfour.Client`. Here, the defaults are ``overwrite=True``, ``retry_timeout=5`` and ``answer_timeout=10``.
    """

    def __init__(self, bucket: str, prefix: str = "", **client_options: Any) -> None:
        self.client = Client(**{**CLIENT_DEFAULTS, **client_options})
        try:
            # A wrong bucket or key would otherwise look like a cache that never hits.
            next(self.client.list_objects(bucket, prefix), None)
        except Error as error:
            error.add_note(f"The connector could not list the bucket {bucket!r}, which must exist and needs s3:ListBucket.")
            self.client.close()
            raise
        self._bucket = bucket
        self._prefix = prefix
        self._queue = CompletionQueue()
        self._lock = threading.Lock()
        self._ids = itertools.count(1)
        self._changes = _Lane(2)
        self._loads = _Lane(2)
        self._lookups = _Lane(4)
        self._running: dict[int, tuple[_Batch, Cancellation]] = {}
        self._completions: list[Completion] = []
        self._next_warning_time = 0.0

    def event_fd(self) -> int:
        """Returns a descriptor that is readable whenever :meth:`drain_completions` has to be called."""
        return self._queue.fileno()

    def submit_batch_set(self, keys: Sequence[str], buffers: Sequence[memoryview]) -> int:
        objects = list(zip(self._object_keys(keys), buffers, strict=True))
        return self._submit(self._changes, Client.put_many, objects, return_exceptions=True, etag="fast")

    def submit_batch_get(self, keys: Sequence[str], buffers: Sequence[memoryview]) -> int:
        """A block is a hit only if it has exactly its buffer's size."""
        items = list(zip(self._object_keys(keys), buffers, strict=True))
        return self._submit(self._loads, Client.get_each_into, items, [memoryview(buffer).nbytes for buffer in buffers], return_exceptions=True)

    def submit_batch_exists(self, keys: Sequence[str]) -> int:
        return self._submit(self._lookups, Client.exists_many, self._object_keys(keys))

    def submit_batch_delete(self, keys: Sequence[str]) -> int:
        return self._submit(self._changes, Client.delete_many, self._object_keys(keys), return_exceptions=True)

    def drain_completions(self) -> list[Completion]:
        """Returns each finished batch's id, whether it had no error, its first error, and whether each key succeeded. A miss is no error."""
        with self._lock:
            for batch_id, outcome in self._queue.drain():
                batch, _ = self._running.pop(batch_id)
                self._advance(batch, outcome)
                self._start_waiting(batch.lane)
            completions, self._completions = self._completions, []
        return completions

    def close(self) -> None:
        """Cancels the outstanding batches, and waits until their buffers are no longer accessed."""
        with self._lock:
            for lane in (self._changes, self._loads, self._lookups):
                while lane.waiting:
                    lane.waiting.pop().steps.close()
            for _, cancellation in self._running.values():
                cancellation.cancel()
            poller = select.poll()
            poller.register(self._queue, select.POLLIN)
            while self._running and poller.poll(CLOSE_TIMEOUT_S * 1000):
                for batch_id, _ in self._queue.drain():
                    self._running.pop(batch_id)[0].steps.close()
            self.client.close()

    def _object_keys(self, keys: Sequence[str]) -> list[str]:
        return [self._prefix + key for key in keys]

    def _submit(self, lane: _Lane, method: Callable[..., list[Any]], items: list[Any], sizes: list[int] | None = None, **options: Any) -> int:
        with self._lock:
            batch = _Batch(next(self._ids), lane, len(items), steps_of(method)(self.client, self._bucket, items, **options), sizes)
            if len(lane.waiting) < WAITING_BATCHES_MAX:
                lane.waiting.append(batch)
                self._start_waiting(lane)
            else:
                batch.steps.close()
                self._complete(batch, [Busy("too many batches are waiting")] * len(items))
            if self._completions:
                os.eventfd_write(self.event_fd(), 1)
        return batch.id

    def _start_waiting(self, lane: _Lane) -> None:
        while lane.free_slots and lane.waiting:
            lane.free_slots -= 1
            self._advance(lane.waiting.popleft(), None)

    def _advance(self, batch: _Batch, outcome: Any) -> None:
        try:
            self._running[batch.id] = batch, self._queue.submit(advance(batch.steps, outcome), batch.id)
            return
        except StopIteration as end:
            self._complete(batch, end.value)
        except Exception as error:
            self._complete(batch, [error] * batch.key_count)
        batch.lane.free_slots += 1

    def _complete(self, batch: _Batch, results: list[Any]) -> None:
        for index, size in enumerate(batch.sizes or ()):
            result = results[index]
            if isinstance(result, NotFound) and result.code == "NoSuchKey":
                results[index] = False
            elif not isinstance(result, Exception) and result.count != size:
                results[index] = ValueError(f"a stored block has {result.count} bytes, but {size} were expected")
        error = next(((str(result) or repr(result)) for result in results if isinstance(result, Exception)), "")
        # LMCache discards the message.
        if error and time.monotonic() >= self._next_warning_time:
            self._next_warning_time = time.monotonic() + WARNING_INTERVAL_S
            logging.getLogger(__name__).warning("a batch of KV blocks failed in the bucket %r: %s", self._bucket, error)
        self._completions.append((batch.id, not error, error, [result is not False and not isinstance(result, Exception) for result in results]))

"""Runs the client's data calls, on the calling thread or through a completion queue.

A data call is written once, as a coroutine that awaits only :func:`result_of`. It thereby yields the extension's calls to its driver, not to an event loop.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import types
import weakref
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Concatenate, ParamSpec, TypeAlias, TypeVar, cast

from ._native import Call, Cancellation, CompletionQueue

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")
Steps: TypeAlias = Coroutine[Any, Any, T]


@types.coroutine
def result_of(call: Call[T]) -> Generator[Call[T], T, T]:
    return (yield call)


def advance(steps: Steps[Any], outcome: Any) -> Any:
    """Resumes with the last call's result or exception. Returns the next call, or raises ``StopIteration`` with the final result."""
    try:
        return steps.throw(outcome) if isinstance(outcome, BaseException) else steps.send(outcome)
    finally:
        # The traceback refers to this frame. A cycle would keep the caller's buffers exported until the next garbage collection.
        del outcome


def wait(steps: Steps[T]) -> T:
    try:
        call = steps.send(None)
        while True:
            try:
                result = call.wait()
            except BaseException as error:
                call = steps.throw(error)
            else:
                call = steps.send(result)
    except StopIteration as end:
        return cast(T, end.value)


def blocking(method: Callable[P, Steps[T]]) -> Callable[P, T]:
    """Turns a data call into an ordinary method."""

    @functools.wraps(method)
    def call(*arguments: P.args, **named: P.kwargs) -> T:
        return wait(method(*arguments, **named))

    return call


def steps_of(method: Callable[Concatenate[S, P], T]) -> Callable[Concatenate[S, P], Steps[T]]:
    """Undoes :func:`blocking`."""
    return cast("Callable[Concatenate[S, P], Steps[T]]", vars(method)["__wrapped__"])


class LoopQueue:
    """The completion queue that all clients on one event loop share."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._queue = CompletionQueue()
        self._tokens = itertools.count()
        self._futures: dict[int, asyncio.Future[Any]] = {}
        loop.add_reader(self._queue.fileno(), self._drain)

    @staticmethod
    def submit(call: Call[Any]) -> tuple[asyncio.Future[Any], Cancellation]:
        """The future's result is the call's result or exception. Cancel the call, never the future."""
        loop = asyncio.get_running_loop()
        queue = _QUEUES.get(loop) or _QUEUES.setdefault(loop, LoopQueue(loop))
        token = next(queue._tokens)
        cancellation = queue._queue.submit(call, token)
        future = queue._futures[token] = loop.create_future()
        return future, cancellation

    def _drain(self) -> None:
        for token, outcome in self._queue.drain():
            self._futures.pop(token).set_result(outcome)


_QUEUES: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, LoopQueue] = weakref.WeakKeyDictionary()

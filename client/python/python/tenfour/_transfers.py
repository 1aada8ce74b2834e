"""Concurrent transfers of tensors, with bounded temporary memory."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeAlias, TypeVar

# Limit of the temporary memory of all transfers in flight. A larger one runs alone.
STAGING_BYTES_MAX = 1 << 30

T = TypeVar("T")
Job: TypeAlias = tuple[int, Callable[[], T]]
"""The temporary memory that a transfer needs, in bytes, and a function that performs it."""


def run_jobs(threads: int, jobs: Iterable[Job[T]], consume: Callable[[T], object] = lambda _: None) -> None:
    """Runs jobs on threads. Iterates over ``jobs`` and consumes their results in order on the calling thread. No job outlives the call."""
    running: deque[tuple[int, Future[T]]] = deque()
    pool = ThreadPoolExecutor(threads, "tenfour-transfer")
    try:
        for nbytes, job in jobs:
            while running and (len(running) >= 2 * threads or nbytes + sum(held for held, _ in running) > STAGING_BYTES_MAX):
                consume(running.popleft()[1].result())
            running.append((nbytes, pool.submit(job)))
        while running:
            consume(running.popleft()[1].result())
    finally:
        pool.shutdown(cancel_futures=True)


def wait_for_stream(tensor: Any) -> None:
    """Call this before passing a CUDA tensor to a job: the current stream belongs to the thread, so the job cannot wait for it."""
    if getattr(tensor, "is_cuda", False):
        sys.modules["torch"].cuda.current_stream(tensor.device).synchronize()


def alias_bytes(tensor: Any) -> Any:
    """Returns a flat ``uint8`` view of a caller's contiguous tensor. Call ``release_registrations`` before the caller gets control again.

    The client takes a CPU tensor's memory with ``Tensor.numpy()``, after which its storage can never be resized, as FSDP does. An alias takes that
    restriction instead, but no longer keeps a cached registration valid.
    """
    torch = sys.modules["torch"]
    data = tensor.view(-1).view(torch.uint8)
    return torch.from_dlpack(torch.to_dlpack(data)) if data.is_cpu else data

"""PyTorch: objects as data sets, and checkpoints that are read into the tensors themselves.

>>> images = tenfour.torch.MapDataset(client, "training", "images/", transform=decode)
>>> loader = torch.utils.data.DataLoader(images, batch_size=64, shuffle=True, num_workers=4)

>>> torch.distributed.checkpoint.save(state, storage_writer=tenfour.torch.CheckpointWriter(client, "checkpoints", "step-1"))
>>> torch.distributed.checkpoint.load(state, storage_reader=tenfour.torch.CheckpointReader(client, "checkpoints", "step-1"))

Data sets can be given to the workers of a ``DataLoader`` however those are started: each makes a client of its own.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from typing import Any

import torch  # type: ignore[import-not-found, unused-ignore]
from torch import distributed  # type: ignore[import-not-found, unused-ignore]
from torch.utils import data  # type: ignore[import-not-found, unused-ignore]

from ._checkpoint import CheckpointReader, CheckpointWriter, memory_of
from ._client import Client, _with_key
from .errors import BufferTooSmall, Error

__all__ = ["CheckpointReader", "CheckpointWriter", "IterableDataset", "MapDataset"]

# Larger objects are read singly, straight into their tensors: the copies that a batch needs would cost more than it saves.
BATCHED_BYTES_MAX = 1 << 20

Transform = Callable[[str, torch.Tensor], Any]


class _Objects:
    """Reads objects into new tensors, many at once."""

    def __init__(self, client: Client, bucket: str, transform: Transform | None, threads: int) -> None:
        self.client = client
        self.bucket = bucket
        self.transform = transform
        self.threads = threads
        # By process: after a fork, the threads are the parent's.
        self._pools: dict[int, ThreadPoolExecutor] = {}

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "_pools": {}}

    def read(self, client: Client, key: str, size: int) -> Any:
        """One object, of which so many bytes are expected: what `transform` makes of it."""
        while True:
            content = torch.empty(size, dtype=torch.uint8)
            try:
                content = content[: client.get_object_into(self.bucket, key, memory_of(content)).count]
                return content if self.transform is None else self.transform(key, content)
            except BufferTooSmall:
                # It was replaced since it was listed.
                size = client.head_object(self.bucket, key).size

    def convert(self, key: str, body: bytes | Error) -> Any:
        """Turns a result of a batch into an item."""
        if isinstance(body, Error):
            raise _with_key(body, key)
        content = torch.empty(len(body), dtype=torch.uint8)
        if body:
            memoryview(memory_of(content))[:] = body
        return content if self.transform is None else self.transform(key, content)

    def start(self, client: Client, objects: Sequence[tuple[str, int]]) -> list[Callable[[], Any]]:
        """Reads the small objects as one batch, and the others on threads. Returns, for each key and size, a function that waits for the item."""
        if os.getpid() not in self._pools:
            self._pools[os.getpid()] = ThreadPoolExecutor(self.threads, "tenfour-data")
        submit = self._pools[os.getpid()].submit
        batch = client._get_small_items(self.bucket, [key for key, size in objects if size <= BATCHED_BYTES_MAX])
        items: list[Callable[[], Any]] = []
        for key, size in objects:
            body = next(batch)[1] if size <= BATCHED_BYTES_MAX else None
            if body is None:
                items.append(submit(self.read, client, key, size).result)
            elif self.transform is None:
                items.append(partial(self.convert, key, body))
            else:
                items.append(submit(self.convert, key, body).result)
        return items


class MapDataset(data.Dataset):  # type: ignore[misc, type-arg, unused-ignore]
    """The objects below a prefix, or those of ``keys``, in their order.

    An item is a tensor of the object's bytes, or what ``transform`` makes of its key and that tensor. Keys and sizes are listed once, when this is
    made. A ``DataLoader``'s batch is read with one ``get_many``. Objects of more than 1 MiB are read singly by up to ``threads`` threads, on which
    ``transform`` runs too.
    """

    def __init__(
        self,
        client: Client,
        bucket: str,
        prefix: str = "",
        *,
        keys: Sequence[str] | None = None,
        transform: Transform | None = None,
        threads: int = 16,
    ) -> None:
        self._objects = _Objects(client, bucket, transform, threads)
        if keys is None:
            self._listed = [(entry.key, entry.size or 0) for entry in client.list_objects(bucket, prefix)]
        else:
            # What most objects fit; of others the size is asked for.
            self._listed = [(key, 64 << 10) for key in keys]

    @property
    def keys(self) -> list[str]:
        """The objects' keys, by the index of their items."""
        return [key for key, _ in self._listed]

    def __len__(self) -> int:
        return len(self._listed)

    def __getitem__(self, index: int) -> Any:
        return self._objects.read(self._objects.client.in_this_process(), *self._listed[index])

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        """A batch, as a ``DataLoader`` asks for it."""
        client = self._objects.client.in_this_process()
        return [wait() for wait in self._objects.start(client, [self._listed[index] for index in indices])]


class IterableDataset(data.IterableDataset):  # type: ignore[misc, type-arg, unused-ignore]
    """The objects below a prefix as they are listed, for buckets that are too large to be listed before.

    Items are those of :class:`MapDataset`. Every worker of a ``DataLoader``, and every rank where ``torch.distributed`` is initialised when this is
    made, gets others. Objects are read in batches of ``threads``, one batch ahead.
    """

    def __init__(
        self, client: Client, bucket: str, prefix: str = "", *, transform: Transform | None = None, threads: int = 16
    ) -> None:
        self._objects = _Objects(client, bucket, transform, threads)
        self._prefix = prefix
        is_distributed = distributed.is_available() and distributed.is_initialized()
        self._rank = distributed.get_rank() if is_distributed else 0
        self._ranks = distributed.get_world_size() if is_distributed else 1

    def __iter__(self) -> Iterator[Any]:
        client = self._objects.client.in_this_process()
        worker = data.get_worker_info()
        workers, number = (worker.num_workers, worker.id) if worker else (1, 0)
        listed = client.list_objects(self._objects.bucket, self._prefix)
        own = islice(listed, self._rank * workers + number, None, self._ranks * workers)
        reading: deque[Callable[[], Any]] = deque()
        while batch := [(entry.key, entry.size or 0) for entry in islice(own, self._objects.threads)]:
            reading.extend(self._objects.start(client, batch))
            while len(reading) > len(batch):
                yield reading.popleft()()
        while reading:
            yield reading.popleft()()

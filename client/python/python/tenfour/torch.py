"""PyTorch: objects as data sets, and checkpoints that are read into the tensors themselves.

>>> images = tenfour.torch.MapDataset(client, "training", "images/", transform=decode)
>>> loader = torch.utils.data.DataLoader(images, batch_size=64, shuffle=True, num_workers=4)

>>> torch.distributed.checkpoint.save(state, storage_writer=tenfour.torch.CheckpointWriter(client, "checkpoints", "step-1"))
>>> torch.distributed.checkpoint.load(state, storage_reader=tenfour.torch.CheckpointReader(client, "checkpoints", "step-1"))

Data sets work with every start method of a ``DataLoader``'s workers: each worker creates its own client.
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

from ._checkpoint import CheckpointReader, CheckpointWriter
from ._client import Client
from ._numpy import as_memory
from .errors import BufferTooSmall, Error, with_key

__all__ = ["CheckpointReader", "CheckpointWriter", "IterableDataset", "MapDataset"]

# Larger objects are read singly, straight into their tensors: the copies that a batch needs would cost more than it saves.
BATCHED_BYTES_MAX = 1 << 20

Transform = Callable[[str, torch.Tensor], Any]


class _ObjectReader:
    """Reads objects into new tensors, many at once."""

    def __init__(self, client: Client, bucket: str, transform: Transform | None, threads: int) -> None:
        self.client = client
        self.bucket = bucket
        self.transform = transform
        self.threads = threads
        # One pool per process id, because threads do not survive a fork.
        self._pools: dict[int, ThreadPoolExecutor] = {}

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "_pools": {}}

    def read(self, client: Client, key: str, size: int) -> torch.Tensor:
        """Reads one object, whose expected size is `size`."""
        while True:
            content = torch.empty(size, dtype=torch.uint8, device="cpu")
            try:
                return content[: client.get_object_into(self.bucket, key, content).count]
            except BufferTooSmall:
                # The object was replaced after it was listed.
                size = client.head_object(self.bucket, key).size

    def to_item(self, key: str, read: Callable[[], torch.Tensor]) -> Any:
        """Waits for an object and applies `transform`. Runs on the caller's thread, in order, so that seeded random transforms are reproducible."""
        return read() if self.transform is None else self.transform(key, read())

    def start(self, client: Client, objects: Sequence[tuple[str, int]]) -> list[Callable[[], Any]]:
        """Reads the small objects as one batch, and the others on threads. Returns, for each key and size, a function that waits for the item."""
        if os.getpid() not in self._pools:
            self._pools[os.getpid()] = ThreadPoolExecutor(self.threads, "tenfour-data")
        submit = self._pools[os.getpid()].submit
        batch = client._get_small_items(self.bucket, [key for key, size in objects if size <= BATCHED_BYTES_MAX])
        items: list[Callable[[], Any]] = []
        for key, size in objects:
            body = next(batch)[1] if size <= BATCHED_BYTES_MAX else None
            read = submit(self.read, client, key, size).result if body is None else partial(_to_tensor, key, body)
            items.append(partial(self.to_item, key, read))
        return items


def _list_files(client: Client, bucket: str, prefix: str) -> Iterator[tuple[str, int]]:
    return ((entry.key, entry.size or 0) for entry in client.list_objects(bucket, prefix) if not entry._is_directory_marker)


def _to_tensor(key: str, body: bytes | Error) -> torch.Tensor:
    """Converts a result of a batch."""
    if isinstance(body, Error):
        raise with_key(body, key)
    content = torch.empty(len(body), dtype=torch.uint8, device="cpu")
    memoryview(as_memory(content))[:] = body
    return content


class MapDataset(data.Dataset):  # type: ignore[misc, type-arg, unused-ignore]
    """A map-style data set of the objects under a prefix, in key order and without directory markers, or of the given ``keys``.

    An item is a tensor of the object's bytes, or the result of ``transform(key, tensor)``. Keys and sizes are listed once, when the data set is
    created. A ``DataLoader``'s batch is read with one ``get_many``. Objects of more than 1 MiB are read singly by up to ``threads`` threads.

    If a subclass overrides ``__getitem__``, a ``DataLoader`` calls it for each item, without batching. To keep the batches, use ``transform`` instead.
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
        self._reader = _ObjectReader(client, bucket, transform, threads)
        if keys is None:
            self._keys_and_sizes = list(_list_files(client, bucket, prefix))
        else:
            # The sizes are unknown. An object that exceeds this guess takes another request.
            self._keys_and_sizes = [(key, 64 << 10) for key in keys]

    @property
    def keys(self) -> list[str]:
        """The objects' keys, by the index of their items."""
        return [key for key, _ in self._keys_and_sizes]

    def __len__(self) -> int:
        return len(self._keys_and_sizes)

    def __getitem__(self, index: int) -> Any:
        key, size = self._keys_and_sizes[index]
        return self._reader.to_item(key, partial(self._reader.read, self._reader.client.in_this_process(), key, size))

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        """Reads one batch of a ``DataLoader``."""
        # A DataLoader prefers this method to __getitem__. A subclass that overrides both is responsible for keeping them consistent.
        if type(self).__getitem__ is not MapDataset.__getitem__ and type(self).__getitems__ is MapDataset.__getitems__:
            return [self[index] for index in indices]
        client = self._reader.client.in_this_process()
        return [wait() for wait in self._reader.start(client, [self._keys_and_sizes[index] for index in indices])]


class IterableDataset(data.IterableDataset):  # type: ignore[misc, type-arg, unused-ignore]
    """An iterable data set of the objects under a prefix, read while they are listed. For buckets that are too large to list in advance.

    Items are those of :class:`MapDataset`. The objects are divided among the workers of a ``DataLoader``, and among the ranks if
    ``torch.distributed`` is initialised before the data set is created. Objects are read in batches of ``threads``, one batch ahead.
    """

    def __init__(
        self, client: Client, bucket: str, prefix: str = "", *, transform: Transform | None = None, threads: int = 16
    ) -> None:
        self._reader = _ObjectReader(client, bucket, transform, threads)
        self._prefix = prefix
        is_distributed = distributed.is_available() and distributed.is_initialized()
        self._rank = distributed.get_rank() if is_distributed else 0
        self._ranks = distributed.get_world_size() if is_distributed else 1

    def __iter__(self) -> Iterator[Any]:
        client = self._reader.client.in_this_process()
        worker = data.get_worker_info()
        workers, number = (worker.num_workers, worker.id) if worker else (1, 0)
        listed = _list_files(client, self._reader.bucket, self._prefix)
        own = islice(listed, self._rank * workers + number, None, self._ranks * workers)
        reading: deque[Callable[[], Any]] = deque()
        while batch := list(islice(own, self._reader.threads)):
            reading.extend(self._reader.start(client, batch))
            while len(reading) > len(batch):
                yield reading.popleft()()
        while reading:
            yield reading.popleft()()

"""Checkpoints of ``torch.distributed.checkpoint`` whose tensors lie in objects as they lie in memory.

Below the checkpoint's key each rank stores its tensors, as raw bytes: large ones in an object each, from where they are, small ones together. What
lies where is in the object ``.metadata``, which is written last: it makes the checkpoint, or replaces an older one as a whole.
"""

from __future__ import annotations

import functools
import io
import math
import os
import pickle
import uuid
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import torch  # type: ignore[import-not-found, unused-ignore]
from torch.distributed.checkpoint.metadata import Metadata  # type: ignore[import-not-found, unused-ignore]
from torch.distributed.checkpoint.planner import (  # type: ignore[import-not-found, unused-ignore]
    LoadItemType,
    LoadPlan,
    LoadPlanner,
    ReadItem,
    SavePlan,
    SavePlanner,
    WriteItem,
)
from torch.distributed.checkpoint.storage import (  # type: ignore[import-not-found, unused-ignore]
    StorageReader,
    StorageWriter,
    WriteResult,
)

from ._client import Client
from .errors import NotFound, OutcomeUnknown

__all__ = ["CheckpointReader", "CheckpointWriter", "memory_of"]

# Smaller tensors share objects, of up to so many bytes.
ALONE_FROM = 256 << 10
TOGETHER_BYTES = 8 << 20
# Calls whose outcome stays unknown are made so often.
TRIES = 5


@dataclass(frozen=True)
class Piece:
    """Where an item lies. One without a dtype is no tensor, but bytes that PyTorch made."""

    key: str
    start: int
    count: int
    is_alone: bool
    shape: tuple[int, ...] = ()
    dtype: torch.dtype | None = None


def memory_of(tensor: torch.Tensor) -> Any:
    """The bytes of a contiguous tensor of the CPU, where they lie; they hold on to its memory. NumPy has no word for some dtypes."""
    return tensor.detach().reshape(-1).view(torch.uint8).numpy()


def _surely(call: Callable[..., Any], *arguments: Any) -> None:
    """Makes a change, again where its outcome is unknown, as after a gateway's restart: nobody else writes what a save writes."""
    for left in reversed(range(TRIES)):
        try:
            call(*arguments)
            return
        except OutcomeUnknown:
            if not left:
                raise


class _Checkpoint:
    """A place for a checkpoint, and threads that move tensors."""

    def __init__(self, client: Client, bucket: str, key: str = "", *, threads: int = 16) -> None:
        self.client = client
        self.bucket = bucket
        self.key = key
        self.threads = threads

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        if checkpoint_id is not None:
            self.key = os.fspath(checkpoint_id)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return True

    def _named(self, name: str) -> str:
        if not self.key:
            raise ValueError("the checkpoint has no key: pass one here, or as checkpoint_id")
        return f"{self.key.rstrip('/')}/{name}"

    def _metadata(self) -> Metadata:
        stored = self.client.in_this_process().get_object(self.bucket, self._named(".metadata"))
        metadata: Metadata = pickle.loads(stored)
        return metadata

    def _each(self, jobs: Iterable[Callable[[], Any]]) -> list[Any]:
        with ThreadPoolExecutor(self.threads, "tenfour-checkpoint") as pool:
            return [running.result() for running in [pool.submit(job) for job in jobs]]


class CheckpointWriter(_Checkpoint, StorageWriter):  # type: ignore[misc, unused-ignore]
    """Stores a checkpoint below a key of a bucket, which ``checkpoint_id`` may name as well.

    >>> torch.distributed.checkpoint.save(state, storage_writer=CheckpointWriter(client, "checkpoints", "step-1"))

    Tensors of the CPU are sent from where they lie, ``threads`` at once. An older checkpoint there is replaced as a whole, and then removed. What a save
    that was cut off has stored stays below the key: remove it with the key's other objects.
    """

    def set_up_storage_writer(self, is_coordinator: bool, *_: Any, **__: Any) -> None:
        # No two attempts, and no two ranks, write the same objects.
        self._attempt = uuid.uuid4().hex

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        return plan

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        return plans

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> torch.futures.Future[list[WriteResult]]:
        client = self.client.in_this_process()

        def store(number: int, items: list[WriteItem]) -> list[WriteResult]:
            key = self._named(f"{self._attempt}/{number}")
            results: list[WriteResult] = []
            together: list[Any] = []
            start = 0
            for item in items:
                content = planner.resolve_data(item)
                if isinstance(content, torch.Tensor):
                    tensor = content.detach().cpu().contiguous()
                    memory, shape, dtype = memory_of(tensor), tuple(tensor.shape), tensor.dtype
                else:
                    memory, shape, dtype = memoryview(content.getvalue()), (), None
                is_alone = memory.nbytes >= ALONE_FROM and len(items) == 1
                piece = Piece(key, start, memory.nbytes, is_alone, shape, dtype)
                results.append(WriteResult(item.index, piece.count, piece))
                together.append(memory)
                start += piece.count
            _surely(client.put_object, self.bucket, key, together[0] if len(together) == 1 else b"".join(together))
            return results

        jobs = [functools.partial(store, number, items) for number, items in enumerate(_together(plan.items))]
        written: torch.futures.Future[list[WriteResult]] = torch.futures.Future()
        written.set_result([result for results in self._each(jobs) for result in results])
        return written

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        client = self.client.in_this_process()
        try:
            replaced = _keys(self._metadata())
        except NotFound:
            replaced = set()
        metadata.storage_data = {result.index: result.storage_data for rank in results for result in rank}
        _surely(client.put_object, self.bucket, self._named(".metadata"), pickle.dumps(metadata))
        self._each([functools.partial(_surely, client.delete_object, self.bucket, key) for key in replaced - _keys(metadata)])


def _together(items: list[WriteItem]) -> list[list[WriteItem]]:
    """The items of each object."""
    alone: list[list[WriteItem]] = []
    shared: list[list[WriteItem]] = []
    room = 0
    for item in items:
        size = 0
        if item.tensor_data is not None:
            size = math.prod(item.tensor_data.chunk.sizes) * item.tensor_data.properties.dtype.itemsize
        if size >= ALONE_FROM:
            alone.append([item])
            continue
        if size > room or not shared:
            shared.append([])
            room = TOGETHER_BYTES
        shared[-1].append(item)
        room -= size
    return alone + shared


def _keys(metadata: Metadata) -> set[str]:
    return {piece.key for piece in (metadata.storage_data or {}).values() if isinstance(piece, Piece)}


class CheckpointReader(_Checkpoint, StorageReader):  # type: ignore[misc, unused-ignore]
    """Reads a checkpoint that a :class:`CheckpointWriter` stored, by any number of ranks.

    >>> torch.distributed.checkpoint.load(state, storage_reader=CheckpointReader(client, "checkpoints", "step-1"))

    Tensors of the state that are on the CPU and contiguous are filled where they lie. As with all checkpoints of PyTorch, parts are pickled: read only
    those that you trust.
    """

    def read_metadata(self, *_: Any, **__: Any) -> Metadata:
        return self._metadata()

    def set_up_storage_reader(self, metadata: Metadata, is_coordinator: bool, *_: Any, **__: Any) -> None:
        self._pieces: dict[Any, Piece] = metadata.storage_data

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        return plan

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        return plans

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> torch.futures.Future[None]:
        client = self.client.in_this_process()
        jobs: list[Callable[[], Any]] = []
        shared: dict[str, list[ReadItem]] = {}
        filled = []
        for item in plan.items:
            piece = self._pieces[item.storage_index]
            if piece.is_alone and item.type == LoadItemType.TENSOR:
                target = planner.resolve_tensor(item)
                filled.append((item, target))
                jobs.append(functools.partial(self._fill, client, item, piece, target))
            else:
                shared.setdefault(piece.key, []).append(item)
        self._each(jobs)
        contents = self._each([functools.partial(client.get_object, self.bucket, key) for key in shared])
        for content, items in zip(contents, shared.values()):
            for item in items:
                piece = self._pieces[item.storage_index]
                own = content[piece.start : piece.start + piece.count]
                if item.type == LoadItemType.BYTE_IO:
                    planner.load_bytes(item, io.BytesIO(own))
                    continue
                target = planner.resolve_tensor(item)
                filled.append((item, target))
                if own and piece.dtype is not None:
                    tensor = torch.frombuffer(bytearray(own), dtype=piece.dtype).reshape(piece.shape)
                    target.detach().copy_(tensor[_part(item, 0)])
        for item, target in filled:
            planner.commit_tensor(item, target)
        read: torch.futures.Future[None] = torch.futures.Future()
        read.set_result(None)
        return read

    def _fill(self, client: Client, item: ReadItem, piece: Piece, target: torch.Tensor) -> None:
        """Reads those rows of a stored tensor that are wanted, into the target itself where they lie alike."""
        target = target.detach()
        shape, start, stop = piece.shape, 0, piece.count
        if shape:
            row = piece.count // shape[0]
            start = item.storage_offsets[0] * row
            stop = start + item.lengths[0] * row
            shape = (item.lengths[0], *shape[1:])
        is_alike = tuple(target.shape) == shape and target.dtype == piece.dtype
        if is_alike and target.device.type == "cpu" and target.is_contiguous():
            client.get_object_into(self.bucket, piece.key, memory_of(target), start=start, stop=stop)
            return
        rows = torch.empty(shape, dtype=piece.dtype)
        client.get_object_into(self.bucket, piece.key, memory_of(rows), start=start, stop=stop)
        target.copy_(rows[_part(item, 1)])


def _part(item: ReadItem, whole: int) -> tuple[slice, ...]:
    """What of a stored tensor is wanted; all in the first dimensions, which were cut before."""
    wanted = [slice(start, start + count) for start, count in zip(item.storage_offsets, item.lengths)]
    return tuple([slice(None)] * min(whole, len(wanted)) + wanted[whole:])

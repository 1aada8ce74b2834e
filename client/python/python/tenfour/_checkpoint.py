"""A writer and a reader for ``torch.distributed.checkpoint``, in the format of PyTorch's ``FileSystemWriter``.

Data objects (``*.distcp``) hold one ``torch.save`` archive per tensor. The object ``.metadata``, or ``__RANK.metadata`` without collectives, locates
each item by a path relative to the checkpoint's key. It is written last, and data objects have unique names, so a save takes effect atomically.
"""

from __future__ import annotations

import contextlib
import io
import math
import os
import pickle
import re
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, TypeAlias, TypeVar

import torch  # type: ignore[import-not-found, unused-ignore]
import torch.distributed.checkpoint as dcp  # type: ignore[import-not-found, unused-ignore]
from torch.distributed.checkpoint.planner import LoadItemType, ReadItem, WriteItem  # type: ignore[import-not-found, unused-ignore]
from torch.distributed.checkpoint.storage import WriteResult  # type: ignore[import-not-found, unused-ignore]

from ._archive import CAN_FRAME, HEAD_BYTES, ArchiveBuffer, RawTensor, find_raw_tensor, is_raw
from ._client import Client
from ._numpy import as_memory, mark_modified
from ._tensor_upload import HOST_IN_PLACE_BYTES_MIN, TensorUploader
from ._transfers import Job, alias_bytes, run_jobs, wait_for_stream
from .errors import AccessDenied, NotFound, OutcomeUnknown

__all__ = ["CheckpointReader", "CheckpointWriter"]

# Tensors of at least this size get an object and a read of their own. Smaller items share objects and reads of up to SHARED_BYTES_MAX.
LARGE_BYTES_MIN = 256 << 10
SHARED_BYTES_MAX = 8 << 20
# Attempts of a write or delete whose outcome is unknown.
ATTEMPTS_MAX = 5
# pathlib reduces the two slashes to one.
URL = re.compile(r"(?:tenfour|s3a?):/+([^/]+)/?(.*)", re.DOTALL)

T = TypeVar("T")
Resolved: TypeAlias = "Iterable[tuple[WriteItem, torch.Tensor | io.BytesIO]]"
Loaded: TypeAlias = "list[tuple[ReadItem, torch.Tensor | io.BytesIO]]"


@dataclass(frozen=True)
class Piece:
    """The location of an item in the format of earlier releases: raw elements or, without a dtype, a serialized value.

    Their metadata pickles this class, so its module, name and fields must not change.
    """

    key: str
    start: int
    count: int
    is_alone: bool
    shape: tuple[int, ...] = ()
    dtype: torch.dtype | None = None


@dataclass(frozen=True, order=True)
class _Extent:
    """A byte range of a data object. ``path`` is relative to the checkpoint's key."""

    path: str
    start: int
    stop: int

    @staticmethod
    def of(location: Any) -> _Extent:
        if isinstance(location, Piece):
            # The key is absolute, so in a copied checkpoint it names the original. Its last two components are the relative path.
            return _Extent("/".join(location.key.split("/")[-2:]), location.start, location.start + location.count)
        return _Extent(location.relative_path, location.offset, location.offset + location.length)

    @property
    def nbytes(self) -> int:
        return self.stop - self.start


class _Checkpoint:
    """The location of a checkpoint, and the threads that transfer its data."""

    def __init__(self, client: Client, bucket: str, key: str = "", *, threads: int = 16) -> None:
        self.client = client
        self.threads = threads
        self._default_bucket = bucket
        self._locate(os.fspath(key))
        self._id = str(uuid.uuid4())

    def _locate(self, checkpoint_id: str) -> None:
        url = URL.fullmatch(checkpoint_id)
        self._url = url and checkpoint_id
        self.bucket, self.key = url.groups() if url else (self._default_bucket, checkpoint_id)

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        if checkpoint_id:
            self._locate(os.fspath(checkpoint_id))
        self._id = str(uuid.uuid4())

    @property
    def checkpoint_id(self) -> str:
        return self._url or self.key

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return True

    def _key_of(self, path: str) -> str:
        if not self.key:
            raise ValueError("the checkpoint has no key: pass one here, or as checkpoint_id")
        return f"{self.key.rstrip('/')}/{path}"

    def _metadata_key(self, rank: int | None) -> str:
        return self._key_of(".metadata" if rank is None else f"__{rank}.metadata")


class CheckpointWriter(_Checkpoint, dcp.StorageWriter):  # type: ignore[misc, unused-ignore]
    """Stores a checkpoint in PyTorch's format under ``key``, or under the ``checkpoint_id`` of the save, with up to ``threads`` concurrent uploads.

    >>> torch.distributed.checkpoint.save(state, storage_writer=CheckpointWriter(client, "checkpoints", "step-1"))

    Either may be a URL, ``tenfour://bucket/key`` or ``s3://bucket/key``, whose bucket then replaces ``bucket``.

    An existing checkpoint under that key is replaced atomically, and its objects are then deleted; to find them, its metadata is unpickled. The objects
    of an interrupted save remain under the key until you delete them.
    """

    _rank = 0
    _uses_collectives = True

    # PyTorch passes the rank only if the parameter is named `kwargs`.
    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        self._rank = kwargs.get("rank", 0)
        self._uses_collectives = kwargs.get("use_collectives", True)

    def storage_meta(self) -> Any:
        return dcp.metadata.StorageMeta(checkpoint_id=self.checkpoint_id, save_id=self._id)

    def prepare_local_plan(self, plan: dcp.SavePlan) -> dcp.SavePlan:
        return plan

    def prepare_global_plan(self, plans: list[dcp.SavePlan]) -> list[dcp.SavePlan]:
        return plans

    def write_data(self, plan: dcp.SavePlan, planner: dcp.SavePlanner) -> torch.futures.Future[list[WriteResult]]:
        client = self.client.in_this_process()
        uploader = TensorUploader(client, self.bucket)
        prefix = f"__{self._rank}_{uuid.uuid4().hex}_"
        # A custom planner may reuse one buffer for all items, so each item is serialized before the next is resolved.
        can_defer = _inherits(planner, dcp.DefaultSavePlanner, "resolve_data", "lookup_object", "transform_object")

        def upload(path: str, contents: Any, results: list[WriteResult]) -> list[WriteResult]:
            _retry_unknown(lambda: client.put_object(self.bucket, self._key_of(path), contents, etag="fast"))
            return results

        def serialize_and_upload(path: str, values: Resolved, capacity: int) -> list[WriteResult]:
            return upload(path, *_serialize(path, values, capacity))

        def upload_raw(path: str, item: WriteItem, tensor: torch.Tensor) -> list[WriteResult]:
            nbytes = _retry_unknown(uploader.upload, self._key_of(path), tensor)
            return [WriteResult(item.index, nbytes, dcp.filesystem._StorageInfo(path, 0, nbytes))]

        def jobs() -> Iterator[Job[list[WriteResult]]]:
            for number, items in enumerate(_group_into_objects(plan.items)):
                path = f"{prefix}{number}.distcp"
                nbytes = sum(_tensor_bytes(item) + HEAD_BYTES for item in items)
                if can_defer and CAN_FRAME and _tensor_bytes(items[0]) >= LARGE_BYTES_MIN:
                    tensor = planner.resolve_data(items[0])
                    if isinstance(tensor, torch.Tensor) and is_raw(tensor := tensor.detach()):
                        wait_for_stream(tensor)
                        # A CUDA tensor may have to be copied to the host after all.
                        yield nbytes if tensor.is_cuda else min(nbytes, HOST_IN_PLACE_BYTES_MIN), partial(upload_raw, path, items[0], tensor)
                        continue
                values = ((item, _to_host(planner.resolve_data(item))) for item in items)
                if can_defer:
                    yield nbytes, partial(serialize_and_upload, path, list(values), nbytes)
                else:
                    yield nbytes, partial(upload, path, *_serialize(path, values, nbytes))

        written: list[WriteResult] = []
        try:
            run_jobs(self.threads, jobs(), written.extend)
        finally:
            client.release_registrations()
        return _completed(written)

    def finish(self, metadata: dcp.Metadata, results: list[list[WriteResult]]) -> None:
        client = self.client.in_this_process()
        own_key = self._metadata_key(None if self._uses_collectives else self._rank)
        replaced = self._find_replaced(client)
        metadata.storage_data = {result.index: result.storage_data for rank in results for result in rank}
        # Older versions of PyTorch lack these fields.
        if hasattr(metadata, "storage_meta"):
            metadata.storage_meta = self.storage_meta()
        if hasattr(metadata, "version"):
            metadata.version = dcp.filesystem.CURRENT_DCP_VERSION
        _retry_unknown(client.put_object, self.bucket, own_key, pickle.dumps(metadata))
        # Delete metadata before data, so that a crash leaves no metadata that refers to missing objects.
        for key in reversed(replaced):
            if key != own_key:
                _retry_unknown(client.delete_object, self.bucket, key)
        obsolete = set().union(*replaced.values()) - _data_paths(metadata)
        run_jobs(self.threads, ((0, partial(_retry_unknown, client.delete_object, self.bucket, self._key_of(path))) for path in obsolete))

    def _find_replaced(self, client: Client) -> dict[str, set[str]]:
        """Returns the keys of the metadata objects that this save supersedes, each with the paths of its data objects.

        Readers prefer the global metadata, so a save without collectives supersedes that as well as its own rank's.
        """
        replaced: dict[str, set[str]] = {}

        def add(rank: int | None) -> bool:
            key = self._metadata_key(rank)
            try:
                pickled = client.get_object(self.bucket, key)
            except NotFound:
                return False
            try:
                replaced[key] = _data_paths(pickle.loads(pickled))
            except Exception:
                # Damaged or foreign metadata must not prevent a save. Its data objects are left in place.
                replaced[key] = set()
            return True

        add(None)
        for rank in count() if self._uses_collectives else [self._rank]:
            if not add(rank):
                break
        return replaced


class CheckpointReader(_Checkpoint, dcp.StorageReader):  # type: ignore[misc, unused-ignore]
    """Loads a checkpoint of :class:`CheckpointWriter` or of PyTorch's ``FileSystemWriter``, with any number of ranks.

    >>> torch.distributed.checkpoint.load(state, storage_reader=CheckpointReader(client, "checkpoints", "step-1"))

    Large contiguous CPU and CUDA tensors are filled in place, with up to ``threads`` concurrent reads. Like all PyTorch checkpoints, these are partly
    pickled: load only those that you trust.
    """

    # PyTorch passes the rank only if the parameter is named `kwargs`.
    def read_metadata(self, *args: Any, **kwargs: Any) -> dcp.Metadata:
        key = self._metadata_key(kwargs.get("rank"))
        try:
            metadata: dcp.Metadata = pickle.loads(self.client.in_this_process().get_object(self.bucket, key))
        except NotFound as error:
            if not self._adopt_url_as_key(key):
                raise NotFound(f"no checkpoint in the bucket {self.bucket!r}: {error}", error.code) from None
            return self.read_metadata(*args, **kwargs)
        if hasattr(metadata, "storage_meta"):
            metadata.storage_meta = metadata.storage_meta or dcp.metadata.StorageMeta()
            metadata.storage_meta.load_id = self._id
        return metadata

    def _adopt_url_as_key(self, metadata_key: str) -> bool:
        """Earlier releases took a URL for a key. Switches to the checkpoint that they stored, if there is one."""
        if self._url:
            with contextlib.suppress(NotFound, AccessDenied):
                self.client.in_this_process().head_object(self._default_bucket, f"{self._url.rstrip('/')}/{metadata_key.rpartition('/')[2]}")
                self.bucket = self._default_bucket
                self.key = self._url
                self._url = None
                return True
        return False

    def set_up_storage_reader(self, metadata: dcp.Metadata, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        self._locations: dict[Any, Any] = metadata.storage_data

    def prepare_local_plan(self, plan: dcp.LoadPlan) -> dcp.LoadPlan:
        return plan

    def prepare_global_plan(self, plans: list[dcp.LoadPlan]) -> list[dcp.LoadPlan]:
        return plans

    def read_data(self, plan: dcp.LoadPlan, planner: dcp.LoadPlanner) -> torch.futures.Future[None]:
        client = self.client.in_this_process()
        items: defaultdict[_Extent, list[ReadItem]] = defaultdict(list)
        for item in plan.items:
            items[_Extent.of(self._locations[item.storage_index])].append(item)
        raw_tensors = self._find_raw_tensors(client, items)
        targets = _in_place_targets(plan, planner)

        def jobs() -> Iterator[Job[Loaded]]:
            for extent, tensor in raw_tensors.items():
                for item in items[extent]:
                    yield self._plan_row_read(client, item, extent, tensor, targets.get(id(item)))
            for extents in _group_into_reads(items.keys() - raw_tensors.keys()):
                yield 2 * (extents[-1].stop - extents[0].start), partial(self._read_extents, client, extents, items)

        def commit(loaded: Loaded) -> None:
            for item, value in loaded:
                if isinstance(value, io.BytesIO):
                    planner.load_bytes(item, value)
                    continue
                target = planner.resolve_tensor(item).detach()
                if target.shape != value.shape:
                    raise ValueError(f"{item.dest_index.fqn} has the shape {tuple(target.shape)}, but the checkpoint provides {tuple(value.shape)}")
                if value is not targets.get(id(item)):
                    target.copy_(value)
                planner.commit_tensor(item, target)

        try:
            run_jobs(self.threads, jobs(), commit)
        finally:
            client.release_registrations()
        return _completed(None)

    def _find_raw_tensors(self, client: Client, items: dict[_Extent, list[ReadItem]]) -> dict[_Extent, RawTensor]:
        """Returns the large tensors whose rows can be read without decoding. Their offsets are relative to their extents."""
        tensors: dict[_Extent, RawTensor] = {}
        archives: list[_Extent] = []
        for extent, (item, *_) in items.items():
            location = self._locations[item.storage_index]
            if item.type != LoadItemType.TENSOR or extent.nbytes < LARGE_BYTES_MIN:
                continue
            if isinstance(location, Piece) and location.dtype is not None:
                tensors[extent] = RawTensor(0, location.shape, location.dtype)
            elif not getattr(location, "transform_descriptors", None):
                archives.append(extent)
        heads = client.get_many(self.bucket, [(self._key_of(extent.path), extent.start, extent.start + HEAD_BYTES) for extent in archives])
        for extent, head in zip(archives, heads):
            if tensor := find_raw_tensor(head, extent.nbytes):
                tensors[extent] = tensor
        return {extent: tensor for extent, tensor in tensors.items() if tensor.shape and tensor.nbytes}

    def _plan_row_read(self, client: Client, item: ReadItem, extent: _Extent, tensor: RawTensor, target: torch.Tensor | None) -> Job[Loaded]:
        """Returns a job that reads only the rows that an item needs, straight into ``target`` if that has their shape and dtype."""
        first_row = item.storage_offsets[0]
        shape = (item.lengths[0], *tensor.shape[1:])
        if first_row + shape[0] > tensor.shape[0]:
            raise ValueError(f"the checkpoint's data for {item.storage_index.fqn} has the shape {tensor.shape}, which contradicts its metadata")
        row_bytes = tensor.nbytes // tensor.shape[0]
        start = extent.start + tensor.offset + first_row * row_bytes
        source = _Extent(extent.path, start, start + shape[0] * row_bytes)

        def read(rows: torch.Tensor | None) -> Loaded:
            if rows is not None:
                # The client may be unable to use this kind of CUDA allocation.
                with contextlib.suppress(BufferError):
                    self._read_into(client, source, alias_bytes(rows))
                    return [(item, rows)]
            rows = torch.empty(shape, dtype=tensor.dtype, device="cpu")
            self._read_into(client, source, rows)
            return [(item, _narrow(rows, (0, *item.storage_offsets[1:]), item.lengths))]

        if target is not None and target.dtype == tensor.dtype and target.shape == item.lengths == shape:
            wait_for_stream(target)
            mark_modified(target)
            return source.nbytes if target.is_cuda else 0, partial(read, target)
        return source.nbytes, partial(read, None)

    def _read_extents(self, client: Client, extents: list[_Extent], items: dict[_Extent, list[ReadItem]]) -> Loaded:
        """Reads neighbouring extents with one request, and decodes their items."""
        span = _Extent(extents[0].path, extents[0].start, extents[-1].stop)
        contents = as_memory(torch.empty(span.nbytes, dtype=torch.uint8, device="cpu"))
        self._read_into(client, span, contents)
        loaded: Loaded = []
        for extent in extents:
            data = memoryview(contents)[extent.start - span.start : extent.stop - span.start]
            for item in items[extent]:
                loaded.append((item, _decode(item, self._locations[item.storage_index], data)))
        return loaded

    def _read_into(self, client: Client, extent: _Extent, buffer: Any) -> None:
        key = self._key_of(extent.path)
        if extent.nbytes and client.get_object_into(self.bucket, key, buffer, start=extent.start, stop=extent.stop).count != extent.nbytes:
            raise ValueError(f"the checkpoint's object {key!r} is truncated: expected at least {extent.stop} bytes")


def _retry_unknown(call: Callable[..., T], *arguments: Any) -> T:
    """Repeats a write or delete whose outcome is unknown, as after a gateway restart. That is safe because a save is the only writer of its keys."""
    for _ in range(ATTEMPTS_MAX - 1):
        with contextlib.suppress(OutcomeUnknown):
            return call(*arguments)
    return call(*arguments)


def _completed(value: T) -> torch.futures.Future[T]:
    future: torch.futures.Future[T] = torch.futures.Future()
    future.set_result(value)
    return future


def _inherits(planner: object, default: type, *methods: str) -> bool:
    """Returns whether the planner uses the default planner's implementation of all these methods."""
    return all(getattr(getattr(planner, name, None), "__func__", None) is getattr(default, name) for name in methods)


def _data_paths(metadata: dcp.Metadata) -> set[str]:
    return {_Extent.of(location).path for location in metadata.storage_data.values()}


def _tensor_bytes(item: WriteItem) -> int:
    return 0 if item.tensor_data is None else int(math.prod(item.tensor_data.chunk.sizes) * item.tensor_data.properties.dtype.itemsize)


def _group_into_objects(items: list[WriteItem]) -> list[list[WriteItem]]:
    large: list[list[WriteItem]] = []
    shared: list[list[WriteItem]] = []
    free_bytes = 0
    for item in items:
        nbytes = _tensor_bytes(item)
        if nbytes >= LARGE_BYTES_MIN:
            large.append([item])
            continue
        if nbytes > free_bytes or not shared:
            shared.append([])
            free_bytes = SHARED_BYTES_MAX
        shared[-1].append(item)
        free_bytes -= nbytes
    return large + shared


def _to_host(value: torch.Tensor | io.BytesIO) -> torch.Tensor | io.BytesIO:
    if isinstance(value, io.BytesIO):
        return value
    tensor = value.detach().cpu()
    # torch.save stores the whole storage of a view.
    return tensor if tensor.untyped_storage().size() == tensor.nbytes else tensor.clone()


def _serialize(path: str, values: Resolved, capacity: int) -> tuple[Any, list[WriteResult]]:
    """Returns the contents of a data object, and the location of each item in it."""
    buffer: Any = ArchiveBuffer(capacity)
    results = []
    for item, value in values:
        start = buffer.size
        if isinstance(value, io.BytesIO):
            buffer.write(value.getvalue())
        else:
            torch.save(value, buffer)
        nbytes = buffer.size - start
        results.append(WriteResult(item.index, nbytes, dcp.filesystem._StorageInfo(path, start, nbytes)))
    return buffer.contents(), results


def _in_place_targets(plan: dcp.LoadPlan, planner: dcp.LoadPlanner) -> dict[int, torch.Tensor]:
    """Returns the tensors that concurrent reads may fill directly, by the ``id`` of their items."""
    # A custom planner may return the same staging buffer for every item.
    if not _inherits(planner, dcp.DefaultLoadPlanner, "resolve_tensor", "lookup_tensor", "transform_tensor"):
        return {}
    targets = [(item, planner.resolve_tensor(item).detach()) for item in plan.items if item.type == LoadItemType.TENSOR]
    targets = [(item, target) for item, target in targets if type(target) is torch.Tensor and (target.is_cpu or target.is_cuda)]
    # Entries that share a storage, such as tied weights, may overlap.
    names: defaultdict[int, set[str]] = defaultdict(set)
    for item, target in targets:
        names[target.untyped_storage().data_ptr()].add(item.dest_index.fqn)
    return {id(item): target for item, target in targets if is_raw(target) and len(names[target.untyped_storage().data_ptr()]) == 1}


def _group_into_reads(extents: Iterable[_Extent]) -> list[list[_Extent]]:
    groups: list[list[_Extent]] = []
    for extent in sorted(extents):
        group = groups[-1] if groups else None
        if group and extent.path == group[0].path and 0 <= extent.start - group[-1].stop < LARGE_BYTES_MIN and extent.stop - group[0].start <= SHARED_BYTES_MAX:
            group.append(extent)
        else:
            groups.append([extent])
    return groups


def _decode(item: ReadItem, location: Any, data: memoryview) -> torch.Tensor | io.BytesIO:
    if isinstance(location, Piece) and location.dtype is not None:
        tensor = torch.empty(location.shape, dtype=location.dtype, device="cpu")
        memoryview(as_memory(tensor))[:] = data
        return _narrow(tensor, item.storage_offsets, item.lengths)
    stream = io.BytesIO(data)
    if descriptors := getattr(location, "transform_descriptors", None):
        stream = io.BytesIO(dcp.filesystem._StorageReaderTransforms().transform_load_stream(item, descriptors, stream).read(-1))
    if item.type == LoadItemType.BYTE_IO:
        return stream
    return _narrow(torch.load(stream, map_location="cpu", weights_only=True), item.storage_offsets, item.lengths)


def _narrow(tensor: torch.Tensor, offsets: Iterable[int], lengths: Iterable[int]) -> torch.Tensor:
    for dimension, (offset, length) in enumerate(zip(offsets, lengths)):
        if length < tensor.shape[dimension]:
            tensor = tensor.narrow(dimension, offset, length)
    return tensor

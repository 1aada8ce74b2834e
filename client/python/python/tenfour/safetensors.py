"""Loads safetensors files and sharded models through handles. The ``safetensors`` package is not needed.

>>> weights = tenfour.safetensors.load_model(client, "models", "llama", framework="pt")
>>> with tenfour.safetensors.safe_open(client, "models", "model.safetensors", framework="pt") as model:
...     embeddings = model.get_tensor("embeddings.weight")

Only the header and the requested tensors are read, and all come from one version of the object. The header is not trusted: it is validated
before any memory is allocated for a tensor.
"""

from __future__ import annotations

import importlib
import json
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Literal, TypeAlias

from . import _native, _numpy
from ._client import Client
from ._handle import ObjectHandle
from ._slices import Index, plan_reads, to_ranges
from ._transfers import Job, run_jobs, wait_for_stream
from .errors import NotFound

__all__ = ["SafetensorsFile", "SafetensorsModel", "TensorInfo", "load_file", "load_model", "open_model", "safe_open"]

Framework: TypeAlias = Literal["np", "numpy", "pt", "torch"]

SINGLE_FILE_NAME = "model.safetensors"
INDEX_NAME = "model.safetensors.index.json"
THREADS = 16
LENGTH_BYTES = 8
# The format's own limit.
HEADER_BYTES_MAX = 100_000_000
DIMENSIONS_MAX = 64
# Bits per element, and the name in NumPy, ml_dtypes and PyTorch. Packed types have no name, and are only read as bytes.
DTYPES: dict[str, tuple[int, str | None]] = {
    "BOOL": (8, "bool"),
    **{f"U{bits}": (bits, f"uint{bits}") for bits in (8, 16, 32, 64)},
    **{f"I{bits}": (bits, f"int{bits}") for bits in (8, 16, 32, 64)},
    **{f"F{bits}": (bits, f"float{bits}") for bits in (16, 32, 64)},
    "BF16": (16, "bfloat16"),
    "C64": (64, "complex64"),
    "F8_E4M3": (8, "float8_e4m3fn"),
    "F8_E4M3FNUZ": (8, "float8_e4m3fnuz"),
    "F8_E5M2": (8, "float8_e5m2"),
    "F8_E5M2FNUZ": (8, "float8_e5m2fnuz"),
    "F8_E8M0": (8, "float8_e8m0fnu"),
    "F6_E2M3": (6, None),
    "F6_E3M2": (6, None),
    "F4": (4, None),
}


@dataclass(frozen=True)
class TensorInfo:
    """A tensor's entry in the header."""

    dtype: str
    """The format's name of the type, such as ``BF16``."""
    shape: tuple[int, ...]
    offset: int
    """Position of the tensor's data in the object."""
    size: int
    """Length of the data in bytes."""

    def shard(self, dimension: int, rank: int, world_size: int) -> tuple[slice, ...]:
        """Returns the index of a rank's part for tensor parallelism. As with ``torch.chunk``, the last parts are shorter if the split is uneven."""
        if not (0 <= rank < world_size and -len(self.shape) <= dimension < len(self.shape)):
            raise ValueError(f"cannot split dimension {dimension} of the shape {self.shape} for rank {rank} of {world_size}: dimensions and ranks count from 0")
        length = -(-self.shape[dimension] // world_size)
        index = [slice(None)] * len(self.shape)
        index[dimension] = slice(rank * length, (rank + 1) * length)
        return tuple(index)


class SafetensorsFile:
    """The tensors of an open object. Raises ``ValueError`` if the object is not a valid safetensors file. Closing it closes the handle."""

    def __init__(self, handle: ObjectHandle, framework: Framework = "numpy", device: Any = "cpu") -> None:
        if framework not in ("np", "numpy", "pt", "torch"):
            raise ValueError(f"unsupported framework {framework!r}: must be numpy or pt")
        self._uses_torch = framework in ("pt", "torch")
        if not self._uses_torch and device != "cpu":
            raise ValueError(f"NumPy arrays cannot be on the device {device!r}: pass framework='pt'")
        self.handle = handle
        self._device = device
        try:
            self._metadata, self._tensors = _read_header(handle)
        except (ValueError, RecursionError) as error:
            raise ValueError(f"{handle.key!r} is not a valid safetensors file: {error}") from error

    def keys(self) -> list[str]:
        """Returns the tensors' names, sorted."""
        return sorted(self._tensors)

    def offset_keys(self) -> list[str]:
        """Returns the tensors' names in the order of their data."""
        return list(self._tensors)

    def metadata(self) -> dict[str, str] | None:
        """Returns the header's ``__metadata__``."""
        return self._metadata

    def info(self, name: str) -> TensorInfo:
        """Raises ``KeyError`` if there is no such tensor."""
        return self._tensors[name]

    def get_tensor(self, name: str, *, rows: slice | None = None) -> Any:
        """Reads a tensor into new memory. ``rows`` selects a contiguous range of the first dimension, such as one rank's shard."""
        return self.get_tensors([name], slices=None if rows is None else {name: rows})[name]

    def get_tensors(self, names: Iterable[str] | None = None, *, slices: Mapping[str, Index] | None = None, threads: int = THREADS) -> dict[str, Any]:
        """Reads many tensors at once, as :meth:`SafetensorsModel.get_tensors` does."""
        return _read_tensors({name: self for name in _select(names, self._tensors)}, slices or {}, threads)

    def _plan_read(self, name: str, index: Index) -> tuple[Any, Iterable[Job[object]]]:
        """Returns a new tensor, and the jobs that fill it."""
        info = self.info(name)
        ranges = to_ranges(info.shape, index)
        shape = tuple(map(len, ranges))
        dtype_name = DTYPES[info.dtype][1]
        if dtype_name is None:
            raise TypeError(f"tensor {name!r} has the packed dtype {info.dtype}: read its bytes with read_into")
        if self._uses_torch:
            torch = importlib.import_module("torch")
            device = torch.device(self._device)
            # The client reads into host and CUDA memory. Other devices get a copy.
            tensor = torch.empty(shape, dtype=getattr(torch, dtype_name), device=device if device.type == "cuda" else "cpu")
            wait_for_stream(tensor)
        else:
            tensor = _numpy.numpy().empty(shape, _numpy_dtype(dtype_name))
        if 0 in shape:
            return tensor, ()
        if self._uses_torch:
            target = tensor.view(-1).view(torch.uint8)
            target = target.numpy() if target.is_cpu else target
        else:
            target = _numpy.as_bytes(tensor)
        return tensor, plan_reads(self.handle, info.offset, (*info.shape, tensor.itemsize), [*ranges, range(tensor.itemsize)], target)

    def read_into(self, name: str, buffer: Any) -> None:
        """Reads a tensor into an existing array or GPU array of its dtype and shape, or its bytes into a buffer or flat ``uint8`` array of its size.

        Raises ``BufferError`` unless the memory is contiguous in C order, as the file's data is. A transposed tensor is not.
        """
        info = self.info(name)
        buffer_bytes, is_c_order = _native.memory_layout(_numpy.as_memory(buffer))
        # `as_memory` flattens some NumPy arrays, which hides their order.
        if not (is_c_order and getattr(getattr(buffer, "flags", None), "c_contiguous", True)):
            raise BufferError(f"tensor {name!r} is stored in C order, but the array is not C-contiguous")
        if buffer_bytes != info.size:
            raise ValueError(f"tensor {name!r} has {info.size} bytes, but the buffer has {buffer_bytes}")
        if hasattr(buffer, "dtype"):
            dtype_name, shape = str(buffer.dtype).removeprefix("torch."), tuple(buffer.shape)
            if (dtype_name, shape) != ("uint8", (info.size,)):
                if dtype_name != DTYPES[info.dtype][1]:
                    raise TypeError(f"tensor {name!r} has the dtype {info.dtype}, but the array has {dtype_name}")
                if shape != info.shape:
                    raise ValueError(f"tensor {name!r} has the shape {info.shape}, but the array has {shape}")
        self.handle.read_into(info.offset, buffer)

    def close(self) -> None:
        self.handle.close()

    def __enter__(self) -> SafetensorsFile:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class SafetensorsModel:
    """The tensors of a model in any number of files, as returned by :func:`open_model`. Closing it closes the files."""

    def __init__(self, files_by_tensor: Mapping[str, SafetensorsFile]) -> None:
        self._files = files_by_tensor

    def keys(self) -> list[str]:
        """Returns the tensors' names, sorted."""
        return sorted(self._files)

    def info(self, name: str) -> TensorInfo:
        """Raises ``KeyError`` if there is no such tensor."""
        return self._files[name].info(name)

    def get_tensor(self, name: str, *, rows: slice | None = None) -> Any:
        """See :meth:`SafetensorsFile.get_tensor`."""
        return self._files[name].get_tensor(name, rows=rows)

    def get_tensors(self, names: Iterable[str] | None = None, *, slices: Mapping[str, Index] | None = None, threads: int = THREADS) -> dict[str, Any]:
        """Reads tensors into new, contiguous memory, with up to ``threads`` concurrent reads.

        :param names: Defaults to all tensors.
        :param slices: For some of these tensors, the part to read: a result of :meth:`TensorInfo.shard`, or slices such as ``numpy.s_[:, 0:512]``.
        """
        return _read_tensors({name: self._files[name] for name in _select(names, self._files)}, slices or {}, threads)

    def read_into(self, name: str, buffer: Any) -> None:
        """See :meth:`SafetensorsFile.read_into`."""
        self._files[name].read_into(name, buffer)

    def close(self) -> None:
        for file in set(self._files.values()):
            file.close()

    def __enter__(self) -> SafetensorsModel:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def safe_open(
    client: Client, bucket: str, key: str, framework: Framework = "numpy", device: Any = "cpu", *, version_id: str | None = None, one_sided: bool = False
) -> SafetensorsFile:
    """Opens an object as a safetensors file. ``version_id`` and ``one_sided`` are as for :meth:`tenfour.Client.open`."""
    handle = client.open(bucket, key, version_id=version_id, one_sided=one_sided)
    try:
        return SafetensorsFile(handle, framework, device)
    except BaseException:
        handle.close()
        raise


def load_file(
    client: Client, bucket: str, key: str, framework: Framework = "numpy", device: Any = "cpu", *, version_id: str | None = None, one_sided: bool = False
) -> dict[str, Any]:
    """Reads all tensors of a safetensors file."""
    with safe_open(client, bucket, key, framework, device, version_id=version_id, one_sided=one_sided) as file:
        return file.get_tensors()


def open_model(client: Client, bucket: str, key: str, framework: Framework = "numpy", device: Any = "cpu", *, one_sided: bool = False) -> SafetensorsModel:
    """Opens all files of a model. Raises ``ValueError`` if its index is invalid, or lists a tensor that its file lacks.

    :param key: An index (``*.json``), a single file (``*.safetensors``), or a directory with ``model.safetensors.index.json`` or ``model.safetensors``.
    """
    if not key.endswith((".json", ".safetensors")):
        key = _find_model(client, bucket, key.rstrip("/") + "/" if key else "")
    if key.endswith(".safetensors"):
        file = safe_open(client, bucket, key, framework, device, one_sided=one_sided)
        return SafetensorsModel(dict.fromkeys(file.offset_keys(), file))
    file_keys = _read_index(client, bucket, key)
    handles = client.open_many(bucket, sorted(set(file_keys.values())), one_sided=one_sided)
    try:
        files = {handle.key: SafetensorsFile(handle, framework, device) for handle in handles}
        for name, file_key in file_keys.items():
            if name not in files[file_key]._tensors:
                raise ValueError(f"the index {key!r} lists the tensor {name!r:.200} in {file_key!r}, which does not have it")
        return SafetensorsModel({name: files[file_key] for name, file_key in file_keys.items()})
    except BaseException:
        for handle in handles:
            handle.close()
        raise


def load_model(client: Client, bucket: str, key: str, framework: Framework = "numpy", device: Any = "cpu", *, one_sided: bool = False) -> dict[str, Any]:
    """Reads all tensors of a model. The arguments are those of :func:`open_model`."""
    with open_model(client, bucket, key, framework, device, one_sided=one_sided) as model:
        return model.get_tensors()


def _find_model(client: Client, bucket: str, prefix: str) -> str:
    for name in INDEX_NAME, SINGLE_FILE_NAME:
        try:
            client.head_object(bucket, prefix + name)
            return prefix + name
        except NotFound as error:
            code = error.code
            if code == "NoSuchBucket":
                raise NotFound(f"the bucket {bucket!r} does not exist", code) from None
    raise NotFound(f"no model: found neither {prefix + INDEX_NAME!r} nor {prefix + SINGLE_FILE_NAME!r} in the bucket {bucket!r}", code)


def _read_index(client: Client, bucket: str, key: str) -> dict[str, str]:
    """Returns the key of each tensor's file."""
    try:
        index = json.loads(client.get_object(bucket, key, stop=HEADER_BYTES_MAX))
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{key!r} is not a valid safetensors index: {error}") from error
    match index:
        case {"weight_map": dict(paths)} if all(isinstance(path, str) and not {"", ".."} & set(path.split("/")) for path in paths.values()):
            return {name: key[: key.rfind("/") + 1] + path for name, path in paths.items()}
    raise ValueError(f"{key!r} is not a valid safetensors index: its weight_map must map names to files in or below its directory")


def _select(names: Iterable[str] | None, all_names: Iterable[str]) -> Iterable[str]:
    if isinstance(names, str):
        raise TypeError("expected a list of names, not a single string")
    return all_names if names is None else names


def _read_tensors(files: Mapping[str, SafetensorsFile], slices: Mapping[str, Index], threads: int) -> dict[str, Any]:
    if unknown_names := slices.keys() - files.keys():
        raise KeyError(f"there is a slice for {min(unknown_names)!r}, which is not among the tensors to read")
    tensors: dict[str, Any] = {}

    def plan() -> Iterator[Job[object]]:
        for name, file in files.items():
            tensors[name], reads = file._plan_read(name, slices.get(name, ...))
            yield from reads

    jobs = plan()
    first_jobs = list(islice(jobs, 2))
    if len(first_jobs) == 1:
        # Starting a thread takes longer than a small read.
        first_jobs[0][1]()
    else:
        run_jobs(threads, chain(first_jobs, jobs))
    return {name: tensors.pop(name).to(file._device) if file._uses_torch else tensors[name] for name, file in files.items()}


def _numpy_dtype(name: str) -> Any:
    np = _numpy.numpy()
    if not name.startswith(("bfloat", "float8")):
        return np.dtype(name).newbyteorder("<")
    try:
        return np.dtype(getattr(importlib.import_module("ml_dtypes"), name))
    except ModuleNotFoundError as error:
        raise TypeError(f"NumPy has no dtype {name}: pip install ml_dtypes, or pass framework='pt'") from error


def _read_header(handle: ObjectHandle) -> tuple[dict[str, str] | None, dict[str, TensorInfo]]:
    """Returns the metadata, and the tensors in the order of their data, which must fill the rest of the object exactly."""
    if handle.size < LENGTH_BYTES:
        raise ValueError(f"it has only {handle.size} bytes")
    header_bytes = int.from_bytes(handle.read(0, LENGTH_BYTES), "little")
    if header_bytes > min(HEADER_BYTES_MAX, handle.size - LENGTH_BYTES):
        raise ValueError(f"its header length of {header_bytes} exceeds the object's size or the limit of {HEADER_BYTES_MAX} bytes")
    header = json.loads(handle.read(LENGTH_BYTES, header_bytes).decode(), object_pairs_hook=_reject_duplicates)
    if not isinstance(header, dict):
        raise ValueError("its header is not a JSON object")
    metadata = header.pop("__metadata__", None)
    if metadata is not None and not (isinstance(metadata, dict) and all(isinstance(value, str) for value in metadata.values())):
        raise ValueError("its __metadata__ is not a map of strings")
    position = LENGTH_BYTES + header_bytes
    tensors = [(name, _parse_entry(name, entry, position)) for name, entry in header.items()]
    tensors.sort(key=lambda tensor: (tensor[1].offset, tensor[1].size))
    for name, info in tensors:
        if info.offset != position:
            raise ValueError(f"tensor {name!r:.200} overlaps another, or follows a gap")
        position += info.size
    if position != handle.size:
        raise ValueError(f"its tensors end at byte {position}, but the object has {handle.size} bytes")
    return metadata, dict(tensors)


def _reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) != len(pairs):
        raise ValueError("its header repeats a name")
    return members


def _parse_entry(name: str, entry: Any, data_offset: int) -> TensorInfo:
    match entry:
        case {"dtype": str(dtype), "shape": list(shape), "data_offsets": [start, end]} if len(shape) <= DIMENSIONS_MAX and all(
            type(number) is int and 0 <= number < 1 << 63 for number in (*shape, start, end)
        ):
            if dtype not in DTYPES:
                raise ValueError(f"tensor {name!r:.200} has the unknown dtype {dtype!r:.40}")
            if math.prod(shape) * DTYPES[dtype][0] != (end - start) * 8:
                raise ValueError(f"tensor {name!r:.200} has {end - start} bytes, which does not match its shape and dtype")
            return TensorInfo(dtype, tuple(shape), data_offset + start, end - start)
    raise ValueError(f"tensor {name!r:.200} lacks a valid dtype, shape or data_offsets")

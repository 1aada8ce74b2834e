"""The format of ``torch.save``: an uncompressed ZIP archive with a pickled description, ``data.pkl``, and the tensor's memory, ``data/0``."""

from __future__ import annotations

import io
import math
import pickle
import re
import struct
import sys
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any

import torch  # type: ignore[import-not-found, unused-ignore]

from ._numpy import numpy

__all__ = ["CAN_FRAME", "HEAD_BYTES", "ArchiveBuffer", "RawTensor", "find_raw_tensor", "frame_tensor", "is_raw"]

# The archive of a plain tensor has less than this besides the tensor's memory.
HEAD_BYTES = 4096
# The local header of an uncompressed ZIP member. The group holds the lengths of its name and of its extra field.
MEMBER_HEADER = re.compile(rb"PK\x03\x04.{4}\0\0.{16}(.{4})", re.DOTALL)
# frame_tensor needs PyTorch 2.5.
CAN_FRAME = hasattr(torch.serialization, "skip_data")


class ArchiveBuffer:
    """An in-memory target for ``torch.save``. Unlike ``io.BytesIO``, it releases the GIL while it copies."""

    def __init__(self, capacity: int) -> None:
        self._array = numpy().empty(capacity, "uint8")
        self.size = 0

    def write(self, data: Any) -> int:
        chunk = numpy().frombuffer(data, "uint8")
        end = self.size + len(chunk)
        if end > len(self._array):
            self._array = numpy().concatenate([self.contents(), numpy().empty(end, "uint8")])
        self._array[self.size : end] = chunk
        self.size = end
        return len(chunk)

    def flush(self) -> None:
        pass

    def contents(self) -> Any:
        return self._array[: self.size]


def is_raw(value: Any) -> bool:
    """Returns whether this is a plain tensor whose memory the client can access, and holds exactly its elements in C order."""
    return (
        type(value) is torch.Tensor
        and (value.is_cpu or (value.is_cuda and torch.version.hip is None))
        and value.layout == torch.strided
        and not (value.is_quantized or value.is_nested or value.is_conj() or value.is_neg())
        and value.is_contiguous()
    )


def frame_tensor(tensor: torch.Tensor) -> tuple[bytearray, bytearray]:
    """Returns the bytes before and after a tensor's elements in its archive. The archive lacks their CRC-32, which PyTorch does not check."""
    recorder: Any = _FrameRecorder()
    with torch.serialization.skip_data():
        # This memory is never touched, so it does not become resident.
        torch.save(torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu"), recorder)
    head, tail = recorder.chunks
    return head, tail


class _FrameRecorder:
    """A target for ``torch.save``, which seeks over the data that it skips."""

    def __init__(self) -> None:
        self.chunks = [bytearray()]

    def write(self, data: Any) -> int:
        self.chunks[-1] += data
        return len(data)

    def seek(self, _offset: int, _whence: int) -> None:
        self.chunks.append(bytearray())

    def flush(self) -> None:
        pass


@dataclass(frozen=True)
class RawTensor:
    """A tensor whose elements are stored in C order, from byte ``offset`` of an archive or object."""

    offset: int
    shape: tuple[int, ...]
    dtype: torch.dtype

    @property
    def nbytes(self) -> int:
        return int(math.prod(self.shape) * self.dtype.itemsize)


def find_raw_tensor(head: bytes, archive_bytes: int) -> RawTensor | None:
    """Locates the elements of an archive's tensor, given the start of the archive. Returns ``None`` if only ``torch.load`` can decode them."""
    members: dict[bytes, int] = {}
    for header in MEMBER_HEADER.finditer(head):
        name_bytes, extra_bytes = struct.unpack("<HH", header[1])
        name = head[header.end() : header.end() + name_bytes].partition(b"/")[2]
        members[name] = header.end() + name_bytes + extra_bytes
        if name == b"data/0":
            break
    try:
        if not head.startswith(sys.byteorder.encode(), members[b"byteorder"]):
            return None
        tensor = _LayoutUnpickler(io.BytesIO(head[members[b"data.pkl"] :])).load()
        if isinstance(tensor, RawTensor) and members[b"data/0"] + tensor.offset + tensor.nbytes <= archive_bytes:
            return RawTensor(members[b"data/0"] + tensor.offset, tensor.shape, tensor.dtype)
    except (KeyError, EOFError, pickle.UnpicklingError):
        pass
    return None


class _LayoutUnpickler(pickle.Unpickler):
    """Unpickles a plain tensor as a :class:`RawTensor`, and a storage as its dtype. Rejects all other classes."""

    def persistent_load(self, storage: Any) -> Any:
        return storage[1]

    def find_class(self, module: str, name: str) -> Any:
        match module, name:
            case "torch._utils", "_rebuild_tensor_v2":
                return _to_raw_tensor
            case "torch._utils", "_rebuild_tensor_v3":
                # Newer dtypes have an untyped storage, and the dtype as a seventh argument.
                return lambda *arguments: _to_raw_tensor(arguments[6], *arguments[1:6], *arguments[7:])
            case "collections", "OrderedDict":
                return OrderedDict
            case "torch.storage", "UntypedStorage":
                return torch.uint8
            case "torch", _ if name.endswith("Storage") and not name.startswith("Q"):
                return torch.serialization.StorageType(name).dtype
            case "torch", _ if isinstance(getattr(torch, name, None), torch.dtype):
                return getattr(torch, name)
        raise pickle.UnpicklingError(f"{module}.{name} is not part of a plain tensor")


def _to_raw_tensor(
    dtype: torch.dtype, storage_offset: int, shape: tuple[int, ...], strides: tuple[int, ...], _requires_grad: bool, _hooks: object, flags: object = None
) -> RawTensor | None:
    # The flags mark a view that is conjugated or negated when it is read.
    if flags or not torch.empty_strided(shape, strides, device="meta").is_contiguous():
        return None
    return RawTensor(storage_offset * dtype.itemsize, tuple(shape), dtype)

"""Plans the reads of a rectangular part of a tensor that an object holds in C order."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from functools import partial
from types import EllipsisType
from typing import Any, TypeAlias

from ._handle import ObjectHandle
from ._numpy import numpy
from ._transfers import Job

Index: TypeAlias = slice | EllipsisType | tuple[slice | EllipsisType, ...]

READ_BYTES_MAX = 64 << 20
# Shorter rows are not worth a request each. They are read whole, in blocks, and the selected columns are copied out.
ROW_BYTES_MIN = 1 << 20
BLOCK_BYTES = 8 << 20


def to_ranges(shape: tuple[int, ...], index: Index) -> list[range]:
    """Returns the selected range of each dimension."""
    entries = list(index) if isinstance(index, tuple) else [index]
    if ... not in entries:
        entries.append(...)
    position = entries.index(...)
    entries[position : position + 1] = [slice(None)] * (len(shape) - len(entries) + 1)
    slices = [entry for entry in entries if isinstance(entry, slice)]
    if len(slices) != len(entries):
        raise TypeError(f"an index must consist of slices and at most one ellipsis, not {index!r}")
    if len(slices) != len(shape) or any(entry.step not in (None, 1) for entry in slices):
        raise ValueError(f"cannot select {index} of a tensor of shape {shape}: pass at most one contiguous range per dimension")
    return [range(length)[entry] for length, entry in zip(shape, slices)]


def plan_reads(handle: ObjectHandle, offset: int, shape: tuple[int, ...], ranges: list[range], target: Any) -> Iterator[Job[object]]:
    """Yields the jobs that fill ``target``, a flat, non-empty ``uint8`` array or CUDA tensor. The last dimension of ``shape`` is an element's bytes."""
    row_bytes = math.prod(shape[1:])
    rows = len(ranges[0])
    selected_bytes = len(target) // rows
    offset += ranges[0].start * row_bytes
    if selected_bytes == row_bytes:
        for start in range(0, len(target), READ_BYTES_MAX):
            yield 0, partial(handle.read_into, offset + start, target[start : start + READ_BYTES_MAX])
        return
    step = 1 if row_bytes >= ROW_BYTES_MIN else BLOCK_BYTES // row_bytes
    for row in range(0, rows, step):
        block = target[row * selected_bytes : (row + step) * selected_bytes]
        if row_bytes >= ROW_BYTES_MIN:
            yield from plan_reads(handle, offset + row * row_bytes, shape[1:], ranges[1:], block)
        else:
            yield BLOCK_BYTES, partial(_read_columns, handle, offset + row * row_bytes, (min(step, rows - row), *shape[1:]), ranges[1:], block)


def _read_columns(handle: ObjectHandle, offset: int, shape: tuple[int, ...], columns: list[range], target: Any) -> None:
    rows = numpy().empty(shape, "uint8")
    handle.read_into(offset, rows)
    selected = rows[:, *(slice(column.start, column.stop) for column in columns)]
    if isinstance(target, numpy().ndarray):
        target.reshape(selected.shape)[...] = selected
        return
    torch = sys.modules["torch"]
    # The caller's thread may have created the target in inference mode.
    with torch.inference_mode():
        target.copy_(torch.from_numpy(selected.ravel()))

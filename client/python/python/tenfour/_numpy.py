"""Stores NumPy arrays as objects: the array's raw memory is the data, and user metadata describes it.

The entries are ``numpy-dtype`` (NumPy's description of the dtype, as JSON), ``numpy-shape`` (comma-separated) and ``numpy-order`` (``C`` or ``F``).

Stored metadata is not trusted: a dtype is never evaluated or unpickled, dtypes that hold references are rejected, and the shape must match the
object's size before memory is allocated.
"""

from __future__ import annotations

import json
import math
import re
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ._tensors import tensor_memory

if TYPE_CHECKING:
    from numpy import ndarray

__all__ = ["as_bytes", "as_destination", "as_memory", "describe", "mark_modified", "reject_masked", "restore"]

DTYPE, SHAPE, ORDER = "numpy-dtype", "numpy-shape", "numpy-order"
DIMENSIONS_MAX = 64
# PLAIN matches a byte order, kind, length and time unit. NAMED matches the name of an extension type.
PLAIN = re.compile(r"[<>|=]?[A-Za-z][0-9]*(\[[0-9A-Za-z]+\])?")
NAMED = re.compile(r"[A-Za-z0-9_]+")


def numpy() -> Any:
    try:
        import numpy
    except ModuleNotFoundError as missing:
        raise ModuleNotFoundError("NumPy is required: pip install 'tenfour[numpy]'", name="numpy") from missing
    return numpy


def describe(array: Any) -> tuple[Any, dict[str, str]]:
    """Returns the array, copied if it is not contiguous, and the metadata that describes it."""
    np = numpy()
    reject_masked(array)
    array = np.asarray(array)
    described = _describe_dtype(array.dtype)
    if array.flags.c_contiguous:
        order = "C"
    elif array.flags.f_contiguous:
        order = "F"
    else:
        array, order = np.ascontiguousarray(array), "C"
    shape = ",".join(str(length) for length in array.shape)
    return array, {DTYPE: described, SHAPE: shape, ORDER: order}


def reject_masked(array: Any) -> None:
    if isinstance(array, numpy().ma.MaskedArray):
        raise TypeError("masked arrays are not supported: store the data and the mask separately")


def as_bytes(array: Any) -> Any:
    """Returns a flat ``uint8`` view of a contiguous array, in memory order."""
    np = numpy()
    if array.nbytes == 0:
        return np.empty(0, np.uint8)
    flat = array if array.flags.c_contiguous else array.T
    return flat.reshape(-1).view(np.uint8)


def as_memory(buffer: Any) -> Any:
    """Returns a byte view of a tensor, or of an array whose dtype the buffer protocol cannot describe. Returns any other buffer unchanged."""
    # Plain numeric arrays skip the checks below, which take longer than a small one-sided read.
    if type(buffer) is getattr(sys.modules.get("numpy"), "ndarray", None):
        dtype = buffer.dtype
        if dtype.isbuiltin == 1 and dtype.kind in "biufc" and buffer.ndim and buffer.size:
            return buffer
    if callable(getattr(buffer, "is_contiguous", None)):
        return tensor_memory(buffer)
    if hasattr(buffer, "__array_interface__"):
        np = numpy()
        reject_masked(buffer)
        if isinstance(buffer, np.ndarray):
            if buffer.dtype.hasobject or buffer.dtype.kind == "T":
                raise TypeError(f"an array of dtype {buffer.dtype} holds references, not values, and cannot be used as a buffer")
            if buffer.flags.c_contiguous or buffer.flags.f_contiguous:
                return as_bytes(buffer) if buffer.nbytes else bytearray()
    return buffer


def as_destination(buffer: Any) -> Any:
    """Like :func:`as_memory`, for a buffer that is about to be overwritten."""
    mark_modified(buffer)
    return as_memory(buffer)


def mark_modified(tensor: Any) -> None:
    """Counts a write as an in-place operation does, so that autograd rejects a backward pass that needs the tensor's old values."""
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(tensor, torch.Tensor) and not tensor.is_inference():
        torch.autograd.graph.increment_version(tensor)


def restore(metadata: Mapping[str, str], size: int) -> tuple[ndarray[Any, Any], Any]:
    """Allocates the array that the metadata describes, by default ``size`` elements of ``uint8``. Returns it with a view of its bytes."""
    np = numpy()
    if DTYPE not in metadata:
        array = np.empty(size, np.uint8)
        return array, array
    dtype = _restore_dtype(metadata[DTYPE])
    shape = _restore_shape(metadata.get(SHAPE, ""))
    order = metadata.get(ORDER, "C")
    if order not in ("C", "F"):
        raise ValueError(f"the stored order {order!r} is neither C nor F")
    if math.prod(shape) * dtype.itemsize != size:
        raise ValueError(f"the object has {size} bytes, which does not match an array of shape {shape} and dtype {dtype}")
    array = np.empty(shape, dtype, order)
    return array, as_bytes(array)


def _describe_dtype(dtype: Any) -> str:
    np = numpy()
    if dtype.hasobject or dtype.kind == "T":
        raise TypeError(
            f"arrays of dtype {dtype} hold references, not values, and cannot be stored: "
            "convert them first, for instance to numbers or to fixed-width strings"
        )
    if dtype.itemsize == 0:
        raise TypeError(f"elements of dtype {dtype} have size zero and cannot be stored")
    if dtype.type.__module__.split(".")[0] == "numpy":
        description = np.lib.format.dtype_to_descr(dtype)
    else:
        # An extension type, such as bfloat16. NumPy resolves its name in any process that has imported the extension.
        description = {"name": dtype.name}
    if _is_machine_dependent(dtype):
        raise TypeError(
            f"elements of dtype {dtype} have a machine-dependent representation: convert them first, for instance to float64"
        )
    text = json.dumps(description)
    if _restore_dtype(text) != dtype:
        raise TypeError(f"dtype {dtype} cannot be restored from a description: convert the array first")
    return text


def _restore_dtype(text: str) -> Any:
    np = numpy()
    try:
        described = json.loads(text)
        if isinstance(described, dict):
            dtype = np.dtype(_matching(NAMED, described["name"]))
        else:
            dtype = np.lib.format.descr_to_dtype(_tuples(described))
    except (ValueError, TypeError, KeyError, IndexError, RecursionError) as error:
        raise ValueError(f"unsupported stored dtype {text!r}: {error}") from error
    if dtype.hasobject or dtype.kind == "T":
        raise ValueError(f"the stored dtype {text!r} holds references and cannot be restored")
    if dtype.itemsize == 0:
        # NumPy allocates "S0" as "S1", which would expose uninitialized memory.
        raise ValueError(f"elements of the stored dtype {text!r} have size zero and cannot be restored")
    if _is_machine_dependent(dtype):
        raise ValueError(f"the stored dtype {text!r} is machine-dependent and cannot be restored")
    return dtype


def _is_machine_dependent(dtype: Any) -> bool:
    """Returns whether the dtype contains floats of more than 64 bits, whose format depends on the processor."""
    base = dtype.base
    if base.fields:
        return any(_is_machine_dependent(inner[0]) for inner in base.fields.values())
    return bool((base.kind == "f" and base.itemsize > 8) or (base.kind == "c" and base.itemsize > 16))


def _matching(pattern: re.Pattern[str], text: Any) -> str:
    if not isinstance(text, str) or pattern.fullmatch(text) is None:
        raise ValueError(f"{text!r} is not a valid dtype description")
    return text


def _tuples(described: Any) -> Any:
    """Restores the tuples that JSON turned into lists: the fields of a structured dtype, and subarray types."""
    if not isinstance(described, list):
        return _matching(PLAIN, described)
    if all(isinstance(field, list) for field in described):
        return [_field(field) for field in described]
    inner, shape = described
    return (_tuples(inner), tuple(shape))


def _field(field: list[Any]) -> tuple[Any, ...]:
    name, inner, *shape = field
    name = tuple(name) if isinstance(name, list) else name
    return (name, _tuples(inner), *(tuple(lengths) for lengths in shape))


def _restore_shape(text: str) -> tuple[int, ...]:
    try:
        shape = tuple(int(length) for length in text.split(",")) if text else ()
    except ValueError as error:
        raise ValueError(f"the stored shape {text!r} is invalid") from error
    if len(shape) > DIMENSIONS_MAX or any(length < 0 for length in shape):
        raise ValueError(f"the stored shape {text!r} is invalid")
    return shape

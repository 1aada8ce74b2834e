"""Exposes the memory of PyTorch tensors to the extension module, under the same rules on the CPU and on a GPU."""

from __future__ import annotations

import sys
from typing import Any

# The CUDA Array Interface's name for the stream that PyTorch calls 0.
LEGACY_DEFAULT_STREAM = 1


def tensor_memory(tensor: Any) -> Any:
    """Returns the bytes of a tensor on the CPU or a CUDA device. Other tensors are only checked, and returned unchanged."""
    torch: Any = sys.modules.get("torch")
    if torch is None or not isinstance(tensor, torch.Tensor):
        _require_contiguous(tensor)
        return tensor
    tensor = tensor.detach()
    # A subclass with its own dispatch, such as DTensor, keeps its elements in other tensors.
    if type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__ or tensor.layout != torch.strided or tensor.is_quantized:
        raise TypeError("only a plain, dense tensor can be used as a buffer")
    _require_contiguous(tensor)
    if tensor.is_conj() or tensor.is_neg():
        raise BufferError("the tensor is a conjugated or negated view: pass tensor.resolve_conj().resolve_neg()")
    if not tensor.numel():
        return bytearray()
    if tensor.is_cpu:
        # NumPy lacks some of PyTorch's dtypes, such as bfloat16.
        return tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8).numpy()
    if tensor.is_cuda and torch.version.hip is None:
        return CudaTensorBytes(tensor, torch.cuda.current_stream(tensor.device).cuda_stream)
    return tensor


def _require_contiguous(tensor: Any) -> None:
    # A transposed tensor would pass as an array in Fortran order, and its elements would be permuted.
    if not tensor.is_contiguous():
        raise BufferError("the tensor is not contiguous: store tensor.contiguous(), or read into a contiguous tensor and copy from it")


class CudaTensorBytes:
    """Replaces PyTorch's own export, through DLPack, which fails on a thread whose current device is not the tensor's."""

    def __init__(self, tensor: Any, stream: int) -> None:
        self._tensor = tensor
        self.__cuda_array_interface__ = {
            "shape": (tensor.nbytes,),
            "typestr": "|u1",
            "data": (tensor.data_ptr(), False),
            "stream": stream or LEGACY_DEFAULT_STREAM,
            "version": 3,
        }

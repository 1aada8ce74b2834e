"""CUDA tensors for a CPU build of PyTorch. Their memory belongs to the simulated driver, so the process crashes if the host touches it."""

import contextlib
import ctypes
from unittest import mock

import harness
import torch


@contextlib.contextmanager
def simulated_cuda():
    """Makes `torch.empty(device="cuda")` work, with views and contiguous copies. Yields the sizes of PyTorch's copies from the device to the host."""
    driver = ctypes.CDLL(str(harness.cuda_driver()))
    context = ctypes.c_void_p()
    driver.cuInit(0)
    driver.cuDevicePrimaryCtxRetain(ctypes.byref(context), 0)
    driver.cuCtxSetCurrent(context)
    allocations = []
    copies_to_host = []
    host_empty = torch.empty
    host_export = torch.Tensor.__dlpack__
    host = torch._C.TensorBase

    def is_cuda(tensor):
        return any(tensor.data_ptr() in allocation for allocation in allocations)

    def empty(*shape, device=None, **options):
        if str(device) != "cuda":
            return host_empty(*shape, device=device, **options)
        like = host_empty(*shape, **options)
        address = ctypes.c_uint64()
        driver.cuCtxSetCurrent(context)
        assert driver.cuMemAlloc_v2(ctypes.byref(address), ctypes.c_size_t(like.nbytes)) == 0
        allocations.append(range(address.value, address.value + like.nbytes))
        return torch.frombuffer((ctypes.c_char * like.nbytes).from_address(address.value), dtype=like.dtype).view(like.shape)

    def copy(target, source):
        if not target.numel() or not (is_cuda(target) or is_cuda(source)):
            return host.copy_(target, source)
        assert target.is_contiguous() and source.is_contiguous() and (target.shape, target.dtype) == (source.shape, source.dtype)
        if not is_cuda(target):
            copies_to_host.append(source.nbytes)
        driver.cuCtxSetCurrent(context)
        name = "cuMemcpyDtoH_v2" if not is_cuda(target) else "cuMemcpyDtoDAsync_v2" if is_cuda(source) else "cuMemcpyHtoD_v2"
        assert getattr(driver, name)(*map(ctypes.c_uint64, (target.data_ptr(), source.data_ptr(), source.nbytes, 0))) == 0
        return target

    def export_from_another_device(tensor, **options):
        if is_cuda(tensor):
            raise BufferError("Can't export tensors on a different CUDA device index")
        return host_export(tensor, **options)

    methods = {
        "is_cuda": property(is_cuda),
        "is_cpu": property(lambda tensor: not is_cuda(tensor)),
        "copy_": copy,
        "__dlpack__": export_from_another_device,
        "cpu": lambda tensor: copy(torch.empty_like(tensor), tensor) if is_cuda(tensor) else tensor,
        "to": lambda tensor, target: tensor if is_cuda(tensor) and target == "cuda" else host.to(tensor, target),
        "new_empty": lambda tensor, shape: empty(shape, dtype=tensor.dtype, device="cuda" if is_cuda(tensor) else "cpu"),
    }
    current_stream = mock.Mock(return_value=mock.Mock(cuda_stream=0))
    with mock.patch.multiple(torch.Tensor, **methods), mock.patch("torch.empty", empty), mock.patch("torch.cuda.current_stream", current_stream):
        yield copies_to_host

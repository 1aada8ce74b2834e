#!/usr/bin/env python3
"""Arrays on a GPU as source and target: against a cluster, and with the driver of gpu/tests/driver/cuda.cpp in place of NVIDIA's.

usage: check_gpu.py --tenfour PROGRAM --native LIBRARY [--address ADDRESS:PORT] [--timeout-scale FACTOR] [--only SUBSTRING]

That driver ends the process when anybody but a device touches its memory. With the address of an RDMA device, the gateway's device reads and writes
it, as in a virtual machine with Soft-RoCE:

    tools/with-rxe -- target/venv/bin/python client/python/tests/check_gpu.py --tenfour target/release/tenfour \
        --native target/release/deps/lib_native.so --address 10.77.0.1:9100 --timeout-scale 10
"""

import argparse
import ctypes
import gc
import json
import os
import random
import sys
import weakref
from pathlib import Path

import harness
import numpy as np
from harness import check, eventually, raises

harness.CHECKS.clear()
BUCKET = "gpu"
SIZES = (1, 5_000, 100_000, (9 << 20) + 7)


class Gpu:
    """The driver, as a program uses it."""

    def __init__(self):
        # By its name, tenfour finds it from here on.
        self.driver = ctypes.CDLL(str(harness.cuda_driver()))
        self.context = ctypes.c_void_p()
        self.call("cuInit", 0)
        self.call("cuDevicePrimaryCtxRetain", ctypes.byref(self.context), 0)

    def call(self, name, *arguments):
        if self.context:
            self.driver.cuCtxSetCurrent(self.context)
        assert getattr(self.driver, name)(*arguments) == 0, name

    def allocate(self, size):
        address = ctypes.c_uint64()
        self.call("cuMemAlloc_v2", ctypes.byref(address), ctypes.c_size_t(size))
        return address.value

    def free(self, address):
        self.call("cuMemFree_v2", ctypes.c_uint64(address))

    def fill(self, address, data):
        self.call("cuMemcpyHtoD_v2", ctypes.c_uint64(address), bytes(data), ctypes.c_size_t(len(data)))

    def read(self, address, size):
        into = ctypes.create_string_buffer(size)
        self.call("cuMemcpyDtoH_v2", into, ctypes.c_uint64(address), ctypes.c_size_t(size))
        return into.raw


class Array:
    """An array of bytes on the GPU, as Numba has them."""

    def __init__(self, gpu, data, **interface):
        self.gpu, self.size = gpu, len(data)
        self.address = gpu.allocate(len(data))
        gpu.fill(self.address, data)
        self.interface = interface
        weakref.finalize(self, gpu.free, self.address)

    @property
    def __cuda_array_interface__(self):
        known = {"shape": (self.size,), "typestr": "|u1", "data": (self.address, False), "strides": None, "version": 3}
        return {**known, "stream": None, **self.interface}

    def content(self):
        return self.gpu.read(self.address, self.size)


class Device(ctypes.Structure):
    _fields_ = (("type", ctypes.c_int32), ("id", ctypes.c_int32))


class Elements(ctypes.Structure):
    _fields_ = (("code", ctypes.c_uint8), ("bits", ctypes.c_uint8), ("lanes", ctypes.c_uint16))


class Described(ctypes.Structure):
    _fields_ = (
        ("data", ctypes.c_uint64),
        ("device", Device),
        ("dimensions", ctypes.c_int32),
        ("elements", Elements),
        ("shape", ctypes.POINTER(ctypes.c_int64)),
        ("strides", ctypes.POINTER(ctypes.c_int64)),
        ("offset", ctypes.c_uint64),
    )


class Managed(ctypes.Structure):
    _fields_ = (("described", Described), ("context", ctypes.c_void_p), ("deleter", ctypes.c_void_p))


class Versioned(ctypes.Structure):
    _fields_ = (
        ("major", ctypes.c_uint32),
        ("minor", ctypes.c_uint32),
        ("context", ctypes.c_void_p),
        ("deleter", ctypes.c_void_p),
        ("flags", ctypes.c_uint64),
        ("described", Described),
    )


class Tensor:
    """The same, as JAX has them: 16 bits an element, two dimensions, and no interface but DLPack."""

    capsules = ctypes.pythonapi.PyCapsule_New
    capsules.restype = ctypes.py_object
    capsules.argtypes = (ctypes.c_void_p, ctypes.c_char_p, ctypes.c_void_p)

    def __init__(self, array, shape, strides=None, flags=None, device=2):
        self.array, self.flags, self.device, self.asked = array, flags, device, []
        lengths = ctypes.c_int64 * len(shape)
        self.shape, self.strides = lengths(*shape), lengths(*strides) if strides else None
        data, elements = array.address - 256, Elements(2, 16, 1)
        described = Described(data, Device(device, 0), len(shape), elements, self.shape, self.strides, 256)
        self.held = Managed(described) if flags is None else Versioned(1, 0, None, None, flags, described)

    def __dlpack_device__(self):
        return self.device, 0

    def __dlpack__(self, *, stream, **newer):
        if newer and self.flags is None:
            raise TypeError("__dlpack__() got an unexpected keyword argument 'max_version'")
        self.asked.append(stream)
        return self.capsules(ctypes.addressof(self.held), b"dltensor" if self.flags is None else b"dltensor_versioned", None)


def pattern(size, seed=0):
    return random.Random(seed or size).randbytes(size)


class World:
    """A cluster, boto3 over HTTP, and clients by each transport."""

    def __init__(self, given):
        self.gpu = Gpu()
        self.is_device = given.address is not None
        if self.is_device:
            # Found before libibverbs' own.
            source = Path(__file__).parent / "dma_buf.c"
            ctypes.CDLL(str(harness.compiled(source, "dma_buf.so", "-libverbs")), ctypes.RTLD_GLOBAL)
        self.cluster = harness.Cluster(given.tenfour, given.address, ("--timeout-scale", str(given.timeout_scale)))
        self.s3 = self.cluster.boto3(BUCKET, read_timeout=600)
        named = ("verbs",) if self.is_device else ("shm", "tcp")
        self.clients = {name: self.client(name) for name in named}
        if not self.is_device:
            self.clients["http"] = tenfour.Client(http=self.cluster.http, part_bytes=5 << 20, **self.cluster.keys)

    def client(self, name):
        return tenfour.Client(self.cluster.endpoints[name], part_bytes=5 << 20, **self.cluster.keys)

    def by_boto3(self, key):
        return self.s3.get_object(Bucket=BUCKET, Key=key)["Body"].read()

    def stop(self):
        for client in self.clients.values():
            client.close()
        self.cluster.stop()


@check
def handles_and_batches_take_gpu_arrays(world):
    data = random.Random(41).randbytes(5 << 20)
    for client in world.clients.values():
        client.put_object(BUCKET, "open", data)
        with client.open(BUCKET, "open", one_sided=True) as handle:
            for size in 100, len(data) - 16:
                array = Array(world.gpu, bytes(size))
                assert handle.read_into(16, array) == size and array.content() == data[16 : 16 + size]
        raises(BufferError, client.get_many_into, BUCKET, ["open"], array)
        stored = client.put_many(BUCKET, {"each/gpu": array, "each/host": b"host"})
        assert [result.etag for result in stored] == [client.head_object(BUCKET, key).etag for key in ("each/gpu", "each/host")]
        on_gpu = Array(world.gpu, bytes(100_000))
        on_host = bytearray(4)
        items = [("each/gpu", on_gpu, 16, 100_016), ("each/host", on_host), ("open", Array(world.gpu, bytes(16)))]
        assert type(client.get_each_into(BUCKET, items, return_exceptions=True)[2]) is tenfour.BufferTooSmall
        assert on_gpu.content() == data[32:100_032] and on_host == b"host"
        with client.open(BUCKET, "open") as handle:
            assert handle.read_each_into([(0, on_gpu), (1, on_host)]) == [100_000, 4]
        assert on_gpu.content() == data[:100_000] and on_host == data[1:5]


@check
def bytes_go_both_ways(world):
    for name, client in world.clients.items():
        for size in SIZES:
            key, data = f"{name}/{size}", pattern(size)
            before = client.counters()
            stored = client.put_object(BUCKET, key, Array(world.gpu, data))
            assert stored.transport == name and world.by_boto3(key) == data, key
            into = Array(world.gpu, bytes(size + 3))
            read = client.get_object_into(BUCKET, key, into)
            assert (read.count, read.transport) == (size, name) and into.content() == data + bytes(3), key
            part = client.get_object_into(BUCKET, key, into, start=size // 2)
            assert part.count == size - size // 2 and into.content()[: part.count] == data[size // 2 :], key
            changes = {counter: value - before[counter] for counter, value in client.counters().items()}
            # Nothing of a large object passes the host where a device carries it. Else a PUT copies to the host, and from there.
            is_direct = world.is_device and size >= 1 << 16
            assert changes["copied_bytes"] == (0 if is_direct else 3 * size + part.count), (key, changes)
            assert (changes["zero_copy_bytes"] > 0) == is_direct, (key, changes)


@check
def arrays_are_let_go(world):
    for client in world.clients.values():
        array = Array(world.gpu, bytes(200_000))
        gone = weakref.ref(array)
        client.put_object(BUCKET, "held", array)
        client.get_object_into(BUCKET, "held", array)
        raises(tenfour.NotFound, client.get_object_into, BUCKET, "none", array)
        del array
        eventually("the array is let go", lambda: gc.collect() >= 0 and gone() is None)


@check
def tensors_come_by_dlpack(world):
    client, data = next(iter(world.clients.values())), pattern(200_000)
    array = Array(world.gpu, data)
    for flags, strides in ((None, None), (0, (250, 1)), (0, (1, 400))):
        tensor = Tensor(array, (400, 250), strides, flags)
        client.put_object(BUCKET, "tensor", tensor)
        assert tensor.asked == [1] and world.by_boto3("tensor") == data
        into = Array(world.gpu, bytes(200_000))
        client.get_object_into(BUCKET, "tensor", Tensor(into, (400, 250), strides, flags))
        assert into.content() == data
    capsule = tensor.__dlpack__(stream=None)
    client.put_object(BUCKET, "capsule", capsule)
    assert world.by_boto3("capsule") == data
    assert client.put_object(BUCKET, "empty", Tensor(array, (0, 250))).etag and world.by_boto3("empty") == b""
    read_only = Tensor(array, (400, 250), None, 1)
    client.put_object(BUCKET, "tensor", read_only)
    assert "read-only" in str(raises(BufferError, client.get_object_into, BUCKET, "tensor", read_only))
    assert "contiguous" in str(raises(BufferError, client.put_object, BUCKET, "no", Tensor(array, (200, 250), (500, 1))))
    assert "buffer protocol" in str(raises(TypeError, client.put_object, BUCKET, "no", Tensor(array, (400, 250), device=1)))


@check
def safetensors_are_read_only_into_c_order(world):
    client, data = next(iter(world.clients.values())), pattern(120)
    header = json.dumps({"w": {"dtype": "F16", "shape": [3, 4, 5], "data_offsets": [0, 120]}}).encode()
    client.put_object(BUCKET, "model", len(header).to_bytes(8, "little") + header + data)
    fortran = Array(world.gpu, bytes(120), shape=(3, 4, 5), typestr="<f2", strides=(2, 6, 24))
    with tenfour.safetensors.safe_open(client, BUCKET, "model") as model:
        by_dlpack = Tensor(fortran, (3, 4, 5), (1, 3, 12))
        on_host = memoryview(np.zeros((3, 4, 5), np.int16, "F"))
        for target in fortran, by_dlpack, by_dlpack.__dlpack__(stream=None), Tensor(fortran, (3, 4, 5), (20, 1, 4)), on_host:
            raises(BufferError, model.read_into, "w", target)
        assert fortran.content() == bytes(120)
        # The stride of a dimension of length 1 is arbitrary.
        for shape, strides in ((3, 4, 5), (20, 5, 1)), ((3, 4, 5), None), ((1, 60), (1, 1)):
            array = Array(world.gpu, bytes(120))
            model.read_into("w", Tensor(array, shape, strides))
            assert array.content() == data


@check
def what_is_no_memory_of_a_gpu_is_refused(world):
    client, array = next(iter(world.clients.values())), Array(world.gpu, bytes(10_000))
    host = ctypes.create_string_buffer(10_000)

    def refused(**interface):
        array.interface = interface
        error = raises(BufferError, client.put_object, BUCKET, "no", array)
        assert str(raises(BufferError, client.get_object_into, BUCKET, "no", array)) == str(error)
        return str(error)

    assert "it is host memory" in refused(data=(ctypes.addressof(host), False))
    assert "only 10000 bytes of GPU memory are allocated" in refused(shape=(10_001,))
    assert "only 1 bytes of GPU memory are allocated" in refused(shape=(2,), data=(array.address + 9_999, False))
    freed = world.gpu.allocate(100)
    world.gpu.free(freed)
    assert "was freed" in refused(shape=(100,), data=(freed, False))
    assert "contiguous" in refused(shape=(100,), strides=(2,))
    array.interface = {"data": (array.address, True)}
    assert "read-only" in str(raises(BufferError, client.get_object_into, BUCKET, "no", array))
    array.interface = {"mask": array}
    assert "masked" in str(raises(TypeError, client.put_object, BUCKET, "no", array))
    raises(tenfour.NotFound, client.head_object, BUCKET, "no")


@check
def buffers_that_are_too_small_are_said_to_be(world):
    for client in world.clients.values():
        client.put_object(BUCKET, "large", pattern(5 << 20))
        for size in (100, 100_000, (5 << 20) - 1):
            raises(tenfour.BufferTooSmall, client.get_object_into, BUCKET, "large", Array(world.gpu, bytes(size)))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tenfour", required=True)
    parser.add_argument("--native")
    parser.add_argument("--address")
    parser.add_argument("--timeout-scale", type=float, default=1.0)
    parser.add_argument("--only", default="")
    given = parser.parse_args()
    harness.package(given.native)
    import tenfour
    import tenfour.safetensors

    tenfour.set_timeout_scale(given.timeout_scale)
    world = World(given)
    try:
        failed = harness.run(given.only, world)
    finally:
        world.stop()
    sys.stdout.flush()
    # The driver of the tests watches how its memory is let go, and objects of Python are not in any order at the end.
    os._exit(1 if failed else 0)

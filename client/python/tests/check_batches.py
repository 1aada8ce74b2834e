#!/usr/bin/env python3
"""Batches, appends and open objects against a real cluster, over every transport: the client, fsspec and safetensors.

usage: check_batches.py --tenfour PROGRAM [--native LIBRARY] [--only SUBSTRING]
"""

import argparse
import asyncio
import contextlib
import gc
import gzip
import json
import os
import pickle
import random
import signal
import subprocess
import sys
import threading
from unittest import mock

import fsspec
import harness
import numpy as np
import safetensors
import safetensors.numpy as reference
from harness import Stopped, check, eventually, is_let_go, raises

BUCKET = "batches"
MODES = {"shm": "mapped", "tcp": "request", "http": "unpinned"}
DATA = random.Random(41).randbytes(3 << 20)


class World:
    """A cluster, and a client for each transport."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.clients = {name: tenfour.Client(cluster.endpoints[name], **cluster.keys) for name in ("shm", "tcp")}
        self.clients["http"] = tenfour.Client(http=cluster.http, **cluster.keys)
        self.client = self.clients["shm"]
        self.client.create_bucket(BUCKET)
        self.options = {"endpoints": cluster.endpoints["shm"], **cluster.keys}

    @property
    def files(self):
        return TenfourFileSystem(**self.options, skip_instance_cache=True)


@check
def batches_return_objects_of_every_size(world):
    for name, client in world.clients.items():
        objects = {f"sizes/{name}/{size}": DATA[7 : 7 + size] for size in (0, 1, 4096, 900_000, 100_000, 2_500_000, 5)}
        stored = client.put_many(BUCKET, objects, metadata={"from": name}, content_type="a/b")
        assert client.get_many(BUCKET, objects) == list(objects.values())
        for key, result in zip(objects, stored):
            info = client.head_object(BUCKET, key)
            assert (info.etag, info.metadata, info.headers["content-type"], result.transport) == (result.etag, {"from": name}, "a/b", name)
        assert client.get_many(BUCKET, []) == client.put_many(BUCKET, {}) == []


@check
def long_batches_are_split(world):
    objects = {f"long/{number}": str(number).encode() for number in range(1100)}
    assert len(world.client.put_many(BUCKET, iter(objects.items()))) == 1100
    assert world.client.get_many(BUCKET, objects) == list(objects.values())
    raises(tenfour.InvalidRequest, world.client.get_many_into, BUCKET, objects, bytearray(10_000))


@check
def iterators_may_reuse_their_buffers(world):
    def refill(buffer, view):
        for number in range(5):
            buffer[:] = DATA[number : number + 24]
            yield f"reused/{number}", view(buffer)

    def resize():
        buffer = bytearray()
        for number in range(5):
            buffer += DATA[number : number + 24]
            yield f"reused/{number}", buffer
            buffer.clear()

    class Lazy(dict):
        def items(self):
            return refill(bytearray(24), memoryview)

    def ranges():
        item = ["reused/0", 0, 0]
        for start in range(3):
            item[1:] = start, start + 2
            yield item

    def assert_stored(objects):
        keys = [f"reused/{number}" for number in range(5)]
        world.client.put_many(BUCKET, dict.fromkeys(keys, b""))
        assert len(world.client.put_many(BUCKET, objects)) == 5
        assert world.client.get_many(BUCKET, keys) == [DATA[number : number + 24] for number in range(5)]

    views = [
        lambda buffer: buffer,
        lambda buffer: memoryview(buffer).toreadonly(),
        lambda buffer: np.frombuffer(buffer, np.int32).reshape((2, 3), order="F"),
        lambda buffer: np.frombuffer(buffer, "M8[s]"),
    ]
    for view in views:
        assert_stored(refill(bytearray(24), view))
    for limit in 0, 50:
        with mock.patch.object(tenfour._client, "BATCH_COPY_BYTES_MAX", limit):
            assert_stored(refill(bytearray(24), memoryview))
    assert_stored(resize())
    assert_stored(Lazy())
    assert world.client.get_many(BUCKET, ranges()) == [DATA[start : start + 2] for start in range(3)]
    raises(BufferError, world.client.put_many, BUCKET, iter([("reused/0", np.zeros(8)[::2])]))
    raises(TypeError, world.client.put_many, BUCKET, iter([("reused/0", "text")]))


@check
def the_last_object_with_a_key_wins(world):
    for client in world.clients.values():
        assert len(client.put_many(BUCKET, [("twice", DATA), ("between", b""), ("twice", b"last")])) == 3
        assert client.get_object(BUCKET, "twice") == b"last"


@check
def items_fail_separately(world):
    for name, client in world.clients.items():
        key = f"items/{name}"
        client.put_object(BUCKET, key, b"0123456789")
        items = [(key, 2, 5), "missing", (key, -3, None), (key, 10, None), (key, 8, 99)]
        results = client.get_many(BUCKET, items, return_exceptions=True)
        assert results[::2] == [b"234", b"789", b"89"] and [error.code for error in results[1::2]] == ["NoSuchKey", "InvalidRange"], results
        assert str(raises(tenfour.NotFound, client.get_many, BUCKET, items)).endswith("(key 'missing')")
        assert client.get_many(BUCKET, [(key, None, 3), [key, 1, 3]]) == [b"012", b"12"]
        results = client.put_many(BUCKET, {key: b"x", f"{key}/new": np.arange(3)}, only_if_absent=True, return_exceptions=True)
        assert [type(result) for result in results] == [tenfour.PreconditionFailed, tenfour.Stored]
        raises(tenfour.PreconditionFailed, client.put_many, BUCKET, {key: b"x"}, only_if_absent=True)
    raises(TypeError, client.get_many, BUCKET, "one key")
    raises(ValueError, client.get_many, BUCKET, [(key, 0, -1)])
    raises(TypeError, client.put_many, BUCKET, {key: "text"})
    raises(TypeError, client.get_many, BUCKET, [(key, 1)])
    assert "put_many" in str(raises(TypeError, client.put_many, BUCKET, {key: b"x"}, if_match="*"))


@check
def batches_fill_a_buffer_and_release_it(world):
    world.client.put_many(BUCKET, {"into/a": DATA[:60], "into/b": DATA[:500]})
    for name, client in world.clients.items():
        buffer = bytearray(100)
        batch = client.get_many_into(BUCKET, ["into/a", "into/b", ("into/b", 10, 40)], buffer)
        whole, oversized, part = batch.items
        assert (type(oversized), batch.missing_bytes, batch.transport) == (tenfour.BufferTooSmall, 500, name)
        assert buffer[whole.offset : whole.offset + whole.count] == DATA[:60]
        assert (buffer[part.offset : part.offset + part.count], part.start, part.object.size) == (DATA[10:40], 10, 500)
        eventually("the buffer is released", lambda: is_let_go(buffer))
        raises(BufferError, client.get_many_into, BUCKET, ["into/a"], bytes(100))


@check
def handles_read_any_range(world):
    world.client.put_object(BUCKET, "ranges", DATA, metadata={"a": "b"})
    for name, client in world.clients.items():
        for one_sided in (False, True):
            with client.open(BUCKET, "ranges", one_sided=one_sided) as handle:
                assert handle.mode == ("request" if name == "shm" and not one_sided else MODES[name])
                assert (handle.key, handle.size, handle.info.metadata) == ("ranges", len(DATA), {"a": "b"})
                assert handle.read() == DATA
                for offset, length in (0, 0), (5, 4096), (77, 1 << 20), (len(DATA) - 3, 1 << 17), (len(DATA), 1), ((1 << 64) - 1, 1 << 17):
                    expected, array = DATA[offset : offset + length], np.zeros(length, np.uint8)
                    assert handle.read(offset, length) == handle.view(offset, length) == expected
                    assert array[: handle.read_into(offset, array)].tobytes() == expected
                for array in np.zeros((8, 4), np.float16, "F"), np.zeros((), np.complex64), np.zeros(8, "M8[s]"), np.zeros(8, ">i4"):
                    assert handle.read_into(3, array) == array.nbytes and array.tobytes("A") == DATA[3 : 3 + array.nbytes]
                raises(TypeError, handle.read_into, 0, np.zeros(8, object))
                raises(BufferError, handle.read_into, 0, np.zeros(8)[::2])
                raises(ValueError, handle.read_into, -1, bytearray(1))
                raises(ValueError, handle.read, -1)
                raises(BufferError, handle.read_into, 0, b"read-only")
                raises(TypeError, pickle.dumps, handle)
                if name != "shm":
                    assert raises(tenfour.InvalidRequest, handle.load).code == "OneSidedUnavailable"
            assert raises(tenfour.InvalidRequest, handle.read, 0, 1).code == "NoSuchHandle" and handle.mode == "closed"


@check
def handles_never_return_another_version(world):
    for name, client in world.clients.items():
        client.put_object(BUCKET, "replaced", b"old")
        with client.open(BUCKET, "replaced") as handle:
            client.put_object(BUCKET, "replaced", b"new")
            if name == "http":
                assert raises(tenfour.PreconditionFailed, handle.read).code == "StaleHandle"
            else:
                assert handle.read() == b"old"


@check
def many_objects_are_opened(world):
    world.client.put_many(BUCKET, {f"many/{number}": bytes([number]) * number for number in range(5)})
    for client in world.clients.values():
        handles = client.open_prefix(BUCKET, "many/", one_sided=True)
        assert [handle.read() for handle in handles] == [bytes([number]) * number for number in range(5)]
        handle, error = client.open_many(BUCKET, ["many/3", "missing"], return_exceptions=True)
        assert (handle.size, type(error)) == (3, tenfour.NotFound)
        raises(tenfour.NotFound, client.open_many, BUCKET, ["many/3", "missing"])


@check
def mapped_reads_need_no_gateway_and_views_outlive_the_client(world):
    client = tenfour.Client(**world.options)
    client.put_object(BUCKET, "mapped", DATA)
    handle = client.open(BUCKET, "mapped", one_sided=True)
    with Stopped(world.cluster.gateway()):
        assert handle.read(9, 4096) == DATA[9:4105] and handle.read() == DATA
        first, second = np.frombuffer(handle.view(), np.uint8), np.frombuffer(handle.view(100), np.uint8)
    assert np.shares_memory(first, second) and not first.flags.writeable
    client.close()
    raises(tenfour.InvalidRequest, handle.read, 0, 1)
    handle.close()
    del handle, client
    gc.collect()
    assert first.tobytes() == DATA


@check
def a_forked_child_leaves_the_parents_handle_open(world):
    world.client.put_object(BUCKET, "forked", b"old")
    handle = world.client.open(BUCKET, "forked", one_sided=True)
    view = handle.view()
    world.client.delete_object(BUCKET, "forked")
    if (child := os.fork()) == 0:
        status = 1
        try:
            raises(tenfour.InvalidRequest, handle.read)
            handle.close()
            del handle
            status = int(view != b"old")
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    assert handle.read() == b"old"


@check
def batches_and_handles_are_awaited(world):
    async def run():
        async with await tenfour.AsyncClient.connect(**world.options) as client:
            await client.put_many(BUCKET, {"async/a": b"first", "async/b": b"second"})
            assert await client.get_many(BUCKET, ["async/b", "async/a"]) == [b"second", b"first"]
            async with await client.open(BUCKET, "async/b") as handle:
                await handle.load()
                buffer = bytearray(9)
                assert (await handle.read(1, 2), await handle.view(3), await handle.read_into(2, buffer)) == (b"ec", b"ond", 4)
                assert (handle.size, handle.key, handle.mode) == (6, handle.handle.key, handle.handle.mode)
            handles = await client.open_prefix(BUCKET, "async/") + await client.open_many(BUCKET, ["async/a"])
            assert [await handle.read() for handle in handles] == [b"first", b"second", b"first"]

    asyncio.run(run())


@check
def fsspec_reads_many_files_in_batches(world):
    files, missing = world.files, f"{BUCKET}/cat/missing"
    contents = {f"{BUCKET}/cat/{number}": DATA[: number * 10] for number in range(4)}
    files.pipe(contents)
    with mock.patch.object(tenfour.Client, "get_object", side_effect=AssertionError("a single GET")):
        assert files.cat(f"{BUCKET}/cat/*") == files.cat([*contents, missing], on_error="omit") == contents
        assert files.cat(list(contents), start=5, end=15) == {path: content[5:15] for path, content in contents.items()}
        assert type(files.cat([missing], on_error="return")[missing]) is FileNotFoundError
        raises(FileNotFoundError, files.cat, [*contents, missing])
        raises(IsADirectoryError, files.cat, [BUCKET, *contents])
        raises(IsADirectoryError, files.cat_file, BUCKET)
    ranges = [(start, end) for start in (None, 0, 7, 30, 99, -4, -99) for end in (None, 0, 7, 99, -2)]
    for path, content in contents.items():
        results = files.cat_ranges([path] * len(ranges), *map(list, zip(*ranges)), on_error="raise")
        assert results == [content[start:end] for start, end in ranges], (path, results)
    assert [type(result) for result in files.cat_ranges([path, missing, "no-bucket/a"], 0, 1)] == [bytes, FileNotFoundError, FileNotFoundError]


@check
def fsspec_stores_nothing_when_the_block_raises(world):
    files, path = world.files, f"{BUCKET}/aborted"
    files.pipe_file(path, b"old")
    openers = [
        (lambda: files.open(path, "wb"), b"partial"),
        (lambda: files.open(path, "wb", block_size=1 << 20), DATA),
        (lambda: files.open(path, "w"), "partial"),
        (lambda: files.open(path, "wb", compression="gzip"), b"partial"),
        (lambda: fsspec.open(f"tenfour://{path}", "wb", **world.options), b"partial"),
        (lambda: fsspec.open(f"tenfour://{path}", "wt", compression="gzip", **world.options), "partial"),
    ]
    for number, (open_file, content) in enumerate(openers):
        with contextlib.suppress(ZeroDivisionError), open_file() as file:
            file.write(content)
            raise ZeroDivisionError
        del file
        gc.collect()
        assert files.cat_file(path) == b"old", number
    with files.transaction, contextlib.suppress(ZeroDivisionError), files.open(path, "w") as file:
        file.write("partial")
        raise ZeroDivisionError
    files.start_transaction()
    files.open(path, "wb", block_size=1 << 20).write(DATA)
    raises(OSError, files.end_transaction)
    assert files.cat_file(path) == b"old"


@check
def fsspec_stores_files_that_report_an_exception(world):
    files = world.files
    log = files.open(f"{BUCKET}/log", "w")
    try:
        raise ZeroDivisionError
    except ZeroDivisionError:
        log.write("failed")
        log.close()
        with files.open(f"{BUCKET}/report", "w") as report:
            report.write("failed")
    assert world.client.get_many(BUCKET, ["log", "report"]) == [b"failed"] * 2


@check
def appends_check_their_offset(world):
    for name, client in world.clients.items():
        key = f"append/{name}"
        raises(tenfour.NotFound, client.append_object, BUCKET, key, 1, b"x")
        assert client.read_beyond(BUCKET, key, 0, timeout=0) == b""
        first = client.append_object(BUCKET, key, 0, b"one", metadata={"a": "b"})
        second = client.append_object(BUCKET, key, first.size, np.frombuffer(DATA, np.uint32, 50_000), if_match=first.etag)
        info = client.head_object(BUCKET, key)
        assert (second.size, second.etag, second.transport, info.metadata) == (200_003, info.etag, name, {"a": "b"})
        raises(tenfour.InvalidWriteOffset, client.append_object, BUCKET, key, 3, b"x")
        raises(tenfour.PreconditionFailed, client.append_object, BUCKET, key, info.size, b"x", if_match=first.etag)
        assert list(client.follow(BUCKET, key, 3, idle_timeout=0.02, max_bytes=150_000)) == [DATA[:150_000], DATA[150_000:200_000]]
        assert raises(tenfour.InvalidRequest, client.read_beyond, BUCKET, key, info.size + 1).code == "InvalidRange"
    raises(ValueError, client.append_object, BUCKET, key, -1, b"x")
    raises(TypeError, client.append_object, BUCKET, key, 0, "text")
    for options in {"timeout": -1}, {"timeout": float("nan")}, {"max_bytes": 0}:
        raises(ValueError, client.read_beyond, BUCKET, key, 0, **options)


@check
def appenders_copy_records_and_are_fenced(world):
    for name, client in world.clients.items():
        key = f"appender/{name}"
        record = bytearray()
        with client.appender(BUCKET, key, queue_bytes=2000, metadata={"a": "b"}) as log:
            for start in range(0, 10_000, 100):
                record[:] = DATA[start : start + 100]
                assert log.append(record) == log.end_offset == start + 100
            assert is_let_go(record) and log.wait_durable(100) >= 100
        assert log.durable_offset == 10_000 and client.head_object(BUCKET, key).metadata == {"a": "b"}
        raises(tenfour.InvalidRequest, log.append, b"closed")
        fenced = client.appender(BUCKET, key, offset=0)
        fenced.append(b"late")
        for call in fenced.flush, lambda: fenced.append(b"later"), fenced.close:
            raises(tenfour.InvalidWriteOffset, call)
        assert client.get_object(BUCKET, key) == DATA[:10_000]


@check
def ctrl_c_interrupts_waits_for_appends(world):
    def interrupt(call, *arguments):
        def call_with_timer():
            threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGINT)).start()
            call(*arguments)

        raises(KeyboardInterrupt, call_with_timer)

    for client in world.clients.values():
        interrupt(next, client.follow(BUCKET, "interrupted", idle_timeout=harness.PATIENCE_S))
    with world.client.appender(BUCKET, "interrupted", queue_bytes=1) as log, Stopped(world.cluster.gateway()):
        log.append(b"sent, ")
        log.append(b"queued")
        interrupt(log.append, b"blocked")
        interrupt(log.flush)
    for client in world.clients.values():
        assert client.read_beyond(BUCKET, "interrupted", 0) == b"sent, queued"


@check
def get_object_reads_a_log_that_is_appended_to_between_requests(world):
    client = world.client
    client.put_object(BUCKET, "busy", DATA[:100_000])
    stale_info = client.head_object(BUCKET, "busy")
    client.append_object(BUCKET, "busy", 100_000, DATA[100_000:1_500_000])
    with mock.patch.object(client, "_native", wraps=client._native) as native, mock.patch.object(client, "_head", return_value=stale_info):
        native.retain.return_value = native
        native.rest.side_effect = tenfour.PreconditionFailed("the ETag changed")
        assert client.get_object(BUCKET, "busy") == DATA[:1_500_000]
        assert client.get_object(BUCKET, "busy", start=5, stop=90_000) == DATA[5:90_000]


@check
def async_followers_do_not_block_appends_or_closing(world):
    async def follow(client):
        received = b""
        async for chunk in client.follow(BUCKET, "async-log"):
            received += chunk
            if len(received) == 100:
                return received

    async def run():
        async with asyncio.timeout(harness.PATIENCE_S), await tenfour.AsyncClient.connect(**world.options, calls=3) as client:
            followers = asyncio.gather(*(follow(client) for _ in range(4)))
            cancelled, abandoned = (asyncio.create_task(client.read_beyond(BUCKET, "never", 0)) for _ in range(2))
            assert (await client.append_object(BUCKET, "async-log", 0, b"\0")).size == 1
            async with await client.appender(BUCKET, "async-log") as log:
                offsets = await asyncio.gather(*(log.append(bytes([number])) for number in range(1, 100)), log.flush())
                assert offsets == [*range(2, 101), 100] and log.durable_offset == 100
            assert await followers == [bytes(range(100))] * 4
            cancelled.cancel()
        errors = await asyncio.gather(cancelled, abandoned, return_exceptions=True)
        assert [type(error) for error in errors] == [asyncio.CancelledError, tenfour.InvalidRequest]

    asyncio.run(run())


@check
def fsspec_appends_like_a_local_file(world):
    files = world.files
    path = f"{BUCKET}/appended"
    for _ in range(2):
        files.open(path, "ab").close()
        assert files.cat_file(path) == b""
    with contextlib.suppress(ZeroDivisionError), fsspec.open(f"tenfour://{path}", "a", **world.options) as text:
        print("one", file=text, flush=True)
        assert files.cat_file(path) == b"one\n"
        print("two", file=text)
        raise ZeroDivisionError
    fenced = files.open(path, "ab")
    with files.open(path, "ab", block_size=1000) as file:
        file.write(DATA[:1000])
        assert file.tell() == files.size(path) == 1008
    fenced.write(b"late")
    raises(OSError, fenced.flush)
    assert fenced.closed and files.cat_file(path) == b"one\ntwo\n" + DATA[:1000]
    for member in "one", "two":
        with fsspec.open(f"tenfour://{path}.gz", "at", compression="gzip", **world.options) as text:
            text.write(member)
    assert gzip.decompress(files.cat_file(f"{path}.gz")) == b"onetwo"
    raises(FileNotFoundError, files.open, "no-bucket/log", "ab")
    with files.transaction:
        raises(NotImplementedError, files.open, path, "ab")


@check
def appends_keep_the_encryption(world):
    for number, encryption in enumerate(["AES256", tenfour.KmsKey("default", {"a": "b"})]):
        key = f"encrypted-log/{number}"
        world.client.append_object(BUCKET, key, 0, b"1", encryption=encryption)
        with world.client.appender(BUCKET, key, encryption=encryption, queue_bytes=1) as log:
            log.append(b"2")
            log.append(b"3")
        with world.files.open(f"{BUCKET}/{key}", "ab") as file:
            file.write(b"4")
        assert world.client.read_beyond(BUCKET, key, 1) == b"234" and world.client.head_object(BUCKET, key).encryption


@check
def log_example_appends_and_follows(world):
    keys = world.cluster.keys
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "AWS_ACCESS_KEY_ID": keys["access_key"], "AWS_SECRET_ACCESS_KEY": keys["secret_key"]}
    for address in world.cluster.endpoints["tcp"], world.cluster.http:
        command = [sys.executable, harness.SOURCES.parents[1] / "examples" / "log.py", address]
        assert "followed 1000 readings with a mean of 22.0" in subprocess.check_output(command, env=environment, text=True, timeout=harness.PATIENCE_S)


@check
def safetensors_match_the_reference(world):
    numbers = np.random.default_rng(41).random((300, 200)) * 100
    dtypes = "bool uint8 int8 uint16 int16 uint32 int32 uint64 int64 float16 float32 float64 complex64".split()
    tensors = {dtype: numbers.astype(dtype) for dtype in dtypes} | {"scalar": np.array(1.5), "empty": np.empty((0, 3), np.float32)}
    content = reference.save(tensors, metadata={"step": "1"})
    world.client.put_object(BUCKET, "model", content)
    expected = reference.load(content)
    for client in world.clients.values():
        loaded = tenfour.safetensors.load_file(client, BUCKET, "model", one_sided=True)
        assert loaded.keys() == expected.keys()
        for name, tensor in expected.items():
            np.testing.assert_array_equal(loaded[name], tensor, strict=True)
    with tenfour.safetensors.safe_open(world.client, BUCKET, "model") as model:
        world.client.delete_object(BUCKET, "model")
        assert (model.keys(), model.metadata()) == (sorted(tensors), {"step": "1"})
        for rows in slice(10, 20), slice(-5, None), slice(20, 10), slice(400, 500):
            np.testing.assert_array_equal(model.get_tensor("int16", rows=rows), tensors["int16"][rows], strict=True)
        array = np.zeros_like(numbers)
        model.read_into("float64", array)
        assert np.array_equal(array, numbers)
        raises(ValueError, model.read_into, "float32", array)
        raises(BufferError, model.read_into, "float64", np.asfortranarray(array))
        raises(TypeError, model.read_into, "float64", array.astype(np.int64))
        raises(TypeError, model.read_into, "float64", array.astype(">f8"))
        raises(ValueError, model.read_into, "float64", array.reshape(200, 300))
        raw = np.zeros(array.nbytes, np.uint8)
        model.read_into("float64", raw)
        assert raw.tobytes() == numbers.tobytes()
        raises(TypeError, lambda: model.get_tensor("int16", rows=1))
        raises(KeyError, model.get_tensor, "missing")


@check
def invalid_safetensors_are_rejected_as_by_the_reference(world):
    def encode(header, data_bytes=4):
        text = header if isinstance(header, bytes) else json.dumps(header).encode()
        return len(text).to_bytes(8, "little") + text + bytes(data_bytes)

    valid = {"dtype": "U8", "shape": [4], "data_offsets": [0, 4]}
    changes = [{"dtype": "U9"}, {"dtype": []}, {"shape": [5]}, {"shape": [-2, -2]}, {"shape": [4.0]}, {"shape": [True, 4]}, {"shape": [1 << 62] * 9}]
    changes += [{"data_offsets": offsets} for offsets in ([4, 0], [0], [1, 5], [-4, 0], None)]
    contents = [encode({"a": valid | change}) for change in changes] + [encode({"a": valid}, size) for size in (3, 5)]
    contents += [encode(header) for header in ([], {"a": 1}, {"a": valid, "b": valid}, {"a": valid, "__metadata__": {"a": 1}}, b"\xff", b"[" * 100_000)]
    contents += [b"", b"short", b"\xff" * 20, encode({"a": valid})[:12]]
    world.client.put_many(BUCKET, {f"invalid/{number}": content for number, content in enumerate(contents)} | {"valid": encode({"a": valid})})
    assert tenfour.safetensors.load_file(world.client, BUCKET, "valid")["a"].shape == (4,)
    for number, content in enumerate(contents):
        raises(safetensors.SafetensorError, reference.load, content)
        raises(ValueError, tenfour.safetensors.safe_open, world.client, BUCKET, f"invalid/{number}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tenfour", required=True)
    parser.add_argument("--native")
    parser.add_argument("--only", default="")
    arguments = parser.parse_args()
    harness.package(arguments.native)
    import check_files  # noqa: F401 - registers its checks
    import check_fsspec  # noqa: F401 - registers its checks
    import check_kv_cache  # noqa: F401 - registers its checks
    import check_profiles  # noqa: F401 - registers its checks
    import tenfour
    import tenfour.safetensors
    from tenfour.fs import TenfourFileSystem

    fsspec.register_implementation("tenfour", TenfourFileSystem, clobber=True)
    cluster = harness.Cluster(arguments.tenfour, gateways=2)
    try:
        failed = harness.run(arguments.only, World(cluster))
    finally:
        cluster.stop()
    sys.exit(1 if failed else 0)

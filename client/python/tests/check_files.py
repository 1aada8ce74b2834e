"""File objects and sharded models. check_batches.py imports these checks, and runs them on its cluster."""

import contextlib
import gc
import io
import json
import os
import pickle
import random
import threading
import tracemalloc
import zipfile
from unittest import mock

import numpy as np
import safetensors.numpy as reference
import tenfour
import tenfour.safetensors
from harness import check, raises

BUCKET = "batches"
PART = 5 << 20
DATA = random.Random(1).randbytes(2 * PART + 77)


@check
def files_stream_over_every_transport(world):
    for client in world.clients.values():
        for size in 0, 10, len(DATA):
            client.delete_object(BUCKET, "streamed")
            with tenfour.ObjectWriter(client, BUCKET, "streamed", part_bytes=PART, threads=1, metadata={"a": "b"}) as file:
                file.writelines(DATA[start : min(start + 3_000_001, size)] for start in range(0, size, 3_000_001))
                assert file.tell() == size
                raises(tenfour.NotFound, client.head_object, BUCKET, "streamed")
            raises(ValueError, file.write, b"late")
            with tenfour.ObjectReader(client, BUCKET, "streamed") as reader:
                assert reader.read(size + 1) == DATA[:size]
                assert (reader.handle.info.etag, reader.handle.info.metadata) == (file.stored.etag, {"a": "b"})
            assert reader.handle.mode == "closed"
    with tenfour.ObjectWriter(client, BUCKET, "zip") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("member", "text")
    with tenfour.ObjectReader(client, BUCKET, "zip") as file:
        assert zipfile.ZipFile(file).read("member") == b"text"


@check
def failed_files_publish_nothing_and_leave_no_parts(world):
    def start(size, **options):
        file = tenfour.ObjectWriter(world.client, BUCKET, "kept", part_bytes=PART, **options)
        file.write(DATA[:size])
        return file

    world.client.put_object(BUCKET, "kept", b"old")
    for size in 1, PART + 1:
        for wrap in lambda file: file, io.TextIOWrapper:
            with contextlib.suppress(KeyboardInterrupt), wrap(start(size)):
                raise KeyboardInterrupt
        start(size)
        gc.collect()
        raises(tenfour.PreconditionFailed, start(size, only_if_absent=True).close)
        file = start(size)
        raises(TypeError, file.write, "text")
        raises(TypeError, file.close)
    assert world.client.get_object(BUCKET, "kept") == b"old"
    assert not world.cluster.boto3(BUCKET).list_multipart_uploads(Bucket=BUCKET, Prefix="kept").get("Uploads")

    with mock.patch.object(world.client, "create_upload") as create:
        create.return_value.put_part.side_effect = [tenfour.Unreachable("the gateway is down"), None]
        raises(tenfour.Unreachable, start(PART + 1).close)
    assert create.return_value.abort.called and not create.return_value.complete.called


@check
def files_upload_in_parallel_with_bounded_memory(world):
    sizes = {}
    barrier = threading.Barrier(2, timeout=60)

    def put_part(number, data):
        barrier.wait()
        sizes[number] = len(data)

    data = bytes(14 * PART)
    with mock.patch.object(world.client, "create_upload", return_value=mock.Mock(put_part=put_part)):
        tracemalloc.start()
        with tenfour.ObjectWriter(world.client, BUCKET, "bounded", part_bytes=PART, threads=2) as file:
            file.write(data)
        peak_bytes = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert len(sizes) == 14 and peak_bytes < 4 * PART, peak_bytes
        sizes.clear()
        with mock.patch("tenfour._writer.PARTS_PER_DOUBLING", 2), tenfour.ObjectWriter(world.client, BUCKET, "growing", part_bytes=PART) as file:
            file.write(data)
        assert [size // PART for _, size in sorted(sizes.items())] == [1, 1, 2, 2, 4, 4]


@check
def files_read_like_local_ones_after_an_overwrite(world):
    files = world.files
    path = f"{BUCKET}/seekable"
    with files.transaction:
        with files.open(path, "wb", block_size=PART) as file:
            file.write(DATA)
        assert not files.exists(path)
    opened = [tenfour.ObjectReader(world.client, BUCKET, "seekable"), files.open(path), pickle.loads(pickle.dumps(files.open(path, block_size=9999)))]
    with mock.patch.object(files.client, "open", side_effect=tenfour.Busy("limit", "TooManyHandles")):
        assert files.open(path).read(9) == DATA[:9]
    if (child := os.fork()) == 0:
        try:
            raises(OSError, opened[0].read, 9)
            os._exit(opened[1].read(9) != DATA[:9])
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    files.pipe_file(path, b"new")
    generator = random.Random(2)
    for file in opened:
        local = io.BytesIO(DATA)
        for _ in range(100):
            length = generator.choice([0, 1, 5000, 70_000, 300_000])
            seek = generator.choice([("seek", generator.randrange(len(DATA))), ("seek", length, 1), ("seek", -length, 2)])
            method, *arguments = generator.choice([("read", length)] * 5 + [("readline",), ("tell",), seek])
            assert getattr(file, method)(*arguments) == getattr(local, method)(*arguments), (file, method, arguments)
        file.close()
        raises(ValueError, file.read, 1)


@check
def files_read_ahead_only_when_sequential(world):
    world.client.put_object(BUCKET, "ahead", DATA)
    with tenfour.ObjectReader(world.client, BUCKET, "ahead") as file, mock.patch.object(file.handle, "read", wraps=file.handle.read) as blocks:
        for offset in 9_000_000, 100, 5_000_000:
            file.seek(offset)
            file.read(500_000)
        assert not blocks.called
        file.seek(0)
        assert b"".join(iter(lambda: file.read(4096), b"")) == DATA
        assert 0 < blocks.call_count < 40


@check
def sharded_model_files_are_sliced_like_arrays(world):
    generator = random.Random(3)
    shapes = [(), (0, 4), (9,), (31, 20), (5, 6, 7), (3, 400)]
    tensors = {str(shape): np.arange(np.prod(shape), dtype="float32").reshape(shape) for shape in shapes}
    paths = {name: f"{number % 2}.safetensors" for number, name in enumerate(tensors)}
    objects = {f"sharded/{path}": reference.save({name: tensors[name] for name in paths if paths[name] == path}) for path in paths.values()}
    objects["sharded/model.safetensors.index.json"] = json.dumps({"weight_map": paths}).encode()
    world.client.put_many(BUCKET, objects | {"single/model.safetensors": reference.save(tensors)})
    for client, key in zip(world.clients.values(), ["sharded", "single/", "sharded/model.safetensors.index.json"]):
        np.testing.assert_equal(tenfour.safetensors.load_model(client, BUCKET, key), tensors)
    with (
        tenfour.safetensors.open_model(world.client, BUCKET, "sharded") as model,
        mock.patch.multiple("tenfour._slices", READ_BYTES_MAX=1000, ROW_BYTES_MIN=100, BLOCK_BYTES=500),
    ):
        bounds = [slice(None), slice(None), slice(1, 3), slice(-2, None), slice(2, 999), slice(3, 1)]
        for _ in range(20):
            slices = {name: (..., *generator.choices(bounds, k=generator.randint(0, tensor.ndim))) for name, tensor in tensors.items()}
            for name, tensor in model.get_tensors(slices=slices).items():
                np.testing.assert_array_equal(tensor, tensors[name][slices[name]], strict=True)
        name = "(31, 20)"
        for dimension in 0, -1:
            shards = [model.get_tensors([name], slices={name: model.info(name).shard(dimension, rank, 3)})[name] for rank in range(3)]
            assert np.array_equal(np.concatenate(shards, dimension), tensors[name])
        raises(KeyError, model.get_tensors, slices={"misspelled": slice(1)})
        for index in np.s_[::2], np.s_[:, :, :]:
            raises(ValueError, model.get_tensors, slices={name: index})
    raises(tenfour.NotFound, tenfour.safetensors.open_model, world.client, BUCKET, "no-model")
    for kind, path in (ValueError, 1), (ValueError, "../0.safetensors"), (ValueError, "0.safetensors"), (tenfour.NotFound, "2.safetensors"):
        world.client.put_object(BUCKET, "sharded/invalid.json", json.dumps({"weight_map": {"other": path}}).encode())
        raises(kind, tenfour.safetensors.open_model, world.client, BUCKET, "sharded/invalid.json")

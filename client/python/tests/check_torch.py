"""Checks `tenfour.torch` against a gateway: `check_sdks.py` runs it, with the keys and AWS_ENDPOINT_URL in the environment. CI runs `quick_*`.

    python3 client/python/tests/check_torch.py tcp:127.0.0.1:9100
"""

import contextlib
import functools
import io
import itertools
import json
import logging
import os
import random
import re
import sys
import tempfile
import warnings
import zipfile
from pathlib import Path
from unittest import mock

import fsspec
import harness
import tenfour
import tenfour.fs
import tenfour.safetensors
import tenfour.torch
import torch
import torch.distributed.checkpoint as checkpoint
from harness import check
from simulated_cuda import simulated_cuda
from torch import distributed, multiprocessing
from torch.distributed.checkpoint._extension import ZStandard
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.tensor import Shard, distribute_tensor, init_device_mesh
from torch.utils.data import DataLoader, Dataset, Subset

BUCKET = "check-torch"
DTYPES = [torch.float32, torch.float64, torch.bfloat16, torch.float8_e4m3fn, torch.complex64, torch.int64, torch.uint16, torch.uint8, torch.bool]
# `released_state()`, as the CheckpointWriter of release d580d240 stored it under the key "released/original". be64bb09 has the same format.
RELEASED_CHECKPOINT = Path(__file__).with_name("released_checkpoint.zip")
# PyTorch logs a traceback whenever it falls back to the metadata of a rank.
logging.disable(logging.WARNING)


def connected(address):
    return tenfour.Client(http=address) if address.startswith("http") else tenfour.Client(address)


def named(key, data):
    """Keys and sizes; it can be pickled."""
    return key, len(data), int(data[0])


def first(batch):
    return batch


@check
def workers_read_every_object_once(client, address):
    sizes = {f"images/{number:03}": 1 + number * 997 for number in range(90)}
    for number, (key, size) in enumerate(sizes.items()):
        client.put_object(BUCKET, key, bytes([number]) * size)
    expected = sorted((key, size, number) for number, (key, size) in enumerate(sizes.items()))
    mapped = tenfour.torch.MapDataset(client, BUCKET, "images/", transform=named)
    some = tenfour.torch.MapDataset(client, BUCKET, keys=["images/089", "images/001"], transform=named)
    streamed = tenfour.torch.IterableDataset(client, BUCKET, "images/", transform=named, threads=4)
    assert len(mapped) == 90 and mapped.keys[0] == "images/000" and mapped[3] == expected[3]
    assert some[0] == expected[89] and some.__getitems__([1, 0]) == [expected[1], expected[89]]
    assert list(streamed) == expected
    for started in (None, "fork", "spawn"):
        workers = 0 if started is None else 2
        for dataset in (mapped, streamed):
            loader = DataLoader(dataset, batch_size=8, num_workers=workers, multiprocessing_context=started, collate_fn=first)
            assert sorted(item for batch in loader for item in batch) == expected, (started, type(dataset))


@check
def an_object_that_was_replaced_is_read_as_it_is(client, address):
    client.put_object(BUCKET, "replaced/a", b"short")
    dataset = tenfour.torch.MapDataset(client, BUCKET, "replaced/")
    for content in (b"something longer", b"", b"end"):
        client.put_object(BUCKET, "replaced/a", content)
        assert bytes(dataset[0].tolist()) == content


@check
def small_objects_are_read_in_one_batch(client, address):
    contents = {"mixed/a": b"", "mixed/b": b"odd", "mixed/c": bytes(8), "mixed/d": os.urandom(2 << 20)}
    client.put_many(BUCKET, contents)
    dataset = tenfour.torch.MapDataset(client, BUCKET, "mixed/")
    with (
        mock.patch.object(tenfour._native, "get_many", wraps=tenfour._native.get_many) as batches,
        mock.patch.object(client, "get_object_into", wraps=client.get_object_into) as gets,
    ):
        items = dataset.__getitems__(range(4))
    assert (batches.call_count, gets.call_count) == (1, 1)
    assert [item.numpy().tobytes() for item in items] == list(contents.values())
    unlisted = tenfour.torch.MapDataset(client, BUCKET, keys=list(contents))
    assert [item.numpy().tobytes() for item in unlisted.__getitems__(range(4))] == list(contents.values())
    assert items[2].view(torch.int64).tolist() == [0]
    client.delete_object(BUCKET, "mixed/b")
    harness.raises(tenfour.NotFound, dataset.__getitems__, [0, 1])


class PlainDataset(Dataset):
    """The reference for MapDataset."""

    def __init__(self, contents, transform):
        self.items = list(contents.items())
        self.transform = transform

    def __len__(self):
        return len(self.items)

    def __getitem__(self, index):
        key, content = self.items[index]
        tensor = torch.tensor(list(content), dtype=torch.uint8)
        return tensor if self.transform is None else self.transform(key, tensor)


class Labelled:
    def __getitem__(self, index):
        return super().__getitem__(index), index


class Doubled:
    def __len__(self):
        return 2 * super().__len__()

    def __getitem__(self, index):
        return super().__getitem__(index // 2)


def augmented(key, data):
    return key, data + torch.rand(1), torch.is_grad_enabled()


@check
def data_sets_match_a_plain_one(client, address):
    generator = random.Random(1)
    contents = {f"plain/{number:02}": generator.randbytes(generator.choice([0, 1, 7, 300])) for number in range(20)}
    client.put_many(BUCKET, contents)

    def epoch(dataset, **options):
        torch.manual_seed(1)
        with torch.no_grad():
            return repr(list(DataLoader(dataset, collate_fn=first, **options)))

    # A low limit, so that some objects are read on threads.
    with mock.patch.object(tenfour.torch, "BATCHED_BYTES_MAX", 100):
        for transform in None, augmented:
            for mixins in (), (Labelled,), (Doubled,), (Labelled, Doubled):
                ours = type("Ours", (*mixins, tenfour.torch.MapDataset), {})(client, BUCKET, "plain/", transform=transform)
                plain = type("Plain", (*mixins, PlainDataset), {})(contents, transform)
                options = {"batch_size": generator.choice([None, 3, 8]), "shuffle": generator.random() < 0.5}
                assert epoch(ours, **options) == epoch(plain, **options), (transform, mixins, options)
                assert epoch(Subset(ours, [5, -1, 5]), batch_size=3) == epoch(Subset(plain, [5, -1, 5]), batch_size=3), (transform, mixins)
            streamed = tenfour.torch.IterableDataset(client, BUCKET, "plain/", transform=transform, threads=3)
            assert epoch(streamed, batch_size=4) == epoch(PlainDataset(contents, transform), batch_size=4), transform

    class Batched(tenfour.torch.MapDataset):
        def __getitem__(self, index):
            return [super().__getitem__(index)]

        def __getitems__(self, indices):
            return [[item] for item in super().__getitems__(indices)]

    batched = Batched(client, BUCKET, "plain/")
    assert repr(batched.__getitems__([3])) == repr([batched[3]])


@check
def cpu_tensors_are_buffers(client, address):
    for dtype in DTYPES:
        for shape in (), (0, 3), (5, 3):
            tensor = random_tensor(shape, dtype)
            client.put_object(BUCKET, "buffer", tensor)
            assert client.get_object(BUCKET, "buffer") == bytes(tensor.untyped_storage())
            target = torch.zeros_like(tensor)
            client.get_object_into(BUCKET, "buffer", target)
            assert_same({"": target}, {"": tensor})
    parameter = torch.nn.Parameter(torch.zeros(4))
    client.put_many(BUCKET, ((f"buffer/{number}", parameter.detach().fill_(number)) for number in range(3)))
    with client.open(BUCKET, "buffer/1") as handle:
        assert handle.read_into(0, parameter) == 16 and parameter.tolist() == [1] * 4
    for view in torch.zeros(3, 4).t(), torch.zeros(3, dtype=torch.complex64).conj():
        harness.raises(BufferError, client.put_object, BUCKET, "buffer", view)
    harness.raises(TypeError, client.put_object, BUCKET, "buffer", torch.eye(3).to_sparse())


@check
def safetensors_are_loaded_as_tensors(client, address):
    try:
        from safetensors.torch import save as serialize
    except ModuleNotFoundError:
        print("SKIPPED: safetensors is missing")
        return

    tensors = {"half": torch.randn(400, 300).bfloat16(), "scalar": torch.tensor(2.5), "none": torch.empty(0, 3), "flags": torch.rand(9) > 0.5}
    client.put_object(BUCKET, "model.safetensors", serialize(tensors))
    loaded = tenfour.safetensors.load_file(client, BUCKET, "model.safetensors", "pt")
    assert all(loaded[name].dtype == tensor.dtype and torch.equal(loaded[name], tensor) for name, tensor in tensors.items())


def state_of(seed):
    torch.manual_seed(seed)
    return {
        "large": torch.randn(600, 300),
        "half": torch.randn(400, 400).to(torch.bfloat16),
        "strided": torch.randn(300, 500).t(),
        "scalar": torch.tensor(float(seed)),
        "none": torch.empty(0, 3),
        "small": {str(number): torch.full((number + 1,), seed) for number in range(50)},
        "step": seed,
    }


def flat(state):
    return [value for entry in state.values() for value in (entry.values() if isinstance(entry, dict) else [entry])]


@check
def checkpoints_fill_the_tensors_that_are_there(client, address):
    keys = []
    for seed in (1, 2):
        saved, loaded = state_of(seed), state_of(3)
        places = [tensor.data_ptr() for tensor in flat(loaded)[:-1]]
        checkpoint.save(saved, checkpoint_id="steps/last", storage_writer=tenfour.torch.CheckpointWriter(client, BUCKET))
        checkpoint.load(loaded, checkpoint_id="steps/last", storage_reader=tenfour.torch.CheckpointReader(client, BUCKET))
        assert loaded["step"] == seed
        assert places == [tensor.data_ptr() for tensor in flat(loaded)[:-1]]
        assert all(torch.equal(one, other) for one, other in zip(flat(saved)[:-1], flat(loaded)[:-1]))
        keys.append({entry.key for entry in client.list_objects(BUCKET, "steps/")})
    # The first was replaced as a whole, and removed.
    assert keys[0] & keys[1] == {"steps/last/.metadata"} and len(keys[0]) == len(keys[1])
    harness.raises(ValueError, tenfour.torch.CheckpointWriter(client, BUCKET).finish, None, [])


def random_tensor(shape, dtype):
    return (torch.randn(shape, dtype=dtype) if dtype.is_complex else torch.randint(0, 2 if dtype == torch.bool else 100, shape)).to(dtype)


def random_view(generator, shape, dtype):
    """Returns a tensor of this shape with one of the memory layouts that a state may contain."""
    layouts = [
        lambda: random_tensor(shape, dtype),
        lambda: random_tensor(shape, dtype).conj(),
        lambda: random_tensor(shape[::-1], dtype).permute(*reversed(range(len(shape)))) if shape else random_tensor(shape, dtype),
        lambda: random_tensor((2, *shape), dtype)[1],
        lambda: random_tensor((*shape, 2), dtype)[..., 1],
    ]
    return generator.choice(layouts)()


def random_state(seed, layout_seed):
    """The seed selects names, shapes and dtypes. The layout seed selects values and memory layouts."""
    generator = random.Random(seed)
    layouts = random.Random(layout_seed)
    torch.manual_seed(layout_seed)
    state = {"step": layout_seed, "options": {"name": f"run {layout_seed}", "long": "x" * 20_000 * layout_seed}}
    for dtype in DTYPES:
        for shape in generator.choice([(), (1,), (0, 3), (7, 5)]), generator.choice([(9000,), (130, 70), (1, 90, 101)]):
            state[f"{dtype} {shape}"] = random_view(layouts, shape, dtype)
    return state


def assert_same(actual, expected):
    assert actual.keys() == expected.keys()
    for name, value in expected.items():
        if isinstance(value, torch.Tensor):
            assert (actual[name].dtype, actual[name].shape) == (value.dtype, value.shape) and actual[name].tolist() == value.tolist(), name
        else:
            assert actual[name] == value, name


def objects_under(client, key):
    names = [entry.key for entry in client.list_objects(BUCKET, f"{key}/")]
    return {name.removeprefix(f"{key}/"): content for name, content in zip(names, client.get_many(BUCKET, names))}


def upload(client, key, objects):
    client.put_many(BUCKET, {f"{key}/{name}": content for name, content in objects.items()})


def save(client, key, state, **options):
    checkpoint.save(state, storage_writer=tenfour.torch.CheckpointWriter(client, BUCKET, key), **options)


def load(client, key, state, **options):
    checkpoint.load(state, storage_reader=tenfour.torch.CheckpointReader(client, BUCKET, key), **options)
    return state


@contextlib.contextmanager
def small_limits():
    """Makes small tensors take the paths of large ones."""
    with mock.patch.multiple(tenfour._checkpoint, LARGE_BYTES_MIN=8 << 10, SHARED_BYTES_MAX=5000), mock.patch("tenfour._transfers.STAGING_BYTES_MAX", 100_000):
        yield


class StagingSavePlanner(checkpoint.DefaultSavePlanner):
    """Passes all tensors through one buffer."""

    buffer = torch.empty(1 << 17, dtype=torch.uint8)

    def transform_object(self, item, value):
        if not isinstance(value, torch.Tensor):
            return super().transform_object(item, value)
        return self.buffer[: value.nbytes].view(value.dtype).view(value.shape).copy_(value)


class StagingLoadPlanner(checkpoint.DefaultLoadPlanner):
    """Passes all tensors through one buffer."""

    buffer = torch.empty(1 << 17, dtype=torch.uint8)

    def resolve_tensor(self, item):
        target = super().resolve_tensor(item)
        return self.buffer[: target.nbytes].view(target.dtype).view(target.shape)

    def commit_tensor(self, item, tensor):
        super().resolve_tensor(item).copy_(tensor)


@check
def checkpoints_match_those_of_pytorch(client, address):
    writer_options = [{}, {"single_file_per_rank": False}, {"thread_count": 3}, {"_extensions": [ZStandard()]} if ZStandard.is_available() else {}]
    for seed, options in enumerate(writer_options):
        saved = random_state(seed, 1)
        is_staged = seed == 2
        with tempfile.TemporaryDirectory() as name, small_limits():
            theirs, ours = Path(name, "theirs"), Path(name, "ours")
            save_options = {"use_collectives": seed != 1}
            checkpoint.save(saved, storage_writer=checkpoint.FileSystemWriter(theirs, sync_files=False, **options), **save_options)
            upload(client, f"theirs/{seed}", {file.name: file.read_bytes() for file in theirs.iterdir()})
            save(client, f"ours/{seed}", saved, planner=StagingSavePlanner() if is_staged else None, **save_options)
            ours.mkdir()
            for path, content in objects_under(client, f"ours/{seed}").items():
                assert b"tenfour" not in content, "loading must not need this package"
                (ours / path).write_bytes(content)

            for directory in theirs, ours:
                loaded = random_state(seed, 2)
                checkpoint.load(loaded, storage_reader=checkpoint.FileSystemReader(directory))
                assert_same(loaded, saved)
                with torch.inference_mode(seed == 3):
                    assert_same(load(client, f"{directory.name}/{seed}", random_state(seed, 3), planner=StagingLoadPlanner() if is_staged else None), saved)
            if seed == 0:
                dcp_to_torch_save(ours, Path(name, "model.pt"))
                assert_same(torch.load(Path(name, "model.pt")), saved)


@check
def checkpoints_are_read_in_place_where_possible(client, address):
    saved = {str(dtype): random_tensor((130, 70), dtype) for dtype in DTYPES}
    with small_limits():
        save(client, "in-place", saved)
        with mock.patch.object(client, "get_object_into", wraps=client.get_object_into) as gets:
            loaded = load(client, "in-place", {name: torch.zeros_like(tensor) for name, tensor in saved.items()})
        assert_same(loaded, saved)
        assert {call.args[2].data_ptr() for call in gets.call_args_list} == {tensor.data_ptr() for tensor in loaded.values()}

        tied = torch.zeros(130, 70)
        load(client, "in-place", {"torch.float32": tied, "torch.float64": tied})
        assert any(torch.equal(tied, saved[name].float()) for name in ("torch.float32", "torch.float64"))


@check
def truncated_checkpoints_fail_to_load(client, address):
    for length in 10, 100_000:
        save(client, "truncated", {"w": torch.ones(length)})
        upload(client, "truncated", {path: content[:-1000] for path, content in objects_under(client, "truncated").items() if path.endswith(".distcp")})
        harness.raises(checkpoint.CheckpointException, load, client, "truncated", {"w": torch.zeros(length)})


def released_state():
    return {
        "large": (torch.arange(300 * 256) % 251).float().reshape(300, 256),
        "half": torch.arange(12).bfloat16().reshape(3, 4),
        "scalar": torch.tensor(2.5),
        "none": torch.empty(0, 3),
        "step": 7,
    }


def blank(state):
    return {name: torch.zeros_like(value) if isinstance(value, torch.Tensor) else 0 for name, value in state.items()}


def upload_released(client, key):
    with zipfile.ZipFile(RELEASED_CHECKPOINT) as archive:
        upload(client, key, {name: archive.read(name) for name in archive.namelist()})


@check
def released_and_current_checkpoints_can_be_copied(client, address):
    state = released_state()
    upload_released(client, "released/original")
    save(client, "current/original", state)
    for release in "released", "current":
        original = objects_under(client, f"{release}/original")
        assert_same(load(client, f"{release}/original", blank(state)), state)
        for copy in "replaced", "kept":
            upload(client, f"{release}/{copy}", original)
        save(client, f"{release}/replaced", {"step": 8})
        assert objects_under(client, f"{release}/original") == original
        assert objects_under(client, f"{release}/replaced").keys() & original.keys() == {".metadata"}
        for path in original:
            client.delete_object(BUCKET, f"{release}/original/{path}")
        assert_same(load(client, f"{release}/kept", blank(state)), state)


@check
def the_latest_save_wins(client, address):
    upload(client, "latest", {".metadata": b"damaged", "notes.txt": b"kept"})
    for step, use_collectives in enumerate([True, False, False, True]):
        save(client, "latest", {"step": step}, use_collectives=use_collectives)
        assert load(client, "latest", {"step": -1}) == {"step": step}
        assert len(objects_under(client, "latest")) == 3
    checkpoint.async_save({"step": 4}, storage_writer=tenfour.torch.CheckpointWriter(client, BUCKET, "latest")).result()

    def put_data_only(bucket, key, data, **_):
        if key.endswith(".metadata"):
            raise tenfour.Unreachable("the gateway is down")
        return tenfour.Client.put_object(client, bucket, key, data)

    with mock.patch.object(client, "put_object", put_data_only):
        harness.raises(checkpoint.CheckpointException, save, client, "latest", {"step": 5})
    assert load(client, "latest", {"step": -1}) == {"step": 4}


class Forgetful:
    """A client that makes every change, and at first does not know whether it has."""

    def __init__(self, client):
        self.client = client
        self.made = set()

    def in_this_process(self):
        return self

    def release_registrations(self):
        pass

    def get_object(self, *arguments):
        return self.client.get_object(*arguments)

    def put_object(self, bucket, key, data, **_):
        self.change("put", self.client.put_object, bucket, key, data)

    def delete_object(self, bucket, key):
        self.change("delete", self.client.delete_object, bucket, key)

    def change(self, what, call, bucket, key, *data):
        call(bucket, key, *data)
        if (what, key) not in self.made:
            self.made.add((what, key))
            raise tenfour.OutcomeUnknown("the connection broke", is_retryable=True)


@check
def a_save_goes_on_where_outcomes_are_unknown(client, address):
    forgetful = Forgetful(client)
    for seed in (1, 2):
        saved, loaded = state_of(seed), state_of(3)
        checkpoint.save(saved, storage_writer=tenfour.torch.CheckpointWriter(forgetful, BUCKET, "forgetful"))
        checkpoint.load(loaded, storage_reader=tenfour.torch.CheckpointReader(client, BUCKET, "forgetful"))
        assert all(torch.equal(one, other) for one, other in zip(flat(saved)[:-1], flat(loaded)[:-1]))
    assert any(what == "delete" for what, _ in forgetful.made)


def only_archive(client, key):
    (content,) = (content for path, content in objects_under(client, key).items() if path.endswith(".distcp"))
    return torch.load(io.BytesIO(content))


@check
def quick_large_checkpoints_are_sent_in_place(client, address):
    # A view into a larger storage, whose last in-place part would be too small on its own.
    tensor = torch.rand(18, 1 << 18)[1:]
    with (
        mock.patch.multiple("tenfour._tensor_upload", HOST_IN_PLACE_BYTES_MIN=10 << 20, PART_BYTES=5 << 20),
        mock.patch("tenfour._numpy.as_memory", wraps=tenfour._numpy.as_memory) as parts,
    ):
        save(client, "large", {"w": tensor})
    tensor_parts = [call.args[0] for call in parts.call_args_list if torch.is_tensor(call.args[0])]
    assert [part.data_ptr() for part in tensor_parts[1:]] == [tensor[5].data_ptr(), tensor[10].data_ptr()]
    assert tensor.untyped_storage().resizable()
    assert torch.equal(only_archive(client, "large"), tensor)
    assert torch.equal(load(client, "large", blank({"w": tensor}))["w"], tensor)


@check
def quick_tensors_are_left_as_by_pytorch(client, address):
    def load_and_describe(reader):
        state = {name: torch.nn.Parameter(torch.zeros_like(tensor)) for name, tensor in saved.items()}
        losses = [(parameter * parameter).sum() for parameter in state.values()]
        checkpoint.load(state, storage_reader=reader)
        assert_same(state, saved)
        for loss in losses:
            harness.raises(RuntimeError, loss.backward)
        return [(tensor.untyped_storage().resizable(), tensor._version, tensor.requires_grad, tensor.stride()) for tensor in state.values()]

    saved = {"large": torch.rand(300, 300), "half": torch.rand(400, 400).bfloat16(), "strided": torch.rand(300, 400).t(), "small": torch.rand(3)}
    save(client, "left", saved)
    assert all(tensor.untyped_storage().resizable() for tensor in saved.values())
    with tempfile.TemporaryDirectory() as directory:
        checkpoint.save(saved, storage_writer=checkpoint.FileSystemWriter(directory, sync_files=False))
        assert load_and_describe(tenfour.torch.CheckpointReader(client, BUCKET, "left")) == load_and_describe(checkpoint.FileSystemReader(directory))
    client.put_object(BUCKET, "left/raw", bytes(12))
    client.get_object_into(BUCKET, "left/raw", saved["small"])
    assert saved["small"]._version == 1


@check
def quick_checkpoint_ids_may_be_urls(client, address):
    client.create_bucket("by-url")
    writer = tenfour.torch.CheckpointWriter(client, BUCKET)
    for step, url in enumerate(["tenfour://by-url/a/b", "s3://by-url/a/b/", Path("tenfour://by-url/a/b")]):
        checkpoint.save({"step": step}, checkpoint_id=url, storage_writer=writer)
        assert load(client, "tenfour://by-url/a/b", {"step": -1}) == {"step": step}
    assert client.exists_many("by-url", ["a/b/.metadata"]) == [True]
    checkpoint.save({"step": 3}, checkpoint_id="plain", storage_writer=writer)
    # Earlier releases took the URL for a key.
    upload(client, "tenfour://by-url/old", objects_under(client, "plain"))
    assert load(client, "tenfour://by-url/old", {"step": -1}) == {"step": 3}

    fsspec.register_implementation("tenfour", tenfour.fs.TenfourFileSystem, clobber=True)
    for step in 4, 5:
        checkpoint.save({"step": step}, checkpoint_id="tenfour://by-url/fsspec")
        state = {"step": -1}
        checkpoint.load(state, checkpoint_id="tenfour://by-url/fsspec")
        assert state == {"step": step}


@check
def quick_data_sets_skip_directory_markers(client, address):
    client.put_many(BUCKET, {"marked/": b"", "marked/a/": b"", "marked/a/empty": b"", "marked/data/": b"x"})
    assert tenfour.torch.MapDataset(client, BUCKET, "marked/").keys == ["marked/a/empty", "marked/data/"]
    assert [len(item) for item in tenfour.torch.IterableDataset(client, BUCKET, "marked/")] == [0, 1]


def upload_model(client):
    """Stores a model with one tensor in each file."""
    tensors = {f"model.layers.0.{name}.weight": torch.randn(64, 48).bfloat16() for name in ("mlp.up_proj", "mlp.down_proj", "norm")}
    client.create_bucket("models")
    for name, tensor in tensors.items():
        header = json.dumps({name: {"dtype": "BF16", "shape": tensor.shape, "data_offsets": [0, tensor.nbytes]}}).encode()
        with tenfour.ObjectWriter(client, "models", f"llama/{name}.safetensors") as file:
            file.writelines([len(header).to_bytes(8, "little"), header, tensor])
    client.put_object("models", "llama/model.safetensors.index.json", json.dumps({"weight_map": {name: f"{name}.safetensors" for name in tensors}}).encode())
    return tensors


@check
def quick_checkpoints_and_models_hand_over_device_memory(client, address):
    weights = upload_model(client)
    with simulated_cuda() as copies_to_host, connected(address) as client:
        for rows in 11, 1:
            expected = torch.rand(rows, 1 << 18)
            saved = {"w": torch.empty(expected.shape, device="cuda").copy_(expected)}
            loaded = {"w": torch.empty(expected.shape, device="cuda")}
            copies_to_host.clear()
            save(client, "device", saved)
            with mock.patch.object(torch.Tensor, "copy_", side_effect=AssertionError("not in place")):
                load(client, "device", loaded)
            assert not copies_to_host
            assert torch.equal(loaded["w"].cpu(), expected) and torch.equal(only_archive(client, "device"), expected)
        with mock.patch.object(torch.Tensor, "new_empty", side_effect=torch.cuda.OutOfMemoryError):
            save(client, "device-full", saved)
        assert torch.equal(only_archive(client, "device-full"), expected)

        slices = dict(zip(weights, [slice(8, 16), (..., slice(8, 16)), ...]))
        with tenfour.safetensors.open_model(client, "models", "llama", "pt", "cuda") as model:
            for name, tensor in model.get_tensors(slices=slices).items():
                assert tensor.is_cuda and torch.equal(tensor.cpu(), weights[name][slices[name]])


@check
def quick_calls_treat_cpu_and_cuda_tensors_alike(client, address):
    class Subclass(torch.Tensor):
        pass

    expected = torch.rand(4, 6).bfloat16()
    header = json.dumps({"w": {"dtype": "BF16", "shape": [4, 6], "data_offsets": [0, 48]}}).encode()
    client.put_object(BUCKET, "alike/model", len(header).to_bytes(8, "little") + header + bytes(expected.untyped_storage()))
    client.put_object(BUCKET, "alike/raw", expected)
    with simulated_cuda(), connected(address) as client:
        handle = client.open(BUCKET, "alike/raw")
        model = tenfour.safetensors.safe_open(client, BUCKET, "alike/model")
        reads = [
            lambda tensor: client.get_object_into(BUCKET, "alike/raw", tensor),
            lambda tensor: client.get_each_into(BUCKET, [("alike/raw", tensor)]),
            lambda tensor: handle.read_into(0, tensor),
            lambda tensor: handle.read_each_into([(0, tensor)]),
            lambda tensor: model.read_into("w", tensor),
        ]
        writes = [lambda tensor: client.put_object(BUCKET, "alike/copy", tensor), lambda tensor: client.put_many(BUCKET, {"alike/copy": tensor})]
        for device in "cpu", "cuda":
            empty = functools.partial(torch.empty, dtype=torch.bfloat16, device=device)
            negated = torch._neg_view(empty(4, 6))
            for view in empty(6, 4).T, empty(4, 12)[:, ::2], empty(1, 6).expand(4, 6), negated:
                for call in reads + writes:
                    harness.raises(BufferError, call, view)
            for wrap in torch.nn.Parameter, lambda tensor: tensor.as_subclass(Subclass):
                for read, write in zip(reads, itertools.cycle(writes)):
                    tensor = empty(5, 6).copy_(torch.zeros(5, 6, dtype=torch.bfloat16))[1:]
                    read(wrap(tensor))
                    assert torch.equal(tensor.cpu(), expected)
                    client.delete_object(BUCKET, "alike/copy")
                    write(wrap(tensor))
                    assert client.get_object(BUCKET, "alike/copy") == handle.read()
        torch.cuda.current_stream.assert_called_with(tensor.device)
        model.close()
        handle.close()


@check
def quick_torch_save_reports_a_failed_upload(client, address):
    def save_file():
        with tenfour.ObjectWriter(client, "no-such-bucket", "model.pt", part_bytes=5 << 20) as file:
            torch.save(torch.zeros(2 << 20), file)

    harness.raises(tenfour.NotFound, save_file)


@check
def quick_guides_run_as_written(client, address):
    def run(guide):
        text = (harness.SOURCES.parents[3] / "docs/guides" / guide).read_text()
        variables = {}
        exec("".join(re.findall(r"```python\n(.*?)```", text, re.DOTALL)), variables)
        variables["client"].close()
        return variables

    run("checkpoints.md")
    weights = upload_model(client)
    variables = run("model-loading.md")
    assert_same(variables["weights"], weights)
    with torch.device("meta"):
        tied = torch.nn.Sequential(torch.nn.Embedding(5, 3), torch.nn.Linear(3, 5, bias=False))
        tied[1].weight = tied[0].weight
    harness.raises(RuntimeError, variables["assign"], tied, {})
    variables["assign"](tied, {"0.weight": torch.ones(5, 3)})
    assert tied[1].weight is tied[0].weight and tied[1].weight.sum() == 15
    up, down, norm = weights.values()
    assert_same(variables["shards"], dict(zip(weights, [up[32:], down[:, 24:], norm])))


def rank_saves(rank, ranks, folder, address):
    """Each rank stores its rows of a matrix, and its columns of another."""
    distributed.init_process_group("gloo", init_method=f"file://{folder}/meet", rank=rank, world_size=ranks)
    mesh = init_device_mesh("cpu", (ranks,))
    whole = torch.arange(700 * 600, dtype=torch.float32).reshape(700, 600)
    state = {"rows": distribute_tensor(whole, mesh, [Shard(0)]), "columns": distribute_tensor(whole, mesh, [Shard(1)])}
    checkpoint.save(state, storage_writer=tenfour.torch.CheckpointWriter(connected(address), BUCKET, "sharded"))
    # Cut the other way round.
    other = torch.zeros_like(whole)
    state = {"rows": distribute_tensor(other, mesh, [Shard(1)]), "columns": distribute_tensor(other, mesh, [Shard(0)])}
    checkpoint.load(state, storage_reader=tenfour.torch.CheckpointReader(connected(address), BUCKET, "sharded"))
    assert torch.equal(state["rows"].full_tensor(), whole) and torch.equal(state["columns"].full_tensor(), whole)

    client = connected(address)
    expected = released_state()["large"]
    for dimension in 0, 1:
        state = load(client, "sharded-released", {"large": distribute_tensor(torch.zeros_like(expected), mesh, [Shard(dimension)])})
        assert torch.equal(state["large"].full_tensor(), expected)

    # Without collectives, each rank has a checkpoint of its own, which replaces the common one.
    for step, use_collectives in enumerate([True, False, False]):
        own = {"w": torch.full((300, 300), 10.0 * step + (0 if use_collectives else rank)), "step": step}
        save(client, "per-rank", own, use_collectives=use_collectives)
        assert_same(load(client, "per-rank", blank(own)), own)
    assert len(objects_under(client, "per-rank")) == 3 * ranks
    distributed.destroy_process_group()


@check
def ranks_save_together_and_others_load(client, address):
    upload_released(client, "sharded-released")
    with tempfile.TemporaryDirectory() as folder:
        multiprocessing.spawn(rank_saves, (2, folder, address), nprocs=2)
    state = {"rows": torch.zeros(700, 600), "columns": torch.zeros(700, 600)}
    checkpoint.load(state, storage_reader=tenfour.torch.CheckpointReader(client, BUCKET, "sharded"))
    whole = torch.arange(700 * 600, dtype=torch.float32).reshape(700, 600)
    assert torch.equal(state["rows"], whole) and torch.equal(state["columns"], whole)


def main():
    warnings.filterwarnings("ignore", "torch.distributed is")
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    client = connected(sys.argv[1])
    client.create_bucket(BUCKET)
    failed = harness.run(sys.argv[2] if len(sys.argv) > 2 else "", client, sys.argv[1])
    for entry in client.list_objects(BUCKET):
        client.delete_object(BUCKET, entry.key)
    client.delete_bucket(BUCKET)
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()

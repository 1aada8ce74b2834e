"""Checks `tenfour.torch` against a gateway: `check_sdks.py` runs it, with the keys in the environment.

    python3 client/python/tests/check_torch.py tcp:127.0.0.1:9100
"""

import os
import sys
import tempfile
import warnings
from unittest import mock

import harness
import tenfour
import tenfour.safetensors
import tenfour.torch
import torch
import torch.distributed.checkpoint as checkpoint
from harness import check
from torch import distributed, multiprocessing
from torch.distributed.tensor import Shard, distribute_tensor, init_device_mesh
from torch.utils.data import DataLoader

BUCKET = "check-torch"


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


@check
def safetensors_are_loaded_as_tensors(client, address):
    try:
        from safetensors.torch import save
    except ModuleNotFoundError:
        print("SKIPPED: safetensors is missing")
        return

    tensors = {"half": torch.randn(400, 300).bfloat16(), "scalar": torch.tensor(2.5), "none": torch.empty(0, 3), "flags": torch.rand(9) > 0.5}
    client.put_object(BUCKET, "model.safetensors", save(tensors))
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


class Forgetful:
    """A client that makes every change, and at first does not know whether it has."""

    def __init__(self, client):
        self.client = client
        self.made = set()

    def in_this_process(self):
        return self

    def get_object(self, *arguments):
        return self.client.get_object(*arguments)

    def put_object(self, bucket, key, data):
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
    distributed.destroy_process_group()


@check
def ranks_save_together_and_others_load(client, address):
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

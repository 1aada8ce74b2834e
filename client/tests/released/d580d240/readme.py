"""The examples for batches, open objects and direct reads in the Python README of release d580d240, frozen. The argument is an endpoint."""

import sys

import numpy as np
import tenfour

client = tenfour.Client(sys.argv[1])
client.create_bucket("training")

# Batches
buffer = bytearray(64)
client.put_many("training", {"a": b"first", "b": b"second"}, content_type="text/plain")
assert client.get_many("training", ["a", ("b", 1, 4), ("b", -3, None)]) == [b"first", b"eco", b"ond"]
first, missing = client.get_many("training", ["a", "missing"], return_exceptions=True)
assert first == b"first" and isinstance(missing, tenfour.NotFound)
batch = client.get_many_into("training", ["a", "b"], buffer)
assert buffer[batch.items[1].offset :][: batch.items[1].count] == b"second"

# Open objects
shard, array = np.arange(60_000, dtype=np.uint16), np.zeros(100, np.uint16)
client.put_object("training", "shard-0", shard.tobytes())
with client.open("training", "shard-0", one_sided=True) as handle:
    record = handle.read(8192, 4096)
    handle.read_into(0, array)
    tokens = np.frombuffer(handle.view(), np.uint16)
    assert record == shard.tobytes()[8192:12288] and (array == shard[:100]).all() and (tokens == shard).all()

# Direct reads
stored = np.random.rand(2048, 1024)
weights = np.zeros_like(stored)
client.put_object_numpy("training", "step-1/weights", stored)
print(client.get_object_into("training", "step-1/weights", weights).fabric)
assert (weights == stored).all()

"""The examples for appends, files and batches in the Python README and the guides of release f04d70f5, frozen. The argument is an endpoint."""

import asyncio
import sys
import zipfile

import fsspec
import tenfour

address = sys.argv[1]
client = tenfour.Client(address)
for bucket in "logs", "files", "training":
    client.create_bucket(bucket)
client.delete_object("logs", "orders")

# Appends
size = client.append_object("logs", "orders", 0, b"first\n").size
try:
    client.append_object("logs", "orders", 0, b"again\n")
    raise AssertionError("the offset is not the object's size")
except tenfour.InvalidWriteOffset:
    pass

with client.appender("logs", "orders") as log:
    end = log.append(b"second\n")
    log.wait_durable(end)
assert log.durable_offset == log.end_offset == end == 13
with client.appender("logs", "orders", offset=end) as log:
    log.append(b"third\n")

assert client.read_beyond("logs", "orders", size, timeout=5) == b"second\nthird\n"
assert b"".join(client.follow("logs", "orders", offset=0, idle_timeout=0)) == b"first\nsecond\nthird\n"

# Files
with tenfour.ObjectWriter(client, "files", "archive.zip") as file, zipfile.ZipFile(file, "w") as archive:
    archive.writestr("member", "text")
with tenfour.ObjectReader(client, "files", "archive.zip") as file:
    assert zipfile.ZipFile(file).read("member") == b"text"

fsspec.register_implementation("tenfour", "tenfour.fs.TenfourFileSystem", clobber=True)  # as installing the package does
options = {"endpoints": address}
with fsspec.open("tenfour://files/notes", "wb", **options) as file:
    file.write(b"one\n")
with fsspec.open("tenfour://files/notes", "ab", **options) as file:
    file.write(b"two\n")
with fsspec.open("tenfour://files/notes", "rb", **options) as file:
    assert file.read() == b"one\ntwo\n"

# Batches with a destination for each item
a, b = bytearray(5), bytearray(3)
client.put_many("training", {"a": b"first", "b": b"second"}, etag="fast")
client.get_each_into("training", [("a", a), ("b", b, 0, 3)])
assert (a, b) == (b"first", b"sec")
with client.open("training", "b") as handle:
    handle.read_each_into([(0, a), (3, b)])
assert (a, b) == (b"secon", b"ond")
assert client.exists_many("training", ["a", "missing"]) == [True, False]


async def read(keys):
    async with await tenfour.AsyncClient.connect(address) as client:
        return await asyncio.gather(*(client.get_object("training", key) for key in keys))


assert asyncio.run(read(["a", "b"])) == [b"first", b"second"]
client.delete_many("training", ["a", "b"])
assert client.exists_many("training", ["a", "b"]) == [False, False]
print(f"passed over {client.transport}")

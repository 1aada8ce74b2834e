"""What type checkers say of programs: `mypy --strict` finds nothing here, and no `ignore` that is not needed."""

import array
import mmap

import numpy as np
import tenfour
import tenfour.safetensors


class OnDevice:
    """An array on a GPU."""

    @property
    def __cuda_array_interface__(self) -> dict[str, object]:
        return {}


def memory(client: tenfour.Client, mapped: mmap.mmap, numbers: np.ndarray[tuple[int], np.dtype[np.float32]]) -> None:
    for data in (b"x", bytearray(1), memoryview(b"x"), array.array("h", [1])):
        client.put_object("b", "k", data)
    client.put_object("b", "k", mapped)
    client.put_object("b", "k", numbers)
    read: tenfour.Read = client.get_object_into("b", "k", numbers)
    client.get_object_into("b", "k", bytearray(read.count))
    client.get_object_into("b", "k", OnDevice())
    client.put_object("b", "k", b"x", encryption="AES256")
    client.put_object("b", "k", b"x", encryption=tenfour.KmsKey("k", {"a": "b"}))
    client.put_object("b", "k", b"x", encryption="AES128")  # type: ignore[arg-type]
    client.put_object("b", "k", "text")  # type: ignore[arg-type]
    client.put_object("b", "k", 5)  # type: ignore[arg-type]
    client.get_object_into("b", "k", "text")  # type: ignore[arg-type]


async def awaited(client: tenfour.AsyncClient) -> int:
    body: bytes = await client.get_object("b", "k", stop=5)
    await client.put_object("b", "k", "text")  # type: ignore[arg-type]
    return len(body) + len([entry.key async for entry in client.list_objects("b")])


async def batches(client: tenfour.Client, async_client: tenfour.AsyncClient) -> list[bytes]:
    client.put_many("b", {"k": b"x"}, content_type="a/b")
    client.put_many("b", [("k", np.arange(3))], return_exceptions=True)
    unchecked: list[bytes] = client.get_many("b", ["k"], return_exceptions=True)  # type: ignore[assignment]
    with client.open("b", "k", one_sided=True) as handle:
        view: memoryview = handle.view(0, 1)
        names: list[str] = tenfour.safetensors.SafetensorsFile(handle).keys()
    return client.get_many("b", ["k", ("k", 1, None)]) + await async_client.get_many("b", names) + unchecked + [bytes(view)]


def results(client: tenfour.Client) -> list[str]:
    whole: bytes = client.get_object("b", "k", start=-5)
    names: list[str] = [bucket.name for bucket in client.list_buckets()]
    return names + [entry.key for entry in client.list_objects("b")] + [whole.hex()]


async def appends(client: tenfour.Client, async_client: tenfour.AsyncClient) -> list[bytes]:
    appended: tenfour.Appended = await async_client.append_object("b", "k", 0, b"x")
    with client.appender("b", "k", offset=appended.size) as log:
        log.wait_durable(log.append(np.arange(3)))
        log.append("text")  # type: ignore[arg-type]
    return [*client.follow("b", "k")] + [chunk async for chunk in async_client.follow("b", "k")]

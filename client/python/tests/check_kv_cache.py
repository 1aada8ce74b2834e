"""Batches of large items, the completion queue, self-configuration and the LMCache connector. `check_batches.py` runs these checks."""

import asyncio
import contextlib
import ctypes
import json
import os
import pickle
import random
import re
import select
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any
from unittest import mock

import harness
import tenfour
import tenfour.lmcache
from harness import Stopped, check, eventually, is_let_go, raises

BUCKET = "batches"
BLOCK = random.Random(60).randbytes((1 << 20) + 5)
GUIDE = Path(__file__).parents[3] / "docs/guides/kv-cache.md"


def environment(world: Any) -> Any:
    keys = world.cluster.keys
    return mock.patch.dict(os.environ, AWS_ENDPOINT_URL=world.cluster.http, AWS_ACCESS_KEY_ID=keys["access_key"], AWS_SECRET_ACCESS_KEY=keys["secret_key"])


def completions(connector: Any, *batch_ids: int) -> list[tuple[bool, list[bool]]]:
    results: dict[int, tuple[bool, list[bool]]] = {}
    while len(results) < len(batch_ids):
        assert select.select([connector.event_fd()], [], [], harness.PATIENCE_S)[0]
        results.update((batch_id, (is_ok, hits)) for batch_id, is_ok, _, hits in connector.drain_completions())
    return [results[batch_id] for batch_id in batch_ids]


@check
def each_item_has_its_own_buffer_range_and_error(world: Any) -> None:
    for name, client in world.clients.items():
        stored = client.put_many(BUCKET, {"each/large": BLOCK, "each/empty": b""}, etag="fast")
        assert stored[0].etag.endswith("-1") == (name != "http")
        slots = [bytearray(1000) for _ in range(40)]
        client.get_each_into(BUCKET, [("each/large", slot, index, index + 1000) for index, slot in enumerate(slots)])
        assert slots == [BLOCK[index : index + 1000] for index in range(40)]
        whole = bytearray(len(BLOCK) + 1)
        items = [("each/large", whole), ("each/large", slots[0], -3, None), ("each/empty", bytearray()), ("each/none", slots[1]), ("each/large", slots[2])]
        results = client.get_each_into(BUCKET, items, return_exceptions=True)
        assert [result.count for result in results[:3]] == [len(BLOCK), 3, 0] and whole[:-1] == BLOCK and slots[0][:3] == BLOCK[-3:]
        assert [type(error) for error in results[3:]] == [tenfour.NotFound, tenfour.BufferTooSmall]
        raises(tenfour.NotFound, client.get_each_into, BUCKET, items)
        raises(TypeError, client.get_each_into, BUCKET, ["ab"])
        raises(BufferError, client.get_each_into, BUCKET, [("each/large", b"read-only")])
        with client.open(BUCKET, "each/large") as handle:
            assert handle.read_each_into([(5, whole), (len(BLOCK), slots[0])]) == [1 << 20, 0] and whole[: 1 << 20] == BLOCK[5:]


@check
def existence_checks_and_deletes_are_batched(world: Any) -> None:
    for name, client in world.clients.items():
        keys = [f"exists/{index}" for index in range(1100 if name == "shm" else 60)]
        client.put_many(BUCKET, dict.fromkeys(keys[::25], b""))
        assert client.exists_many(BUCKET, keys) == [index % 25 == 0 for index in range(len(keys))]
        *deleted, invalid = client.delete_many(BUCKET, [*keys[::25], "exists/never", "k" * 2000], return_exceptions=True)
        assert set(deleted) == {None} and type(invalid) is tenfour.InvalidRequest
        assert not any(client.exists_many(BUCKET, keys[::25])) and client.exists_many(BUCKET, []) == []
    assert raises(tenfour.NotFound, world.client.exists_many, "no-such-bucket", ["a"]).code == "NoSuchBucket"


@check
def async_data_calls_use_no_threads(world: Any) -> None:
    async def round_trip(key: str) -> None:
        buffer = bytearray(70_000)
        await client.put_object(BUCKET, key, BLOCK[:70_000])
        assert await client.exists_many(BUCKET, [key]) == [True]
        await client.get_each_into(BUCKET, [(key, buffer)])
        assert buffer == await client.get_object(BUCKET, key) == BLOCK[:70_000] and is_let_go(buffer)
        await client.delete_many(BUCKET, [key])

    async def run() -> None:
        threads = set(threading.enumerate())
        await asyncio.gather(*(round_trip(f"no-threads/{index}") for index in range(12)))
        assert set(threading.enumerate()) <= threads

    # The client outlives its first event loop.
    client = tenfour.AsyncClient(world.client, calls=8)
    for _ in range(2):
        asyncio.run(run())


@check
def client_configures_itself_from_a_profile(world: Any) -> None:
    path = world.cluster.folder / "aws-config"
    keys = world.cluster.keys
    text = f"[profile job]\nendpoint_url = {world.cluster.http}\naws_access_key_id = {keys['access_key']}\naws_secret_access_key = {keys['secret_key']}\n"
    path.write_text(text + "[default]\nregion = elsewhere\n", encoding="utf-8-sig", newline="\r\n")
    with mock.patch.dict(os.environ, AWS_CONFIG_FILE=str(path), AWS_ACCESS_KEY_ID="other", AWS_SECRET_ACCESS_KEY="other"):
        with tenfour.Client(profile="job") as client, pickle.loads(pickle.dumps(client)) as copy:
            eventually("both use shm", lambda: client.transport == copy.transport == "shm")
            assert keys["secret_key"].encode() not in pickle.dumps(client)
        with tenfour.Client(profile="job", discover=False) as client:
            assert client.transport == "http" and client.list_buckets()
        with tenfour.Client(profile="job", wire_encryption="always") as client:
            assert client.transport == "shm"
        with tenfour.Client(**world.options) as client:
            assert client.list_buckets()
        raises(ValueError, tenfour.Client, profile="unknown")
        raises(ValueError, tenfour.Client)


@check
def kv_cache_guide_runs(world: Any) -> None:
    guide = GUIDE.read_text()
    shell_blocks = re.findall(r"```sh\n(.*?)```", guide, re.S)
    settings = [json.loads(text) for block in shell_blocks for text in re.findall(r"'(\{.*?\})'", block, re.S)]
    with environment(world):
        subprocess.run(["bash", "-ec", 'tenfour() { "$0" "$@"; }\n' + shell_blocks[0], world.cluster.program], check=True, timeout=harness.PATIENCE_S)
        exec(re.findall(r"```python\n(.*?)```", guide, re.S)[0], {})
        plugin = settings[0]
        getattr(sys.modules[plugin["module_path"]], plugin["class_name"])(**plugin["adapter_params"]).close()


@check
def lmcache_connector_reports_hits_misses_and_wrong_sizes(world: Any) -> None:
    raises(tenfour.NotFound, tenfour.lmcache.Connector, "no-such-bucket", **world.options)
    with contextlib.closing(tenfour.lmcache.Connector(BUCKET, "kv/", **world.options, answer_timeout=120, retry_timeout=60)) as connector:
        assert completions(connector, connector.submit_batch_set(["m@1"], [memoryview(BLOCK)])) == [(True, [True])]
        assert world.client.get_object(BUCKET, "kv/m@1") == BLOCK
        exact, shorter, longer = (memoryview((ctypes.c_ubyte * (len(BLOCK) + extra))()) for extra in (0, -1, 1))
        assert completions(connector, connector.submit_batch_get(["m@1", "m@2"], [exact, longer])) == [(True, [True, False])] and bytes(exact) == BLOCK
        assert completions(connector, connector.submit_batch_get(["m@1"] * 2, [shorter, longer])) == [(False, [False, False])]
        assert completions(connector, connector.submit_batch_set([], [])) == [(True, [])]
        with mock.patch.object(tenfour.lmcache, "WAITING_BATCHES_MAX", 2):
            lookups = [connector.submit_batch_exists(["m@2", "m@1"]) for _ in range(7)]
        assert completions(connector, *lookups) == [(True, [False, True])] * 6 + [(False, [False, False])]
        assert completions(connector, connector.submit_batch_delete(["m@1"])) == [(True, [True])]
        assert world.client.exists_many(BUCKET, ["kv/m@1"]) == [False]
        buffers = [bytearray(10) for _ in range(4)]
        for buffer in buffers:
            connector.submit_batch_get(["m@1"], [memoryview(buffer)])
    eventually("closing releases the buffers", lambda: all(map(is_let_go, buffers)))


@check
def discovered_clients_spread_and_survive_the_loss_of_the_s3_endpoint(world: Any) -> None:
    clients = {}

    def connect_another() -> bool:
        client = tenfour.Client()
        if len({endpoint for endpoint in client.endpoints if endpoint.startswith("shm:")}) == 2:
            clients[client.endpoints[0]] = client
        return len(clients) == 2

    with environment(world):
        eventually("each gateway has a client", connect_another)
        client = clients[world.cluster.endpoints["shm"]]
        client.put_object(BUCKET, "failover", BLOCK)
        # The stopped supervisor cannot restart the gateway.
        with Stopped(world.cluster.process.pid):
            os.kill(world.cluster.gateway(), signal.SIGKILL)
            assert client.get_object(BUCKET, "failover") == BLOCK
            with pickle.loads(pickle.dumps(client)) as worker:
                assert worker.exists_many(BUCKET, ["failover"]) == [True] and worker.transport == "shm"
    assert world.client.list_buckets()

#!/usr/bin/env python3
"""The Python package against a real cluster, on every transport of this machine and over HTTP alone, beside boto3 over HTTP.

usage: check_client.py --tenfour PROGRAM [--native LIBRARY] [--only SUBSTRING]

Starts a cluster of its own. Exit status 0 when every check passed.
"""

import argparse
import array
import ast
import asyncio
import ctypes
import mmap
import multiprocessing
import os
import pickle
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest import mock

import check_arrays
import harness
import numpy as np
from botocore.exceptions import ClientError
from harness import Stopped, check, eventually, is_let_go, raises

harness.CHECKS.clear()
BUCKET = "python"
SIZES = (0, 1, 4096, 65_535, 65_536, 65_537, 1 << 20, (5 << 20) + 3)
MODES = ("auto", "push", "pull")


def pattern(seed, size):
    return random.Random(seed).randbytes(size)


class World:
    """A cluster, boto3, and a client for each transport."""

    def __init__(self, program):
        self.cluster = harness.Cluster(program)
        self.keys = self.cluster.keys
        self.s3 = self.cluster.boto3(BUCKET)
        self.clients = {name: self.client(name) for name in ("shm", "tcp", "http")}

    def client(self, name, **more):
        where = {"http": self.cluster.http} if name == "http" else {}
        endpoints = [] if name == "http" else [self.cluster.endpoints[name]]
        return tenfour.Client(endpoints, **{**self.keys, **where, **more})

    def by_boto3(self, key):
        return self.s3.get_object(Bucket=BUCKET, Key=key)["Body"].read()

    def each(self):
        return self.clients.items()

    def stop(self):
        for client in self.clients.values():
            client.close()
        self.cluster.stop()


@check
def bytes_in_bytes_out(world):
    for name, client in world.each():
        assert client.transport == name
        for size in SIZES:
            for mode in ["auto"] if name == "http" else MODES:
                key, data = f"bytes/{name}/{size}/{mode}", pattern(size, size)
                stored = client.put_object(BUCKET, key, data, mode=mode)
                assert stored.transport == name and len(stored.etag) == 32, stored
                assert client.get_object(BUCKET, key) == data, key
                assert world.by_boto3(key) == data, key
                into = bytearray(size + 7)
                read = client.get_object_into(BUCKET, key, into)
                assert (read.count, read.object.size, read.object.etag) == (size, size, stored.etag)
                assert into == data + bytes(7), key
        counters = client.counters()
        assert counters["zero_copy_bytes"] == counters["registrations"] == 0
        assert counters["copied_bytes"] > sum(SIZES), counters
        eventually("all memory is let go", lambda client=client: client.counters()["held_bytes"] == 0)


@check
def large_objects_go_in_parts(world):
    size = 5 << 20
    data = pattern(10, 2 * size + 3)
    uploads = lambda: world.s3.list_multipart_uploads(Bucket=BUCKET).get("Uploads", [])
    for name in ("shm", "tcp", "http"):
        with world.client(name, part_bytes=size) as client:
            key = f"parts/{name}"
            stored = client.put_object(BUCKET, key, data, metadata={"a": "b"}, only_if_absent=True)
            assert (stored.transport, stored.etag[32:]) == (name, "-3"), stored
            assert client.head_object(BUCKET, key).metadata == {"a": "b"}
            assert client.get_object(BUCKET, key) == world.by_boto3(key) == data, name
            raises(tenfour.PreconditionFailed, client.put_object, BUCKET, key, data, only_if_absent=True)
            assert uploads() == [], "what failed is aborted"
            assert len(client.put_object(BUCKET, key, data[:size], if_match=stored.etag).etag) == 32
    for refused in (size - 1, (5 << 30) + 1):
        assert "part_bytes" in str(raises(ValueError, world.client, "http", part_bytes=refused))


@check
def versions_are_kept_where_the_bucket_keeps_them(world):
    bucket = "versions"
    world.s3.create_bucket(Bucket=bucket)
    assert world.clients["tcp"].put_object(bucket, "old", b"old").version_id is None
    world.s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    for name, client in world.each():
        key, data = f"{name}/k", pattern(1, 200_000)
        first = client.put_object(bucket, key, data, headers={"x-amz-tagging": "a=b"}).version_id
        second = client.put_object(bucket, key, b"second").version_id
        assert client.get_object(bucket, key, version_id=first) == data
        into = bytearray(len(data))
        assert client.get_object_into(bucket, key, into, version_id=first).object.version_id == first and into == data
        assert client.get_object_numpy(bucket, key, version_id=first).tobytes() == data
        assert client.head_object(bucket, key, version_id=first).headers["x-amz-tagging-count"] == "1"
        assert client.head_object(bucket, key).version_id == second
        client.delete_object(bucket, key)
        raises(tenfour.NotFound, client.get_object, bucket, key)
        listed = [(entry.version_id, entry.is_latest, entry.is_marker) for entry in client.list_object_versions(bucket, f"{name}/")]
        assert listed[1:] == [(second, False, False), (first, False, False)] and listed[0][1:] == (True, True), listed
        client.delete_object(bucket, key, version_id=listed[0][0])
        assert client.get_object(bucket, key) == b"second"
        raises(tenfour.NotFound, client.get_object, bucket, key, version_id="0" * 31 + "1")
        assert client.get_object(bucket, "old", version_id="null") == b"old"
    with world.client("tcp", part_bytes=5 << 20) as client:
        stored = client.put_object(bucket, "parts", pattern(2, 11 << 20))
        assert stored.version_id == client.head_object(bucket, "parts").version_id
        rolled = [entry.key for entry in client.list_object_versions(bucket, delimiter="/")]
        assert rolled == ["http/", "old", "parts", "shm/", "tcp/"], rolled


@check
def objects_are_encrypted_as_is_asked(world):
    size = 5 << 20
    data = pattern(11, size + 3)
    for name, mode_in_parts in ("shm", "AES256"), ("tcp", "key"), ("http", "key"):
        with world.client(name, part_bytes=size) as client:
            modes = {"AES256": "AES256", "aws:kms": "aws:kms", "key": tenfour.KmsKey("default", {"of": "ä"}, bucket_key=True)}
            for said, encryption in modes.items():
                for body in (data[:1000], data) if said == mode_in_parts else (data[:1000],):
                    key = f"encrypted/{name}/{said}/{len(body)}"
                    client.put_object(BUCKET, key, body, encryption=encryption)
                    assert client.get_object(BUCKET, key) == world.by_boto3(key) == body, key
                    method = "AES256" if said == "AES256" else "aws:kms"
                    by_boto3 = world.s3.head_object(Bucket=BUCKET, Key=key)
                    assert client.head_object(BUCKET, key).encryption == by_boto3["ServerSideEncryption"] == method, key
                    assert by_boto3.get("BucketKeyEnabled", False) == (said == "key"), key
                    assert by_boto3.get("SSEKMSKeyId", "").endswith("default") == (method == "aws:kms"), by_boto3
            array = np.arange(5)
            client.put_object_numpy(BUCKET, f"encrypted/{name}", array, encryption="AES256")
            assert (client.get_object_numpy(BUCKET, f"encrypted/{name}") == array).all()
            client.put_object(BUCKET, f"plain/{name}", b"x")
            assert client.head_object(BUCKET, f"plain/{name}").encryption is None
            raises(ValueError, client.put_object, BUCKET, "k", b"x", encryption="AES128")
            refused = {"x-amz-server-side-encryption-customer-algorithm": "AES256"}
            raises(tenfour.InvalidRequest, client.put_object, BUCKET, "k", b"x", headers=refused)


@check
def objects_by_a_key_of_one_s_own_are_read_by_that_alone(world):
    size, own = 5 << 20, pattern(12, 32)
    data = pattern(13, size + 3)
    for name in ("shm", "tcp"):
        with world.client(name, part_bytes=size, customer_key=own) as client, world.client(name, customer_key=bytes(32)) as other:
            for body in (b"", data[:1000], data[:size], data):
                key = f"own-key/{name}/{len(body)}"
                client.put_object(BUCKET, key, body)
                assert client.get_object(BUCKET, key) == body, key
                assert client.head_object(BUCKET, key).headers["x-amz-server-side-encryption-customer-algorithm"] == "AES256"
                raises(tenfour.InvalidRequest, world.clients[name].get_object, BUCKET, key)
                raises(tenfour.AccessDenied, other.get_object, BUCKET, key)
            with pickle.loads(pickle.dumps(client)) as again:
                assert again.get_object(BUCKET, key, start=-5) == data[-5:]
        with world.client(name, wire_encryption="always") as client:
            client.put_object(BUCKET, "wire", data)
            assert client.get_object(BUCKET, "wire") == world.by_boto3("wire") == data
    assert "64 bytes" in str(raises(ValueError, world.client, "tcp", customer_key=own.hex().encode()))
    assert "wire_encryption" in str(raises(ValueError, world.client, "tcp", wire_encryption="yes"))
    for asked in ({"customer_key": own}, {"wire_encryption": "always"}):
        assert "is unencrypted" in str(raises(tenfour.InvalidRequest, world.client, "http", **asked))


@check
def what_others_stored_and_what_others_read(world):
    data = pattern(1, 3 << 20)
    world.s3.put_object(Bucket=BUCKET, Key="theirs", Body=data, Metadata={"who": "boto3"}, ContentType="text/x")
    for name, client in world.each():
        info = client.head_object(BUCKET, "theirs")
        assert (info.size, info.metadata, info.headers["content-type"]) == (len(data), {"who": "boto3"}, "text/x")
        assert abs(info.modified.timestamp() - time.time()) < 600
        assert client.get_object(BUCKET, "theirs") == data
        plain = client.get_object_numpy(BUCKET, "theirs")
        assert plain.dtype == np.uint8 and plain.shape == (len(data),) and plain.tobytes() == data
        client.put_object(BUCKET, f"ours/{name}", data, metadata={"Who": "tenfour"}, content_type="text/y")
        theirs = world.s3.head_object(Bucket=BUCKET, Key=f"ours/{name}")
        assert (theirs["Metadata"], theirs["ContentType"]) == ({"who": "tenfour"}, "text/y")


@check
def ranges_are_pythons(world):
    data = pattern(2, 300_000)
    for name, client in world.each():
        client.put_object(BUCKET, "ranged", data)
        parts = ((0, 1), (0, None), (10, 20), (100, 200_000), (65_536, None), (299_999, None), (5, 10**9))
        from_the_end = ((-5, None), (-(10**9), None), (-100_000, -5), (7, -7), (-300_000, 1))
        for start, stop in parts + from_the_end:
            assert client.get_object(BUCKET, "ranged", start=start, stop=stop) == data[start:stop], (name, start)
            into = bytearray(len(data))
            read = client.get_object_into(BUCKET, "ranged", into, start=start, stop=stop)
            first = range(len(data))[start:stop][0]
            assert (read.start, into[: read.count]) == (first, data[start:stop]), (name, start)
        beyond = raises(tenfour.InvalidRequest, client.get_object, BUCKET, "ranged", start=300_000)
        assert beyond.code == "InvalidRange"
        for start, stop in ((0, 0), (5, 5), (5, 2), (-2, -5)):
            for call in (client.get_object, lambda *of, **part: client.get_object_into(*of, bytearray(300_000), **part)):
                empty = raises(tenfour.InvalidRequest, call, BUCKET, "ranged", start=start, stop=stop)
                assert empty.code == "InvalidArgument", (name, start, stop, empty)
        client.put_object(BUCKET, "empty", b"")
        assert client.get_object(BUCKET, "empty", start=-5) == b""
        first, second = client.put_object(BUCKET, "ranged", b"first").etag, client.put_object(BUCKET, "ranged", b"second").etag
        assert client.get_object(BUCKET, "ranged", start=-3, if_match=second) == b"ond"
        raises(tenfour.PreconditionFailed, client.get_object, BUCKET, "ranged", start=-3, if_match=first)


@check
def keys_are_taken_as_they_are(world):
    for name, client in world.each():
        client.put_object(BUCKET, "y", b"y")
        for key in ("x/../y", "x/..", "..", ".", "./y", "/y", "y/", "//", "%2e%2e/y", "a b+c?d#e&f=g"):
            client.put_object(BUCKET, key, key.encode())
            assert client.get_object(BUCKET, key) == key.encode(), (name, key)
            assert client.head_object(BUCKET, key).size == len(key), (name, key)
            assert client.get_object(BUCKET, "y") == b"y", (name, key)
            assert key in [entry.key for entry in client.list_objects(BUCKET)], (name, key)
            client.delete_object(BUCKET, key)
            raises(tenfour.NotFound, client.head_object, BUCKET, key)
        for bucket in ("..", ".", "", "a/b", "bucket?x"):
            refused = raises(tenfour.InvalidRequest, client.get_object, bucket, "y")
            assert refused.code == "InvalidBucketName", (name, bucket, refused)
        told = raises(tenfour.InvalidRequest, client.put_object, BUCKET, "y", b"", metadata={"a": "two\nlines"})
        assert told.code == "InvalidArgument", (name, told)
        client.put_object(BUCKET, "y", b"", metadata={"a": "ä  and  more"})
        assert client.head_object(BUCKET, "y").metadata == {"a": "ä  and  more"}, name


@check
def arrays_come_back_as_they_were(world):
    rng = np.random.default_rng(3)
    large = rng.random((300, 400))
    more = (("large", large), ("large in Fortran order", np.asfortranarray(large)), ("large, every second", large[::2]))
    for name, client in world.each():
        for what, stored in (*check_arrays.arrays(), *more):
            client.put_object_numpy(BUCKET, "array", stored, metadata={"note": "kept"})
            back = client.get_object_numpy(BUCKET, "array")
            try:
                check_arrays.same(back, stored)
            except AssertionError as error:
                raise AssertionError(f"{name}, {what}: {error}") from None
        assert client.head_object(BUCKET, "array").metadata["note"] == "kept"
        into = np.empty_like(np.asfortranarray(large))
        client.put_object_numpy(BUCKET, "array", np.asfortranarray(large))
        client.get_object_into(BUCKET, "array", into)
        assert np.array_equal(into, large) and world.by_boto3("array") == large.T.tobytes()
        times = np.empty(5, "M8[s]")
        client.put_object_numpy(BUCKET, "times", np.arange(5).astype("M8[s]"))
        client.get_object_into(BUCKET, "times", times)
        assert np.array_equal(times, np.arange(5).astype("M8[s]"))
        raises(TypeError, client.put_object_numpy, BUCKET, "array", np.array([None]))
        client.put_object(BUCKET, "lie", b"1234567", metadata={"numpy-dtype": '"<f8"', "numpy-shape": "1"})
        assert "7 bytes" in str(raises(ValueError, client.get_object_numpy, BUCKET, "lie"))


@check
def any_buffer_will_do(world):
    data = pattern(4, 100_000)
    for name, client in world.each():
        with tempfile.TemporaryFile() as file, mmap.mmap(-1, len(data)) as mapped:
            mapped[:] = data
            file.write(data)
            file.flush()
            sources = {
                "bytes": data,
                "bytearray": bytearray(data),
                "memoryview": memoryview(b"xx" + data + b"yy")[2:-2],
                "array": array.array("h", data),
                "mmap": mapped,
                "ctypes": (ctypes.c_char * len(data)).from_buffer_copy(data),
                "read-only mapping": np.memmap(file, np.float32, "r"),
                "numpy": np.frombuffer(data, ">i4").reshape(100, 250),
                "Fortran order": np.frombuffer(data, ">i4").reshape(100, 250, order="F"),
            }
            for what, source in sources.items():
                client.put_object(BUCKET, "buffer", source)
                assert client.get_object(BUCKET, "buffer") == data, (name, what)
            targets = {
                "bytearray": bytearray(len(data)),
                "memoryview": memoryview(bytearray(len(data) + 4))[2:-2],
                "array": array.array("h", bytes(len(data))),
                "mmap": mapped,
                "ctypes": (ctypes.c_char * len(data))(),
                "numpy": np.zeros((100, 250), ">i4"),
                "Fortran order": np.zeros((100, 250), ">i4", "F"),
            }
            for what, target in targets.items():
                memoryview(target.ravel("K") if isinstance(target, np.ndarray) else target).cast("B")[:10] = bytes(10)
                assert client.get_object_into(BUCKET, "buffer", target).count == len(data), what
                flat = target.ravel("K") if isinstance(target, np.ndarray) else target
                assert bytes(memoryview(flat).cast("B")) == data, (name, what)
            scalar = ctypes.c_uint32(0)
            client.put_object(BUCKET, "scalar", ctypes.c_uint32(7))
            client.get_object_into(BUCKET, "scalar", scalar)
            assert scalar.value == 7
            # Nothing holds on to a mapping that is to be closed.
            eventually("all memory is let go", lambda client=client: client.counters()["held_bytes"] == 0)


@check
def buffers_that_will_not_do_are_said_to(world):
    data = pattern(5, 200_000)
    for name, client in world.each():
        client.put_object(BUCKET, "whole", data)
        for buffer in (b"x" * 200_000, memoryview(data), np.frombuffer(data, np.uint8)):
            assert "read-only" in str(raises(BufferError, client.get_object_into, BUCKET, "whole", buffer))
        assert data == pattern(5, 200_000)
        for room in (0, 1, 100, 199_999):
            error = raises(tenfour.BufferTooSmall, client.get_object_into, BUCKET, "whole", bytearray(room))
            assert f"200000 bytes are to be read, but it holds {room}" in str(error), (name, error)
        assert client.get_object_into(BUCKET, "whole", bytearray(99), start=1, stop=100).count == 99
        strided = np.zeros((10, 10))[:, ::2]
        assert "not contiguous" in str(raises(BufferError, client.get_object_into, BUCKET, "whole", strided))
        assert "not contiguous" in str(raises(BufferError, client.put_object, BUCKET, "whole", strided))
        for nothing in ("text", 5, None, [1, 2]):
            told = str(raises(TypeError, client.put_object, BUCKET, "whole", nothing))
            assert "buffer protocol" in told and type(nothing).__name__ in told, told
            raises(TypeError, client.get_object_into, BUCKET, "whole", nothing)
        raises(TypeError, client.put_object, BUCKET, "whole", np.array([None]))


@check
def conditions_hold(world):
    for name, client in world.each():
        key = f"conditions/{name}"
        first = client.put_object(BUCKET, key, b"first", only_if_absent=True)
        assert raises(tenfour.PreconditionFailed, client.put_object, BUCKET, key, b"x", only_if_absent=True).code
        raises(tenfour.PreconditionFailed, client.put_object, BUCKET, key, b"x", if_match="0" * 32)
        second = client.put_object(BUCKET, key, b"second", if_match=first.etag)
        assert client.get_object(BUCKET, key, if_match=f'"{second.etag}"') == b"second"
        raises(tenfour.PreconditionFailed, client.get_object, BUCKET, key, if_match=first.etag)
        raises(tenfour.PreconditionFailed, client.get_object_into, BUCKET, key, bytearray(9), if_match=first.etag)
        raises(tenfour.PreconditionFailed, client.delete_object, BUCKET, key, if_match=first.etag)
        client.delete_object(BUCKET, key, if_match=second.etag)
        client.delete_object(BUCKET, key)
        raises(ValueError, client.get_object, BUCKET, key, if_match="not an etag")
        raises(ValueError, client.put_object, BUCKET, key, b"", if_match=first.etag, only_if_absent=True)
        raises(ValueError, client.put_object, BUCKET, key, b"", mode="carrier pigeon")


@check
def errors_say_what_they_are(world):
    for name, client in world.each():
        missing = raises(tenfour.NotFound, client.get_object, BUCKET, "missing")
        assert (missing.code, missing.is_retryable) == ("NoSuchKey", False), (name, missing)
        assert isinstance(missing, tenfour.Error)
        for call in (client.head_object, client.get_object_numpy):
            raises(tenfour.NotFound, call, BUCKET, "missing")
        raises(tenfour.NotFound, client.get_object_into, BUCKET, "missing", bytearray(5))
        assert raises(tenfour.NotFound, client.put_object, "no-such-bucket", "k", b"").code == "NoSuchBucket"
        raises(tenfour.NotFound, lambda client=client: list(client.list_objects("no-such-bucket")))
        raises(tenfour.InvalidRequest, client.put_object, BUCKET, "", b"")
        raises(TypeError, client.get_object, BUCKET, 5)
        closed = world.client(name)
        closed.close()
        closed.close()
        assert "closed" in str(raises(tenfour.InvalidRequest, closed.get_object, BUCKET, "k"))
    for name in ("shm", "tcp"):
        raises(tenfour.AccessDenied, world.client, name, access_key="nobody")
        raises(tenfour.AccessDenied, world.client, name, secret_key="wrong")
    stranger = world.client("http", secret_key="wrong")
    raises(tenfour.AccessDenied, stranger.get_object, BUCKET, "k")


@check
def temporary_credentials_come_with_their_token(world):
    import boto3

    sts = boto3.client("sts", endpoint_url=world.cluster.http, region_name="us-east-1", aws_access_key_id=world.keys["access_key"],
                       aws_secret_access_key=world.keys["secret_key"])
    issued = sts.get_session_token()["Credentials"]
    keys = {"access_key": issued["AccessKeyId"], "secret_key": issued["SecretAccessKey"]}
    for name in ("shm", "tcp", "http"):
        client = world.client(name, **keys, session_token=issued["SessionToken"])
        client.put_object(BUCKET, f"temporary/{name}", b"x")
        assert client.get_object(BUCKET, f"temporary/{name}") == b"x"
    for name in ("shm", "tcp"):
        raises(tenfour.AccessDenied, world.client, name, **keys)
        raises(tenfour.AccessDenied, world.client, name, **keys, session_token=issued["SessionToken"][:-1])


@check
def credentials_that_have_expired_are_denied(world):
    class Expired(BaseHTTPRequestHandler):
        """A gateway's answer, for which others would have to wait 15 minutes."""

        def do_GET(self):
            told = b"<Error><Code>ExpiredToken</Code><Message>The provided token has expired.</Message></Error>"
            self.send_response(400)
            self.send_header("content-length", str(len(told)))
            self.end_headers()
            self.wfile.write(told)

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Expired) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with tenfour.Client(http=f"http://127.0.0.1:{server.server_port}", session_token="old", **world.keys) as client:
            assert raises(tenfour.AccessDenied, client.get_object, BUCKET, "k").code == "ExpiredToken"
        server.shutdown()


@check
def buckets_are_created_listed_and_removed(world):
    for name, client in world.each():
        bucket = f"made-over-{name}"
        client.create_bucket(bucket)
        client.create_bucket(bucket)
        world.s3.put_object(Bucket=bucket, Key="k", Body=b"x")
        found = {entry.name: entry.created for entry in client.list_buckets()}
        theirs = {entry["Name"]: entry["CreationDate"] for entry in world.s3.list_buckets()["Buckets"]}
        assert list(found) == list(theirs) and abs((found[bucket] - theirs[bucket]).total_seconds()) < 1, name
        assert raises(tenfour.InvalidRequest, client.delete_bucket, bucket).code == "BucketNotEmpty", name
        client.delete_object(bucket, "k")
        client.delete_bucket(bucket)
        assert raises(tenfour.NotFound, client.delete_bucket, bucket).code == "NoSuchBucket", name
        assert raises(tenfour.InvalidRequest, client.create_bucket, "No_Bucket").code == "InvalidBucketName", name


@check
def the_readmes_first_example_runs(world):
    """As it stands, but for the addresses of `tenfour up --rdma`; what a comment shows is what comes."""
    readme = (Path(__file__).parent.parent / "README.md").read_text()
    example = readme.split("```python\n")[1].split("```")[0]
    for default, here in {"tcp:127.0.0.1:9100": world.cluster.endpoints["tcp"], "http://127.0.0.1:9000": world.cluster.http}.items():
        assert default in example
        example = example.replace(default, here)
    names, lines, shown = {}, example.splitlines(), 0
    os.environ.update(AWS_ACCESS_KEY_ID=world.keys["access_key"], AWS_SECRET_ACCESS_KEY=world.keys["secret_key"])
    try:
        for statement in ast.parse(example).body:
            comment = lines[statement.end_lineno - 1].partition("  # ")[2]
            if isinstance(statement, ast.Expr) and comment.startswith(("b'", "{")):
                told = eval(ast.unparse(statement), names)
                assert told == ast.literal_eval(comment), (lines[statement.end_lineno - 1], told)
                shown += 1
            else:
                exec(ast.unparse(statement), names)
    finally:
        del os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    names["client"].close()
    assert shown > 2


@check
def a_client_is_pickled_by_what_it_was_made_with(world):
    for name, client in world.each():
        client.put_object(BUCKET, "pickled", b"x")
        with pickle.loads(pickle.dumps(client)) as other:
            assert other.transport == name and other.get_object(BUCKET, "pickled") == b"x"
    with world.client("tcp", part_bytes=5 << 20) as client:
        assert pickle.loads(pickle.dumps(client))._given == client._given
    # A process that is started anew, as by DataLoader on other systems.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as processes:
        client = world.clients["tcp"]
        assert processes.submit(type(client).get_object, client, BUCKET, "pickled").result() == b"x"


def read_in_a_worker(client, key):
    """As the `Dataset` of a `DataLoader` reads, however its workers were started."""
    return client.in_this_process().get_object(BUCKET, key)


@check
def workers_read_however_they_are_started(world):
    client = world.clients["tcp"]
    client.put_object(BUCKET, "worked", b"x")
    assert client.in_this_process() is client
    for method in ("fork", "spawn"):
        with ProcessPoolExecutor(2, multiprocessing.get_context(method)) as workers:
            read = [workers.submit(read_in_a_worker, client, "worked") for _ in range(4)]
            assert [each.result() for each in read] == [b"x"] * 4, method


@check
def workers_wait_for_a_gateway_as_their_parent_would(world):
    def fail_twice(*arguments):
        attempts.append(arguments)
        if len(attempts) <= 2:
            raise tenfour.Unreachable("the gateway is restarting")
        return native_client(*arguments)

    native_client = client_module.NativeClient
    with world.client("tcp", retry_timeout=0) as impatient, world.client("tcp", attempts=1) as once:
        pickles = [pickle.dumps(client) for client in (world.clients["tcp"], impatient, once)]
    with mock.patch.object(client_module, "NativeClient", fail_twice):
        attempts = []
        with pickle.loads(pickles[0]) as worker:
            assert worker.transport == "tcp" and len(attempts) == 3
        for pickled in pickles[1:]:
            attempts = []
            raises(tenfour.Unreachable, pickle.loads, pickled)

    # Over HTTP, it is the first call that waits.
    nobody = f"http://127.0.0.1:{harness.free_port()}"
    with tenfour.Client(http=nobody, connect_timeout=0.01, retry_timeout=1, attempts=2, **world.keys) as parent, pickle.loads(pickle.dumps(parent)) as worker:
        started = time.monotonic()
        raises(tenfour.Unreachable, worker.list_buckets)
        assert time.monotonic() - started >= 1


@check
def calls_are_awaited(world):
    async def there_and_back(client, name, number):
        key, data = f"awaited/{name}/{number:03}", pattern(number, number * 1000)
        await client.put_object(BUCKET, key, data)
        assert await client.get_object(BUCKET, key) == data
        into = bytearray(len(data))
        assert (await client.get_object_into(BUCKET, key, into)).count == len(data) and into == data
        return key

    async def all_at_once(name):
        async with tenfour.AsyncClient(world.client(name), calls=16) as client:
            keys = await asyncio.gather(*(there_and_back(client, name, number) for number in range(40)))
            assert [entry.key async for entry in client.list_objects(BUCKET, f"awaited/{name}/")] == keys
            try:
                await client.head_object(BUCKET, "missing")
            except tenfour.NotFound:
                return
            raise AssertionError("it is missing")

    for name in world.clients:
        asyncio.run(all_at_once(name))


@check
def a_cancelled_call_ends(world):
    async def cancelled(call):
        """The error of a call that is cancelled on its way."""
        began = time.monotonic()
        try:
            async with asyncio.timeout(0.3):
                await call
        except TimeoutError as error:
            assert time.monotonic() - began < 20
            # Python 3.11.2 sets only the context.
            return error.__cause__ or error.__context__
        raise AssertionError("it was not cancelled")

    async def cancel_calls(client):
        """Returns the buffer of a cancelled read, and a copy of it."""
        into = bytearray(1 << 20)
        assert (await cancelled(client.get_object(BUCKET, "cancelled"))).__cause__ is None
        changed = await cancelled(client.put_object(BUCKET, "cancelled", bytes(100)))
        assert type(changed.__cause__) is tenfour.OutcomeUnknown, changed.__cause__
        await cancelled(client.get_object_into(BUCKET, "cancelled", into))
        return into, bytes(into)

    async def run():
        clients = [tenfour.AsyncClient(world.client(name), calls=1) for name in world.clients]
        for client in clients:
            await client.put_object(BUCKET, "cancelled", pattern(1, 1 << 20))
        with Stopped(world.cluster.gateway()):
            buffers = await asyncio.gather(*map(cancel_calls, clients))
        for client, (into, seen) in zip(clients, buffers):
            async with client:
                assert len(await client.get_object(BUCKET, "cancelled")) in (100, 1 << 20)
                assert into == seen, "nobody writes there any more"

    asyncio.run(run())


@check
def objects_are_files(world):
    try:
        from tenfour.fs import TenfourFileSystem
    except ModuleNotFoundError:
        print("SKIPPED: fsspec is missing")
        return
    options = {"endpoints": world.cluster.endpoints["tcp"], "part_bytes": 5 << 20, **world.keys}
    files = TenfourFileSystem(**options)
    files.mkdir("files")
    data = pattern(3, 11 << 20)
    with files.open("tenfour://files/deep/large", "wb") as file:
        for start in range(0, len(data), 3_000_001):
            file.write(data[start : start + 3_000_001])
        assert not files.exists("files/deep/large"), "it is there when it is closed"
    files.pipe({"files/deep/small": b"small", "files/top": b"top"})
    assert sorted(files.find("files")) == ["files/deep/large", "files/deep/small", "files/top"]
    assert sorted(files.ls("files", detail=False)) == ["files/deep", "files/top"] and files.isdir("files/deep")
    assert [found["size"] for found in files.glob("files/*/l*", detail=True).values()] == [len(data)]
    with files.open("files/deep/large") as file:
        file.seek(-5, 2)
        assert file.read() == data[-5:]
        file.seek(7_000_000)
        assert file.read(100) == data[7_000_000:7_000_100]
    assert files.cat_file("files/top", start=-2) == b"op" and files.cat_file("files/top", start=3) == b""
    files.copy("files/deep/large", "files/copy")
    assert files.cat("files/copy") == data
    with mock.patch.object(tenfour.ObjectReader, "read", side_effect=OSError("it was replaced while it was read")):
        raises(OSError, files.cp_file, "files/deep/large", "files/top")
    assert files.cat("files/top") == b"top", "a copy that breaks off replaces nothing"
    raises(FileNotFoundError, files.cat_file, "files/missing")
    raises(FileExistsError, files.pipe_file, "files/top", b"", mode="create")
    raises(OSError, files.rmdir, "files")
    assert pickle.loads(pickle.dumps(files)).cat_file("files/top") == b"top"
    with files._client_locks[os.getpid()]:
        forked = multiprocessing.get_context("fork")
        child = forked.Process(target=files.cat_file, args=("files/top",), daemon=True)
        child.start()
    child.join(60)
    assert child.exitcode == 0, "it waits for no thread of its parent"
    files.client.put_object("files", "marked/", b"")
    assert files.isdir("files/marked") and files.ls("files/marked") == files.find("files/marked") == []
    files.rm("files/marked")
    assert not files.exists("files/marked")
    files.client.put_object("files", "marked/", b"")
    files.rm("files", recursive=True)
    assert not files.exists("files") and "files" not in files.ls("", detail=False)


@check
def http_is_taken_only_when_it_was_named(world):
    nowhere = f"tcp:127.0.0.1:{harness.free_port()}"
    unreachable = raises(tenfour.Unreachable, tenfour.Client, nowhere, patience=0, **world.keys)
    assert nowhere in str(unreachable) and "refused" in str(unreachable), unreachable
    nobody = nowhere.replace("tcp:", "http://")
    with tenfour.Client(http=nobody, patience=0, attempts=1, **world.keys) as client:
        raises(tenfour.Unreachable, client.head_object, BUCKET, "k")
    assert "patience" in str(raises(ValueError, tenfour.Client, nowhere, patience=-1, **world.keys))
    raises(ValueError, tenfour.Client, nowhere, retry_timeout=-1, **world.keys)
    raises(tenfour.Unreachable, tenfour.Client, nowhere, retry_timeout=0, patience=-1, **world.keys)
    with tenfour.Client([nowhere], http=world.cluster.http, **world.keys) as client:
        assert client.transport == "http"
        assert client.put_object(BUCKET, "fallback", b"x").transport == "http"
    both = [nowhere, world.cluster.endpoints["shm"]]
    with tenfour.Client(both, http=world.cluster.http, **world.keys) as client:
        assert client.transport == "shm"


@check
def keys_are_listed(world):
    names = [f"list/{folder}/{number:02}" for folder in ("a", "b", "ä") for number in range(12)]
    for key in reversed(names):
        world.clients["tcp"].put_object(BUCKET, key, key.encode())
    for name, client in world.each():
        listed = list(client.list_objects(BUCKET, "list/"))
        assert [entry.key for entry in listed] == sorted(names, key=str.encode), name
        assert all(entry.size == len(entry.key.encode()) and len(entry.etag) == 32 for entry in listed)
        rolled = list(client.list_objects(BUCKET, "list/", delimiter="/"))
        assert [(entry.key, entry.is_prefix) for entry in rolled] == [(f"list/{f}/", True) for f in "abä"]
        after = [entry.key for entry in client.list_objects(BUCKET, "list/b", start_after="list/b/09")]
        assert after == ["list/b/10", "list/b/11"]
        pages, client_module.PAGE_KEYS = client_module.PAGE_KEYS, 5
        try:
            assert [entry.key for entry in client.list_objects(BUCKET, "list/")] == sorted(names, key=str.encode)
        finally:
            client_module.PAGE_KEYS = pages
    for key in names:
        client.delete_object(BUCKET, key)
    assert list(client.list_objects(BUCKET, "list/")) == []


@check
def waiting_leaves_other_threads_alone(world):
    data = pattern(6, 1 << 20)
    for name, client in world.each():
        client.put_object(BUCKET, "waited", data)
        got = []
        waiting = threading.Thread(target=lambda client=client: got.append(client.get_object(BUCKET, "waited")))
        with Stopped(world.cluster.gateway()):
            waiting.start()
            steps, until = 0, time.monotonic() + 0.5
            while time.monotonic() < until:
                steps += 1
            assert not got and waiting.is_alive()
        assert steps > 10_000, f"{name}: another thread got {steps} steps done in half a second"
        waiting.join(60)
        assert got == [data], name


@check
def one_client_serves_many_threads(world):
    for name, client in world.each():
        failed = []

        def work(number, name=name, client=client, failed=failed):
            try:
                for round in range(6):
                    data = pattern(number * 100 + round, 1 + number * 50_000)
                    client.put_object(BUCKET, f"threads/{name}/{number}", data)
                    into = bytearray(len(data))
                    client.get_object_into(BUCKET, f"threads/{name}/{number}", into)
                    assert into == data
            except BaseException as error:
                failed.append(error)

        threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(120)
        assert not failed, (name, failed)


@check
def an_interrupted_call_leaves_memory_alone(world):
    size = 8 << 20
    for name in ("shm", "tcp", "http"):
        with world.client(name) as client:
            client.put_object(BUCKET, "interrupted", pattern(7, size))
            into = bytearray(b"\xee" * size)
            with Stopped(world.cluster.gateway()):
                took = interrupted(client.get_object_into, BUCKET, "interrupted", into)
                assert took < 20, (name, took)
                seen = bytes(into)
            # The gateway goes on, and finds nothing that it may write to.
            time.sleep(0.5)
            assert into == seen, name
            assert client.get_object(BUCKET, "interrupted") == pattern(7, size)
            eventually("the buffer is let go", lambda into=into: is_let_go(into))
            source = bytearray(pattern(8, size))
            with Stopped(world.cluster.gateway()):
                interrupted(client.put_object, BUCKET, "interrupted/put", source)
                if name == "tcp":
                    # The gateway may still read it: it was granted.
                    assert client.counters()["held_bytes"] == size
                    raises(BufferError, source.append, 1)
            eventually("the source is let go", lambda it=source: is_let_go(it))


@check
def an_interrupted_read_keeps_the_versions_of_handles(world):
    with world.client("tcp") as client:
        client.put_object(BUCKET, "pinned", b"old")
        with client.open(BUCKET, "pinned") as handle:
            client.put_object(BUCKET, "pinned", b"new")
            gateway = world.cluster.gateway()
            with Stopped(gateway):
                threading.Timer(1.5, os.kill, (gateway, signal.SIGCONT)).start()
                interrupted(client.get_object_into, BUCKET, "pinned", bytearray(3))
            assert handle.read() == b"old"


def interrupted(call, *arguments):
    """Interrupts a call after half a second; how long it took to end."""
    timer = threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT))
    timer.start()
    began = time.monotonic()
    raises(KeyboardInterrupt, call, *arguments)
    return time.monotonic() - began


@check
def a_client_that_is_closed_during_a_call_ends_after_it(world):
    data = pattern(9, 1 << 20)
    own = lambda: [task for task in os.listdir("/proc/self/task") if is_of_a_client(task)]
    for name in ("shm", "tcp", "http"):
        before = len(own())
        client, got = world.client(name), []
        client.put_object(BUCKET, "closed", data)
        waiting = threading.Thread(target=lambda client=client, got=got: got.append(client.get_object(BUCKET, "closed")))
        with Stopped(world.cluster.gateway()):
            waiting.start()
            time.sleep(0.3)
            client.close()
            assert "closed" in str(raises(tenfour.InvalidRequest, client.get_object, BUCKET, "closed"))
            assert waiting.is_alive()
        waiting.join(60)
        assert got == [data], name
        eventually("its threads end", lambda before=before: len(own()) == before)


def is_of_a_client(task):
    try:
        with open(f"/proc/self/task/{task}/comm") as name:
            return name.read().startswith("tenfour")
    except OSError:
        return False


@check
def a_signals_handler_may_make_calls(world):
    for name, client in world.each():
        client.put_object(BUCKET, "signalled", b"x")
        seen = []
        before = signal.signal(signal.SIGALRM, lambda *_: seen.append(client.head_object(BUCKET, "signalled").size))
        gateway = Stopped(world.cluster.gateway())
        try:
            with gateway:
                threading.Timer(0.5, os.kill, (gateway.pid, signal.SIGCONT)).start()
                signal.setitimer(signal.ITIMER_REAL, 0.1)
                assert client.get_object(BUCKET, "signalled") == b"x"
        finally:
            signal.signal(signal.SIGALRM, before)
        assert seen == [1], (name, seen)


@check
def a_gateway_that_is_started_anew_is_waited_for(world):
    world.clients["tcp"].put_object(BUCKET, "before", b"before")
    os.kill(world.cluster.gateway(), signal.SIGKILL)
    with ThreadPoolExecutor() as threads:
        reading = {name: threads.submit(client.get_object, BUCKET, "before") for name, client in world.each()}
        making = threads.submit(world.client, "tcp", connect_timeout=harness.PATIENCE_S)
        for name, read in reading.items():
            assert read.result() == b"before", name
        making.result().close()
    for name, client in world.each():
        assert client.put_object(BUCKET, "after", b"after").transport == name


@check
def an_upload_survives_its_gateway(world):
    size = 5 << 20
    clients = {f"survived/{name}": world.client(name, part_bytes=size) for name in world.clients}
    survives(world, clients, pattern(11, 12 * size + 1), 13, parts)
    for client in clients.values():
        client.close()


@check
def a_large_object_survives_its_gateway_by_default(world):
    survives(world, {"large": world.clients["tcp"]}, pattern(12, 1 << 20) * 257, 2, uploads)


def survives(world, clients, data, count, begun):
    """Kills the gateway while each client stores the data, in so many parts, under its key."""
    for _ in range(20):
        with ThreadPoolExecutor() as threads:
            putting = {key: threads.submit(client.put_object, BUCKET, key, data) for key, client in clients.items()}
            all_begun = lambda putting=putting: all(begun(world, key) or put.done() for key, put in putting.items())
            eventually("each has begun", all_begun, harness.PATIENCE_S)
            os.kill(world.cluster.gateway(), signal.SIGKILL)
            was_under_way = not all(put.done() for put in putting.values())
            for key, put in putting.items():
                assert put.result().etag.endswith(f"-{count}"), key
        for key, client in clients.items():
            assert client.get_object(BUCKET, key) == data, key
            assert uploads(world, key) == []
        if was_under_way:
            return
    raise AssertionError("all were faster, each time")


def uploads(world, key):
    """Those that run."""
    return world.s3.list_multipart_uploads(Bucket=BUCKET, Prefix=key).get("Uploads", [])


def parts(world, key):
    """Of an upload that runs."""
    try:
        listed = [world.s3.list_parts(Bucket=BUCKET, Key=key, UploadId=upload["UploadId"]) for upload in uploads(world, key)]
    except world.s3.exceptions.NoSuchUpload:  # It was completed between the two requests.
        return []
    return [part for page in listed for part in page.get("Parts", [])]


@check
def a_child_after_a_fork_is_told(world):
    client = world.client("shm")
    child = os.fork()
    if child == 0:
        try:
            ok = "fork" in str(raises(tenfour.InvalidRequest, client.get_object, BUCKET, "k"))
            anew = client.in_this_process()
            anew.put_object(BUCKET, "from a child's client", b"x")
            ok = ok and anew is client.in_this_process() is not client
            client.close()
            with world.client("tcp") as own:
                own.put_object(BUCKET, "from a child", b"x")
            os._exit(0 if ok else 2)
        except BaseException as error:
            print(f"in the child: {error!r}", flush=True)
            os._exit(3)
    assert os.waitpid(child, 0)[1] == 0
    assert client.get_object(BUCKET, "from a child") == b"x"
    client.close()


@check
def a_child_keeps_no_connection_of_a_parent_that_was_killed(world):
    for name in ("shm", "tcp"):
        # Of other checks the gateway may not have noticed yet that they are over.
        assert world.clients[name].transport == name
        eventually("the world's own is the only one", lambda name=name: connections(world, name) == 1)
        said, say = os.pipe()
        parent = os.fork()
        if parent == 0:
            try:
                client = world.client(name)
                client.put_object(BUCKET, "from a parent", b"x")
                child = os.fork()
                if child == 0:
                    os.write(say, b"%d" % os.getpid())
                    time.sleep(3600)
                os.waitpid(child, 0)
            finally:
                os._exit(1)
        os.close(say)
        child = int(os.read(said, 20))
        try:
            assert connections(world, name) == 2, name
            os.kill(parent, signal.SIGKILL)
            os.waitpid(parent, 0)
            eventually("the gateway hangs up", lambda name=name: connections(world, name) == 1)
        finally:
            os.kill(child, signal.SIGKILL)
            os.close(said)


def connections(world, name):
    """How many the gateway has, as the kernel tells."""
    at = world.cluster.endpoints[name].removeprefix(f"{name}:")
    with open("/proc/net/unix" if name == "shm" else "/proc/net/tcp") as table:
        lines = [line.split() for line in table]
    if name == "shm":
        return sum(line[-1] == at and line[5] == "03" for line in lines)
    port = f":{int(at.rpartition(':')[2]):04X}"
    return sum(line[1].endswith(port) and line[3] == "01" for line in lines)


@check
def clients_leave_nothing_behind(world):
    threads = lambda: len(os.listdir("/proc/self/task"))
    files = lambda: len(os.listdir("/proc/self/fd"))
    before = threads(), files()
    for round in range(10):
        for name in ("shm", "tcp", "http"):
            client = world.client(name)
            client.put_object(BUCKET, "short", b"x" * 100_000)
            if round % 2:
                client.close()
            del client
    eventually("threads and files are as before", lambda: (threads() <= before[0], files() <= before[1]) == (True, True))


def is_refused(status, call, **named):
    try:
        call(**named)
    except ClientError as error:
        return error.response["ResponseMetadata"]["HTTPStatusCode"] == status
    return False


@check
def deleted_is_gone_for_all(world):
    for name, client in world.each():
        client.put_object(BUCKET, f"deleted/{name}", b"x")
        client.delete_object(BUCKET, f"deleted/{name}")
        assert is_refused(404, world.s3.get_object, Bucket=BUCKET, Key=f"deleted/{name}")


@check
def programs_written_against_the_release(world):
    endpoints = ",".join(world.cluster.endpoints[name] for name in ("tcp", "shm"))
    variables = {
        "PYTHONPATH": str(Path(tenfour.__file__).parent.parent),
        "TENFOUR_ENDPOINTS": endpoints,
        "TENFOUR_HTTP": world.cluster.http,
        "AWS_ACCESS_KEY_ID": world.keys["access_key"],
        "AWS_SECRET_ACCESS_KEY": world.keys["secret_key"],
    }
    program = Path(__file__).with_name("released_programs.py")
    told = subprocess.run([sys.executable, program], env=os.environ | variables, capture_output=True, text=True, timeout=300)
    assert told.returncode == 0, told.stdout + told.stderr

    # The example in the README of be64bb09; only its addresses are replaced.
    example = (Path(__file__).parents[2] / "tests" / "released" / "be64bb09" / "readme.py").read_text()
    example = example.replace("tcp:127.0.0.1:9100", world.cluster.endpoints["tcp"]).replace("http://127.0.0.1:9000", world.cluster.http)
    result = subprocess.run([sys.executable, "-c", example], env=os.environ | variables, capture_output=True, text=True, timeout=300)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "step-1/weights 8388608" in result.stdout, result.stdout


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tenfour", required=True)
    parser.add_argument("--native")
    parser.add_argument("--only", default="")
    given = parser.parse_args()
    harness.package(given.native)
    import tenfour
    import tenfour._client as client_module

    world = World(given.tenfour)
    try:
        failed = harness.run(given.only, world)
    finally:
        world.stop()
    sys.exit(1 if failed else 0)

"""Replication under killed processes, a cut link and lost responses: between two clusters, with a failover and the way back; or into MinIO.

usage: replication.py TENFOUR DIRECTORY two-clusters
       replication.py TENFOUR DIRECTORY minio ENDPOINT ACCESS_KEY SECRET_KEY     a MinIO on loopback. Needs boto3.
"""

import contextlib
import http.client
import json
import os
import random
import signal
import socket
import subprocess
import sys
import threading
import time
import tomllib
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

TIMEOUT_S = 150
BUCKET = "data"
PART_BYTES = 5 << 20
BLOCKED_TAG = "blocked=1"
ODD_KEY = "odd/ä +%&<'?#.txt"
CUSTOMER_KEY = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
tenfour, directory = sys.argv[1], Path(sys.argv[2])


def connect(service: str, endpoint: str, keys: tuple[str, str]) -> Any:
    config = Config(retries={"total_max_attempts": 1}, read_timeout=30, s3={"addressing_style": "path"}, proxies={})
    return boto3.client(service, endpoint_url=endpoint, aws_access_key_id=keys[0], aws_secret_access_key=keys[1], region_name="us-east-1", config=config)


def wait_for(what: str, condition: Callable[[], Any]) -> None:
    started = time.monotonic()
    while not condition():
        assert time.monotonic() < started + TIMEOUT_S, f"timed out waiting for {what}"
        time.sleep(0.3)
    print(f"{time.monotonic() - started:5.1f} s for {what}", flush=True)


def rejects(code: str, reason: str, call: Callable[[], Any]) -> None:
    try:
        call()
    except ClientError as error:
        assert error.response["Error"]["Code"] == code and reason in error.response["Error"]["Message"], error
    else:
        raise AssertionError(f"expected {code}: {reason}")


def free_ports(count: int) -> int:
    """Returns the first of `count` consecutive free ports."""
    for first in random.sample(range(10_000, 19_000), 1000):
        with contextlib.suppress(OSError):
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
            return first
    raise AssertionError("no free ports")


class Link:
    """A TCP proxy between the sites, which can be cut, block uploads with `BLOCKED_TAG`, and lose the responses to writes that have taken effect."""

    def __init__(self, endpoint: str) -> None:
        self.port, self.listener = int(endpoint.rpartition(":")[2]), socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self.is_cut, self.loss_rate, self.lost_responses = False, 0.0, 0
        self.is_blocking, self.blocked_requests = False, 0
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            threading.Thread(target=self.serve, args=(self.listener.accept()[0],), daemon=True).start()

    def serve(self, client: socket.socket) -> None:
        is_doomed = threading.Event()

        def relay(source: socket.socket, sink: socket.socket) -> None:
            with contextlib.suppress(OSError):
                while (data := source.recv(1 << 18)) and not self.is_cut:
                    if source is client and self.is_blocking and BLOCKED_TAG.encode() in data:
                        self.blocked_requests += 1
                        break
                    if source is client and data.startswith((b"PUT /", b"POST /", b"DELETE /")) and random.random() < self.loss_rate:
                        is_doomed.set()
                    elif source is not client and is_doomed.is_set():
                        self.lost_responses += 1
                        break
                    sink.sendall(data)
            for end in (source, sink):
                with contextlib.suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)

        with client, contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port)) as server:
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=relay, args=(client, server), daemon=True).start()
            relay(server, client)


class Cluster:
    def __init__(self, stack: contextlib.ExitStack, name: str, gateways: int) -> None:
        self.data, port = directory / name, free_ports(gateways)
        self.options = f"up --end-with-stdin --segment 8MiB --nodes 3 --gateways {gateways} --s3 127.0.0.1:{port} --console-listen none --sse-c-without-tls"
        self.running = stack.enter_context(contextlib.ExitStack())
        self.start()
        credentials = tomllib.loads((self.data / "credentials").read_text())
        self.endpoint, self.keys = f"http://127.0.0.1:{port}", (credentials["access_key"], credentials["secret_key"])
        self.s3, self.iam = connect("s3", self.endpoint, self.keys), connect("iam", self.endpoint, self.keys)

    def start(self) -> None:
        command = [tenfour, *self.options.split(), "--data", str(self.data)]
        process = self.running.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert process.stdin and process.stdout
        self.running.callback(process.communicate, timeout=TIMEOUT_S)
        assert any(line.startswith(b"tenfour is up") for line in process.stdout), f"{self.data.name} did not start"

    def stop(self) -> None:
        self.running.close()

    def attempt(self, line: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([tenfour, *line.split(), "--data", self.data], capture_output=True, text=True, timeout=TIMEOUT_S)

    def json(self, line: str) -> Any:
        result = self.attempt(f"{line} --json")
        assert result.returncode == 0, result
        return json.loads(result.stdout)

    def add_remote(self, name: str, endpoint: str, keys: tuple[str, str]) -> None:
        self.json(f"remote add {name} {endpoint} --access-key={keys[0]} --secret-key={keys[1]}")

    def add_user(self, name: str, statements: list[dict[str, Any]]) -> tuple[str, str]:
        self.iam.create_user(UserName=name)
        self.iam.put_user_policy(UserName=name, PolicyName="p", PolicyDocument=json.dumps({"Version": "2012-10-17", "Statement": statements}))
        key = self.iam.create_access_key(UserName=name)["AccessKey"]
        return key["AccessKeyId"], key["SecretAccessKey"]

    def kill(self, name: str) -> None:
        """Kills one of this cluster's processes. `tenfour up` restarts it."""
        config_prefix = f"{self.data / name}/".encode()
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                if any(word.startswith(config_prefix) for word in path.read_bytes().split(b"\0")):
                    return os.kill(int(path.parent.name), signal.SIGKILL)
        raise AssertionError(f"{name} is not running")

    def queue(self) -> dict[str, Any]:
        result = self.attempt("admin replication status --json")
        return next((entry for entry in json.loads(result.stdout)["buckets"] if entry["bucket"] == BUCKET), {}) if result.returncode == 0 else {}

    def metric(self, name: str) -> float:
        with subprocess.Popen([tenfour, "exporter", "--listen", "127.0.0.1:0", "--data", self.data], stdout=subprocess.PIPE, text=True) as exporter:
            try:
                assert exporter.stdout
                connection = http.client.HTTPConnection(exporter.stdout.readline().split("/")[2], timeout=TIMEOUT_S)
                connection.request("GET", "/metrics")
                page = connection.getresponse().read().decode()
            finally:
                exporter.kill()
        return float(page.split(f'{name}{{bucket="{BUCKET}"}} ')[1].split()[0])

    def drain(self) -> None:
        wait_for("the queue to drain", lambda: (queue := self.queue()) and queue["pending_versions"] == 0 and not queue["scanning"])


def manual_policy() -> list[dict[str, Any]]:
    """The statements that the manual gives the replication user."""
    manual = (Path(__file__).resolve().parents[2] / "docs/operations/replication.md").read_text()
    return json.loads(manual.split("--policy-document '")[1].split("'")[0])["Statement"]


def replicate(s3: Any, remote: str, bucket: str = BUCKET, **rule: Any) -> None:
    enabled = {"Status": "Enabled"}
    defaults = {"ID": "all", **enabled, "Priority": 1, "Filter": {}, "DeleteMarkerReplication": enabled, "ExistingObjectReplication": enabled}
    configuration = {"Role": remote, "Rules": [defaults | {"Destination": {"Bucket": f"arn:aws:s3:::{BUCKET}"}} | rule]}
    s3.put_bucket_replication(Bucket=bucket, ReplicationConfiguration=configuration)
    assert s3.get_bucket_replication(Bucket=bucket)["ReplicationConfiguration"] == configuration


def put(s3: Any, key: str, body: bytes = b"content", **options: Any) -> str:
    return str(s3.put_object(Bucket=BUCKET, Key=key, Body=body, **options).get("VersionId"))


def put_parts(s3: Any, key: str, **options: Any) -> None:
    upload = {"Bucket": BUCKET, "Key": key, "UploadId": s3.create_multipart_upload(Bucket=BUCKET, Key=key, **options)["UploadId"]}
    parts = []
    for number, size in [(1, PART_BYTES + 1), (3, 1000)]:
        response = s3.upload_part(**upload, PartNumber=number, Body=random.randbytes(size))
        parts.append({"PartNumber": number, "ETag": response["ETag"]})
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})


def status_of(s3: Any, key: str, **options: Any) -> str | None:
    status: str | None = s3.head_object(Bucket=BUCKET, Key=key, **options).get("ReplicationStatus")
    return status


def versions(s3: Any, keeps_identity: bool) -> dict[str, Any]:
    """Everything that a client can see of the bucket, by kind and key, newest first."""
    found: dict[str, Any] = {}
    identity = ["VersionId", "LastModified"] if keeps_identity else []
    described = "ContentType CacheControl Metadata ObjectLockMode ObjectLockRetainUntilDate ServerSideEncryption ChecksumCRC32 ChecksumSHA256".split()
    for page in s3.get_paginator("list_object_versions").paginate(Bucket=BUCKET):
        for kind in ("Versions", "DeleteMarkers"):
            for entry in (entry for entry in page.get(kind, []) if entry["Key"] != "sse-c"):
                version = {name: entry.get(name) for name in ["IsLatest", "Size", "ETag", *identity]}
                if kind == "Versions":
                    address = {"Bucket": BUCKET, "Key": entry["Key"], "VersionId": entry["VersionId"]}
                    response = s3.get_object(**address)
                    version |= {name: response.get(name) for name in described if keeps_identity or not name.startswith("Checksum")}
                    version |= {"body": hash(response["Body"].read()), "hold": response.get("ObjectLockLegalHoldStatus") == "ON"}
                    version["tags"] = s3.get_object_tagging(**address)["TagSet"] if response.get("TagCount") else []
                found.setdefault(f"{kind} {entry['Key']}", []).append(version)
    return found


def assert_same(source: Any, destination: Any, keeps_identity: bool) -> None:
    expected, actual = versions(source, keeps_identity), versions(destination, keeps_identity)
    for name in expected | actual:
        assert expected.get(name) == actual.get(name), f"{name}:\n{expected.get(name)}\n{actual.get(name)}"
    print(f"{sum(map(len, expected.values()))} versions are the same", flush=True)


@contextlib.contextmanager
def load(s3: Any) -> Iterator[Callable[[], None]]:
    """Writes, tags and deletes a few keys, and yields a function that waits for more writes. A request that fails may have taken effect."""
    should_stop, written_keys = threading.Event(), []

    def wait_for_writes() -> None:
        wanted_count = len(written_keys) + 25
        wait_for("writes", lambda: len(written_keys) >= wanted_count)

    def run() -> None:
        while not should_stop.wait(0.01):
            key, choice = f"load/{random.randrange(30)}", random.random()
            with contextlib.suppress(BotoCoreError, ClientError):
                if choice < 0.65:
                    put(s3, key, random.randbytes(random.choice([0, 10, 10, 300_000])))
                    written_keys.append(key)
                elif choice < 0.85:
                    s3.put_object_tagging(Bucket=BUCKET, Key=key, Tagging={"TagSet": [{"Key": "n", "Value": str(choice)}]})
                else:
                    s3.head_object(Bucket=BUCKET, Key=key)
                    s3.delete_object(Bucket=BUCKET, Key=key)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield wait_for_writes
    finally:
        should_stop.set()
        thread.join()


def write_existing_objects(s3: Any) -> None:
    """Gives the bucket a null version, a history and locks, before it is replicated."""
    s3.create_bucket(Bucket=BUCKET)
    put(s3, "history", b"null version")
    rejects("InvalidRequest", "Versioning", lambda: replicate(s3, "west"))
    s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object_lock_configuration(Bucket=BUCKET, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    put(s3, "history", b"second")
    s3.delete_object(Bucket=BUCKET, Key="history")
    put(s3, "history", b"fourth", ChecksumAlgorithm="SHA256", ContentType="a/b")
    put(s3, ODD_KEY, Metadata={"color": "dark  red"}, ContentType="text/plain", CacheControl="no-cache", Tagging="a+b=c%2Fd")
    put(s3, "locked", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=in_days(2), ObjectLockLegalHoldStatus="ON")
    put_parts(s3, "parts")


def in_days(days: int) -> datetime:
    return datetime.now(timezone.utc).replace(microsecond=0) + timedelta(days=days)


def survive_faults(source: Cluster, link: Link, victims: list[tuple[Cluster, str]]) -> None:
    link.loss_rate = 0.15
    with load(source.s3) as wait_for_writes:
        wait_for_writes()
        link.is_cut = True
        put(source.s3, "while-cut")
        put_parts(source.s3, "parts")
        wait_for("status to show the cut", lambda: (queue := source.queue()).get("error") and queue["oldest_pending_seconds"] >= 2)
        assert status_of(source.s3, "while-cut") == "PENDING"
        report = source.attempt("status")
        assert "Replication is failing" in report.stdout and f"replication of {BUCKET}:" in report.stdout, report
        assert source.metric("tenfour_replication_oldest_pending_seconds") >= 2
        source.json("admin split-group 1 --yes")
        link.is_cut = False
        for cluster, name in victims:
            wait_for_writes()
            cluster.kill(name)
    wait_for("a lost response", lambda: link.lost_responses)
    link.loss_rate = 0
    source.drain()
    assert status_of(source.s3, "while-cut") == "COMPLETED"
    assert source.queue()["failed_versions"] == 0, source.attempt(f"admin replication failures {BUCKET}").stdout


def change_attributes(s3: Any) -> None:
    s3.delete_object_tagging(Bucket=BUCKET, Key=ODD_KEY)
    s3.put_object_legal_hold(Bucket=BUCKET, Key="locked", LegalHold={"Status": "OFF"})
    s3.put_object_retention(Bucket=BUCKET, Key="locked", Retention={"Mode": "GOVERNANCE", "RetainUntilDate": in_days(1)}, BypassGovernanceRetention=True)
    s3.put_object_legal_hold(Bucket=BUCKET, Key="parts", LegalHold={"Status": "ON"})


def resync_restores_a_lost_replica(source: Cluster, destination: Any) -> None:
    destination.delete_object(Bucket=BUCKET, Key="while-cut", VersionId=destination.head_object(Bucket=BUCKET, Key="while-cut")["VersionId"])
    source.json(f"admin replication resync {BUCKET}")
    wait_for("the resync", lambda: destination.list_objects_v2(Bucket=BUCKET, Prefix="while-cut")["KeyCount"])
    source.drain()


def restored_queue_is_sent_once(source: Cluster, link: Link) -> None:
    """Restores a backup with two pending versions, of which one has since arrived."""
    link.is_cut = link.is_blocking = True
    put(source.s3, "wanted/sent")
    put(source.s3, "wanted/blocked", Tagging=BLOCKED_TAG)
    source.json("admin backup-metadata")
    link.is_cut = False
    wait_for("one version to arrive", lambda: status_of(source.s3, "wanted/sent") == "COMPLETED")
    link.is_cut = True
    source.stop()
    result = source.attempt("admin restore-metadata --replace")
    assert result.returncode == 0, result
    source.start()
    # A scheduled backup may be newer than the one above, and have only the blocked version.
    wait_for("the restored queue", lambda: source.queue().get("pending_versions") in (1, 2))
    link.is_cut = link.is_blocking = False
    source.drain()
    assert (status_of(source.s3, "wanted/sent"), status_of(source.s3, "wanted/blocked")) == ("COMPLETED", "COMPLETED")


def bodies(s3: Any, key: str) -> list[bytes]:
    """The data of a key's versions, newest first."""
    entries = s3.list_object_versions(Bucket=BUCKET, Prefix=key)["Versions"]
    return [s3.get_object(Bucket=BUCKET, Key=key, VersionId=entry["VersionId"])["Body"].read() for entry in entries]


def retry_adopts_no_other_version(source: Cluster, link: Link, store: Any) -> None:
    """An older version of the same size arrives between two attempts to send a newer one."""
    replicate(source.s3, "west", Filter={"Prefix": "other/"})
    old_version = put(source.s3, "order/retried", b"old")
    replicate(source.s3, "west", Filter={"Prefix": "order/"}, ExistingObjectReplication={"Status": "Disabled"})
    link.is_blocking = True
    put(source.s3, "order/retried", b"new", Tagging=BLOCKED_TAG)
    wait_for("an attempt to send the new version", lambda: link.blocked_requests)
    replicate(source.s3, "west", Filter={"Prefix": "order/"})
    wait_for("the old version to arrive", lambda: status_of(source.s3, "order/retried", VersionId=old_version) == "COMPLETED")
    link.is_blocking = False
    source.drain()
    assert bodies(store, "order/retried") == [b"new", b"old"]


def resync_keeps_the_current_version(source: Cluster, store: Any) -> None:
    """The store has expired a key's noncurrent versions."""
    oldest_version, *_ = [put(source.s3, "order/expired", body) for body in (b"1", b"2", b"3")]
    source.drain()
    for entry in store.list_object_versions(Bucket=BUCKET, Prefix="order/expired")["Versions"][1:]:
        store.delete_object(Bucket=BUCKET, Key="order/expired", VersionId=entry["VersionId"])
    source.json(f"admin replication resync {BUCKET}")
    source.drain()
    assert bodies(store, "order/expired") == [b"3"]
    assert (status_of(source.s3, "order/expired", VersionId=oldest_version), status_of(source.s3, "order/expired")) == ("FAILED", "COMPLETED")


def imported_versions_are_not_sent_back(source: Cluster, store: Any) -> None:
    """The way back from another store, which has meanwhile expired the oldest version."""
    key = {"Bucket": "back", "Key": "k"}
    for s3 in (store, source.s3):
        s3.create_bucket(Bucket="back")
        s3.put_bucket_versioning(Bucket="back", VersioningConfiguration={"Status": "Enabled"})
    ids = [store.put_object(**key, Body=body)["VersionId"] for body in (b"1", b"2", b"3")]
    source.json("import start --from west/back --bucket back")
    wait_for("the import", lambda: source.attempt("import finish --bucket back").returncode == 0)
    store.delete_object(**key, VersionId=ids[0])
    replicate(source.s3, "west", "back", Destination={"Bucket": "arn:aws:s3:::back"})
    wait_for("the imported versions", lambda: source.s3.head_object(**key).get("ReplicationStatus") == "COMPLETED")
    assert [entry["VersionId"] for entry in store.list_object_versions(Bucket="back")["Versions"]] == [ids[2], ids[1]]


def unlisted_objects_are_not_lost(cluster: Cluster, store: Any) -> None:
    """A MinIO with several drives omits `logs/today` from its listings, because `logs` is a key too."""
    store.create_bucket(Bucket="hiding")
    store.put_object(Bucket="hiding", Key="logs", Body=b"")
    cluster.json("import start --from west/hiding --bucket hiding")
    cluster.json("import status --wait --bucket hiding")
    refusal = cluster.attempt("import finish --bucket hiding")
    assert refusal.returncode == 1 and "below logs/" in refusal.stdout, refusal
    cluster.json("import finish --bucket hiding --trust-listing")


def check_rights(east: Cluster, west: Cluster) -> None:
    user = east.json("admin user add tenant")
    tenant = connect("s3", east.endpoint, (user["access_key"], user["secret_key"]))
    tenant.create_bucket(Bucket="tenant")
    tenant.put_bucket_versioning(Bucket="tenant", VersioningConfiguration={"Status": "Enabled"})
    rejects("AccessDenied", "tenfour:UseRemote", lambda: replicate(tenant, "west", "tenant"))

    writer = connect("s3", west.endpoint, west.add_user("writer", [{"Effect": "Allow", "Action": ["s3:PutObject", "s3:DeleteObject"], "Resource": "*"}]))
    put_identity = {"x-amz-tenfour-replica-version": "1".zfill(16) * 2, "x-amz-tenfour-replica-modified": "1"}
    writer.meta.events.register("before-call.s3", lambda params, **_: params["headers"].update(put_identity))
    rejects("AccessDenied", "", lambda: put(writer, "backdated"))
    rejects("AccessDenied", "", lambda: writer.delete_object(Bucket=BUCKET, Key="backdated"))


def two_clusters(stack: contextlib.ExitStack) -> None:
    east, west = Cluster(stack, "east", 2), Cluster(stack, "west", 1)
    link = Link(west.endpoint)
    west_keys = west.add_user("replication", manual_policy())
    east.add_remote("west", link.endpoint, west_keys)
    west.add_remote("east", east.endpoint, east.add_user("replication", manual_policy()))
    write_existing_objects(east.s3)
    rejects("InvalidRequest", "no remote named", lambda: replicate(east.s3, "north"))
    rejects("InvalidRequest", "NoSuchBucket", lambda: replicate(east.s3, "west"))
    west.s3.create_bucket(Bucket=BUCKET)
    rejects("InvalidRequest", "versioning", lambda: replicate(east.s3, "west"))
    west.s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    rejects("InvalidRequest", "Object Lock", lambda: replicate(east.s3, "west"))
    west.s3.put_object_lock_configuration(Bucket=BUCKET, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    east.add_remote("self", east.endpoint, east.keys)
    rejects("InvalidRequest", "itself", lambda: replicate(east.s3, "self"))
    replicate(east.s3, "west")
    rejects("InvalidRequest", "two-way", lambda: replicate(west.s3, "east"))
    rejects("InvalidBucketState", "replication", lambda: east.s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Suspended"}))
    assert east.attempt("remote remove west").returncode == 1
    check_rights(east, west)

    put(east.s3, "sse-s3", ServerSideEncryption="AES256")
    put(east.s3, "sse-kms", ServerSideEncryption="aws:kms")
    put_parts(east.s3, "sse-kms-parts", ServerSideEncryption="aws:kms")
    survive_faults(east, link, [(east, "gateway-2"), (west, "gateway-1"), (east, "meta-1"), (west, "node-02"), (east, "gateway-1"), (west, "meta-2")])
    change_attributes(east.s3)
    east.s3.copy_object(Bucket=BUCKET, Key="copy", CopySource={"Bucket": BUCKET, "Key": "while-cut"})
    east.drain()
    resync_restores_a_lost_replica(east, west.s3)
    assert_same(east.s3, west.s3, True)
    assert (status_of(east.s3, "parts"), status_of(west.s3, "parts")) == ("COMPLETED", "REPLICA")

    sse_c_version = put(east.s3, "sse-c", **CUSTOMER_KEY)
    east.drain()
    assert status_of(east.s3, "sse-c", **CUSTOMER_KEY) == "FAILED" and east.metric("tenfour_replication_failed_versions") == 1
    (failure,) = east.json(f"admin replication failures {BUCKET}")["failures"]
    assert failure["version_id"] == sse_c_version and "SSE-C" in failure["error"], failure
    assert east.json(f"admin replication retry {BUCKET}")["queued"] == 1
    east.drain()
    east.s3.delete_object(Bucket=BUCKET, Key="sse-c", VersionId=sse_c_version)
    assert east.queue()["failed_versions"] == 0

    # The manual's failover: east is cut off with changes that have not arrived, and clients write to west.
    link.is_cut = True
    put(east.s3, "conflict", b"before the failover")
    put(east.s3, "stranded")
    put(west.s3, "conflict", b"after the failover")
    west.s3.copy_object(Bucket=BUCKET, Key="copy", CopySource={"Bucket": BUCKET, "Key": "while-cut"})
    west.s3.delete_object(Bucket=BUCKET, Key="history")
    put(west.s3, "wanted/outage")
    assert status_of(west.s3, "copy") is None
    put_parts(west.s3, "wanted/outage-parts")
    # The way back.
    link.is_cut = False
    assert east.json(f"admin replication failback {BUCKET}")["copied"] == 5
    east.drain()
    assert east.json(f"admin replication failback {BUCKET}")["copied"] == 0
    # The direction can also be reversed.
    put(west.s3, "reversed")
    east.s3.delete_bucket_replication(Bucket=BUCKET)
    replicate(west.s3, "east")
    west.drain()
    west.s3.delete_bucket_replication(Bucket=BUCKET)
    replicate(east.s3, "west", Filter={"Prefix": "wanted/"})
    east.drain()
    east.s3.put_object_legal_hold(Bucket=BUCKET, Key="wanted/outage", LegalHold={"Status": "ON"})
    east.drain()
    restored_queue_is_sent_once(east, link)
    assert_same(east.s3, west.s3, True)
    assert east.s3.get_object(Bucket=BUCKET, Key="conflict")["Body"].read() == b"after the failover"
    put(east.s3, "unwanted")
    assert status_of(east.s3, "unwanted") is None
    # A change of tags does not send a version that the rules no longer cover.
    west.s3.delete_object(Bucket=BUCKET, Key="stranded", VersionId=west.s3.head_object(Bucket=BUCKET, Key="stranded")["VersionId"])
    east.s3.put_object_tagging(Bucket=BUCKET, Key="stranded", Tagging={"TagSet": [{"Key": "a", "Value": "1"}]})
    east.drain()
    assert status_of(east.s3, "stranded") is None and west.s3.list_objects_v2(Bucket=BUCKET, Prefix="stranded")["KeyCount"] == 0
    replicate(east.s3, "west", Status="Disabled")
    assert east.queue()["enabled"] is False
    replicate(east.s3, "west", Filter={"Prefix": "wanted/"})

    link.is_cut = True
    put(east.s3, "wanted/2")
    east.s3.delete_bucket_replication(Bucket=BUCKET)
    wait_for("the queue to be discarded", lambda: status_of(east.s3, "wanted/2") is None)


def into_minio(stack: contextlib.ExitStack, endpoint: str, keys: tuple[str, str]) -> None:
    east, link, store = Cluster(stack, "east", 2), Link(endpoint), connect("s3", endpoint, keys)
    east.add_remote("west", link.endpoint, keys)
    write_existing_objects(east.s3)
    store.create_bucket(Bucket=BUCKET, ObjectLockEnabledForBucket=True)
    replicate(east.s3, "west")
    survive_faults(east, link, [(east, "gateway-2"), (east, "meta-1")])
    change_attributes(east.s3)
    east.drain()
    resync_restores_a_lost_replica(east, store)
    assert_same(east.s3, store, False)

    # The store has no key service, and must not get the plaintext instead.
    put(east.s3, "encrypted", ServerSideEncryption="AES256")
    # MinIO would store this as a new version of "history".
    put(east.s3, "/history")
    put(east.s3, "directory__XLDIR__")
    east.drain()
    assert status_of(east.s3, "/history") == status_of(east.s3, "directory__XLDIR__") == "FAILED"
    assert status_of(east.s3, "encrypted") == "FAILED" and store.list_objects_v2(Bucket=BUCKET, Prefix="encrypted")["KeyCount"] == 0

    # MinIO assigns no version ids to directory markers.
    directory_versions = [put(east.s3, "directory/", b"") for _ in range(2)]
    east.drain()
    assert [status_of(east.s3, "directory/", VersionId=version) for version in directory_versions] == ["COMPLETED"] * 2
    assert store.head_object(Bucket=BUCKET, Key="directory/")["ContentLength"] == 0

    retry_adopts_no_other_version(east, link, store)
    resync_keeps_the_current_version(east, store)
    imported_versions_are_not_sent_back(east, store)
    unlisted_objects_are_not_lost(east, store)


if __name__ == "__main__":
    with contextlib.ExitStack() as clusters:
        if sys.argv[3] == "two-clusters":
            two_clusters(clusters)
        else:
            into_minio(clusters, sys.argv[4], (sys.argv[5], sys.argv[6]))

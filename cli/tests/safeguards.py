"""Checks that one cluster, which is also its own remote, loses no data and keeps its permissions; or that it serves proxies and many connections.

usage: safeguards.py TENFOUR DIRECTORY remotes|connections
"""

import contextlib
import http.client
import http.server
import itertools
import json
import os
import resource
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

import boto3
from botocore.auth import S3SigV4Auth, SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import BotoCoreError, ClientError
from replication import Cluster, connect, directory, free_ports, in_days, rejects, wait_for

bucket_numbers = itertools.count()


class Relay(http.server.BaseHTTPRequestHandler):
    """Forwards requests to the cluster. `server.rule(method, path, forward)` may return another (status, headers, body)."""

    def relay(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))

        def forward():
            with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as upstream:
                upstream.request(self.command, self.path, body, dict(self.headers))
                response = upstream.getresponse()
                return response.status, response.getheaders(), response.read()

        status, headers, body = self.server.rule(self.command, self.path, forward) or forward()
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        with contextlib.suppress(OSError):
            self.wfile.write(body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay


def add_relay(name, rule):
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Relay)
    server.rule = rule
    threading.Thread(target=server.serve_forever, daemon=True).start()
    cluster.add_remote(name, f"http://127.0.0.1:{server.server_port}", cluster.keys)


def new_bucket(is_versioned=True, **options):
    name = f"bucket-{next(bucket_numbers)}"
    s3.create_bucket(Bucket=name, **options)
    if is_versioned:
        s3.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
    return name


def put(bucket, key, body=b"data", **options):
    return s3.put_object(Bucket=bucket, Key=key, Body=body, **options).get("VersionId")


def read(bucket, key, client=None, **options):
    try:
        return (client or s3).get_object(Bucket=bucket, Key=key, **options)["Body"].read()
    except ClientError as error:
        return error.response["Error"]["Code"]
    except BotoCoreError:
        return "cut off"


def allow(actions, arn="*"):
    return {"Effect": "Allow", "Action": actions, "Resource": arn}


def signed_headers(keys, method, path, body=b"", headers=None, signer=S3SigV4Auth, service="s3"):
    request = AWSRequest(method, cluster.endpoint + path, data=body, headers=headers or {})
    signer(Credentials(*keys), service, "us-east-1").add_auth(request)
    return dict(request.headers)


def send(method, path, body=b"", headers=None):
    with contextlib.closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()


def command(keys, name, arguments):
    path, body = f"/-/admin/v1/commands/{name}", json.dumps(arguments).encode()
    return send("POST", path, body, signed_headers(keys, "POST", path, body, {"content-type": "application/json"}, SigV4Auth, "tenfour"))


def run_pass(source, bucket):
    cluster.json(f"import start --from {source} --bucket {bucket}")
    return cluster.attempt(f"import status --wait --bucket {bucket}")


def replicate(bucket, remote, destination, client=None):
    enabled = {"Status": "Enabled"}
    rule = {**enabled, "Priority": 1, "Filter": {}, "DeleteMarkerReplication": enabled, "ExistingObjectReplication": enabled}
    rule["Destination"] = {"Bucket": f"arn:aws:s3:::{destination}"}
    (client or s3).put_bucket_replication(Bucket=bucket, ReplicationConfiguration={"Role": remote, "Rules": [rule]})


def wait_for_status(bucket, key, status="COMPLETED", **options):
    wait_for(f"{key} to be {status}", lambda: s3.head_object(Bucket=bucket, Key=key, **options).get("ReplicationStatus") == status)


def finish_refuses_to_lose_what_the_source_has():
    source, seeded, pruned = new_bucket(False), new_bucket(False), new_bucket(False)
    put(seeded, "index", b"old")
    put(source, "index", b"newer")
    run_pass(f"self/{source}", seeded)
    refusal = cluster.attempt(f"import finish --bucket {seeded}")
    assert refusal.returncode == 1 and "older object" in refusal.stdout, refusal
    put(seeded, "index", b"chosen by a client")
    cluster.json(f"import finish --bucket {seeded}")

    run_pass(f"self/{source}", pruned)
    s3.delete_object(Bucket=pruned, Key="index")
    assert cluster.json(f"import verify --bucket {pruned}")["changed_by_clients"] == 1
    time.sleep(1.1)
    put(source, "index", b"from a forgotten writer")
    refusal = cluster.attempt(f"import finish --bucket {pruned}")
    assert refusal.returncode == 1 and "after the import started" in refusal.stdout, refusal


def an_append_does_not_hide_one_at_the_source():
    source, copy = new_bucket(False), new_bucket(False)
    put(source, "log", b"12", WriteOffsetBytes=0)
    run_pass(f"self/{source}", copy)
    for bucket, record in ((source, b"there"), (copy, b"here")):
        time.sleep(1.1)
        put(bucket, "log", record, WriteOffsetBytes=2)
    refusal = cluster.attempt(f"import finish --bucket {copy}")
    assert refusal.returncode == 1 and "after the import started" in refusal.stdout, refusal
    assert read(copy, "log") == b"12here"

    put(source, "late")
    path, started = f"/{copy}/late", time.monotonic()
    headers = signed_headers(cluster.keys, "GET", path, headers={"range": "bytes=0-", "x-tenfour-wait-ms": "20000"})
    assert send("GET", path, headers=headers) == (206, "data") and time.monotonic() - started < 20


def only_deletions_from_before_the_import_are_copied():
    source, copy = new_bucket(), new_bucket()
    put(source, "gone"), put(source, "kept"), put(source, "hidden")
    marker_id = s3.delete_object(Bucket=copy, Key="hidden")["VersionId"]
    s3.delete_object(Bucket=source, Key="gone")
    run_pass(f"self/{source}", copy)
    for _ in range(2):
        s3.delete_object(Bucket=source, Key="kept")
    run_pass(f"self/{source}", copy)
    assert "hidden by" in cluster.attempt(f"import finish --bucket {copy}").stdout
    s3.delete_object(Bucket=copy, Key="hidden", VersionId=marker_id)
    assert len(cluster.json(f"import finish --bucket {copy}")["warnings"]) == 2
    assert read(copy, "hidden") == b"data"
    assert (read(copy, "gone"), read(copy, "kept")) == ("NoSuchKey", b"data")


def a_misbehaving_source_is_not_believed():
    source, copy, request_numbers = new_bucket(), new_bucket(), itertools.count()
    lies = [b"<VersioningConfiguration/>"] * 2

    def misbehave(method, path, forward):
        if source not in path:
            return None
        if next(request_numbers) % 3 == 0:
            return 503, [], b""
        if "versioning" in path and lies:
            return 200, [], lies.pop()
        status, headers, body = forward()
        if "hidden" in path and "versions" in path:
            return 200, [], b"<ListVersionsResult><IsTruncated>false</IsTruncated></ListVersionsResult>"
        return status, headers, body.replace(b"\0intact", b"\0broken")

    put(source, "twice"), put(source, "twice"), put(source, "large", bytes(3 << 20) + b"intact"), put(source, "small", b"\0intact")
    add_relay("misbehaving", misbehave)
    refusal = cluster.attempt(f"import start --from misbehaving/{source} --bucket {copy}")
    assert refusal.returncode == 1 and "lists noncurrent versions" in refusal.stderr, refusal
    cluster.json(f"import start --from misbehaving/{source} --bucket {copy}")
    assert read(copy, "large") in ("cut off", "ServiceUnavailable") and read(copy, "small") == "ServiceUnavailable"
    assert cluster.attempt(f"import status --wait --bucket {copy}").returncode == 1
    assert len(s3.list_object_versions(Bucket=copy, Prefix="twice")["Versions"]) == 2
    put(source, "a/hidden")
    assert read(copy, "a/hidden") == b"data"


def failback_adds_and_never_removes():
    east, west = new_bucket(ObjectLockEnabledForBucket=True), new_bucket(ObjectLockEnabledForBucket=True)
    replicate(east, "self", west)
    purged_id, _ = put(east, "purged"), put(east, "model")
    marker_id = s3.delete_object(Bucket=east, Key="purged")["VersionId"]
    wait_for("the marker", lambda: s3.list_object_versions(Bucket=west).get("DeleteMarkers"))
    wait_for_status(east, "model")
    for version_id in (purged_id, marker_id):
        s3.delete_object(Bucket=east, Key="purged", VersionId=version_id)
    until, tags = in_days(2), [{"Key": "stage", "Value": "production"}]
    s3.put_object_retention(Bucket=west, Key="model", Retention={"Mode": "GOVERNANCE", "RetainUntilDate": until})
    s3.put_object_legal_hold(Bucket=west, Key="model", LegalHold={"Status": "ON"})
    s3.put_object_tagging(Bucket=west, Key="model", Tagging={"TagSet": tags})
    cluster.json("admin kms create outage")
    new_id = put(west, "written during the outage", ServerSideEncryption="aws:kms", SSEKMSKeyId="outage")
    # A new scan leaves the replicas' tags and locks alone.
    s3.delete_bucket_replication(Bucket=east)
    replicate(east, "self", west)
    put(east, "after the scan")
    wait_for_status(east, "after the scan"), wait_for_status(east, "model")
    report = cluster.json(f"admin replication failback {east}")
    assert (report["copied"], report["updated"]) == (1, 1), report
    wait_for_status(east, "model")
    for bucket in (east, west):
        head = s3.head_object(Bucket=bucket, Key="model")
        assert (head["ObjectLockRetainUntilDate"], head["ObjectLockLegalHoldStatus"]) == (until, "ON")
        assert s3.get_object_tagging(Bucket=bucket, Key="model")["TagSet"] == tags
    head = s3.head_object(Bucket=east, Key="written during the outage")
    assert head["VersionId"] == new_id and head["SSEKMSKeyId"].endswith("outage"), head
    assert s3.list_object_versions(Bucket=east, Prefix="purged").keys().isdisjoint({"Versions", "DeleteMarkers"})


def a_change_of_tags_leaves_the_replicas_locks_alone():
    east, west = new_bucket(ObjectLockEnabledForBucket=True), new_bucket(ObjectLockEnabledForBucket=True)
    replicate(east, "self", west)
    put(east, "k", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=in_days(1), ObjectLockLegalHoldStatus="ON")
    s3.put_object_legal_hold(Bucket=east, Key="k", LegalHold={"Status": "OFF"})
    wait_for_status(east, "k")
    until = in_days(5)
    s3.put_object_retention(Bucket=west, Key="k", Retention={"Mode": "GOVERNANCE", "RetainUntilDate": until})
    s3.put_object_legal_hold(Bucket=west, Key="k", LegalHold={"Status": "ON"})
    for value in "123":
        s3.put_object_tagging(Bucket=east, Key="k", Tagging={"TagSet": [{"Key": "a", "Value": value}]})
    wait_for_status(east, "k")
    head = s3.head_object(Bucket=west, Key="k")
    assert (head["ObjectLockRetainUntilDate"], head["ObjectLockLegalHoldStatus"]) == (until, "ON")
    assert s3.get_object_tagging(Bucket=west, Key="k")["TagSet"] == [{"Key": "a", "Value": "3"}]


def removals_reach_a_replica_that_hides_its_attributes():
    east, west = new_bucket(ObjectLockEnabledForBucket=True), new_bucket(ObjectLockEnabledForBucket=True)

    def hide(method, path, forward):
        if method != "HEAD":
            return None
        status, headers, body = forward()
        return status, [(name, value) for name, value in headers if name not in ("x-amz-tagging-count", "x-amz-object-lock-legal-hold")], body

    add_relay("hiding", hide)
    replicate(east, "hiding", west)
    put(east, "k", Tagging="a=1", ObjectLockLegalHoldStatus="ON")
    wait_for_status(east, "k")
    s3.delete_object_tagging(Bucket=east, Key="k")
    s3.put_object_legal_hold(Bucket=east, Key="k", LegalHold={"Status": "OFF"})
    wait_for_status(east, "k")
    assert s3.get_object_tagging(Bucket=west, Key="k")["TagSet"] == []
    assert s3.head_object(Bucket=west, Key="k")["ObjectLockLegalHoldStatus"] == "OFF"


def logs_are_imported_and_replicated_with_their_checksums():
    source, copy, replica = new_bucket(False), new_bucket(False), new_bucket()
    logs = {f"{algorithm}-{size}": (algorithm, os.urandom(size)) for algorithm in ("SHA1", "SHA256", "CRC32") for size in (0, 70)}
    for key, (algorithm, body) in logs.items():
        put(source, key, body, WriteOffsetBytes=0, ChecksumAlgorithm=algorithm)
    result = run_pass(f"self/{source}", copy)
    assert result.returncode == 0, result
    cluster.json(f"import finish --bucket {copy}")
    s3.put_bucket_versioning(Bucket=copy, VersioningConfiguration={"Status": "Enabled"})
    replicate(copy, "self", replica)
    for key, (algorithm, body) in logs.items():
        wait_for_status(copy, key)
        heads = [s3.head_object(Bucket=bucket, Key=key, ChecksumMode="ENABLED") for bucket in (source, copy, replica)]
        assert len({(head["ETag"], head[f"Checksum{algorithm}"]) for head in heads}) == 1 and read(replica, key) == body, heads


def one_remote_or_key_delays_no_other():
    released = threading.Event()
    add_relay("stalling", lambda method, path, forward: method == "PUT" and released.wait() and None)
    add_relay("picky", lambda method, path, forward: (403, [], b"") if method == "PUT" and "/bad" in path else None)
    stalled, mixed = new_bucket(), new_bucket()
    replicate(stalled, "stalling", new_bucket()), replicate(mixed, "picky", new_bucket())
    for number in range(5):
        put(stalled, str(number), bytes(24 << 20))
    for number in range(40):
        put(mixed, f"bad{number}")
    put(mixed, "good")
    started = time.monotonic()
    wait_for_status(mixed, "good")
    assert time.monotonic() - started < 60
    released.set()
    s3.delete_bucket_replication(Bucket=stalled), s3.delete_bucket_replication(Bucket=mixed)


def replicas_obey_the_destination():
    source, copy = new_bucket(), new_bucket(ObjectLockEnabledForBucket=True)
    rule = {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 3}}
    s3.put_object_lock_configuration(Bucket=copy, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule})
    replicate(source, "self", copy)
    put(source, "k")
    wait_for_status(source, "k")
    s3.put_object_tagging(Bucket=source, Key="k", Tagging={"TagSet": [{"Key": "a", "Value": "1"}]})
    wait_for_status(source, "k")
    assert s3.head_object(Bucket=copy, Key="k")["ObjectLockRetainUntilDate"] > in_days(2)

    bucket = new_bucket(False)
    put(bucket, "k", b"null version")
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    sender = cluster.add_user("sender", [allow(["s3:PutObject", "s3:ReplicateObject"])])
    identity = {"x-amz-tenfour-replica-version": f"{1 << 45:016x}{0:016x}", "x-amz-tenfour-replica-modified": "1"}
    assert send("PUT", f"/{bucket}/k", b"x", signed_headers(sender, "PUT", f"/{bucket}/k", b"x", identity))[0] == 412
    assert read(bucket, "k", VersionId="null") == b"null version"


def restricted_keys_bind_replication():
    cluster.json("admin kms create secret"), cluster.json("admin kms restrict secret")
    source, copy = new_bucket(), new_bucket()
    put(source, "k", ServerSideEncryption="aws:kms", SSEKMSKeyId="secret")
    replicate(source, "self", copy, connect("s3", cluster.endpoint, cluster.add_user("no-keys", [allow(["s3:*", "tenfour:UseRemote"])])))
    wait_for_status(source, "k", "FAILED")
    assert read(copy, "k") == "NoSuchKey"
    replicate(source, "self", copy)
    cluster.json(f"admin replication retry {source}")
    wait_for_status(source, "k")


def operators_get_no_rights_to_buckets():
    operator = cluster.add_user("operator", [allow(["tenfour:ManageImports", "tenfour:ManageRemotes", "tenfour:ManageBuckets"])])
    source, private = new_bucket(), new_bucket()
    status, text = command(operator, "import/start", {"from": f"self/{source}", "bucket": private})
    assert status == 409 and "s3:PutObject" in text, text
    assert command(operator, "import/start", {"from": f"self/{source}", "bucket": "created"})[0] == 200

    writer = cluster.add_user("writing-operator", [allow(["tenfour:ManageImports", "s3:PutObject"])])
    s3.put_bucket_tagging(Bucket=source, Tagging={"TagSet": [{"Key": "a", "Value": "1"}]})
    status, text = command(writer, "import/start", {"from": f"self/{source}", "bucket": private})
    assert status == 200 and "not allowed s3:PutBucketTagging" in text, text

    cluster.add_remote("backup", cluster.endpoint, cluster.keys)
    replicate(source, "backup", new_bucket())
    remote = {"name": "backup", "url": cluster.endpoint, "access_key": operator[0], "secret_key": operator[1], "replace": True}
    status, text = command(operator, "remote/add", remote)
    assert status == 409 and "s3:PutReplicationConfiguration" in text, text
    assert command(operator, "remote/add", remote | {"access_key": cluster.keys[0], "secret_key": cluster.keys[1]})[0] == 200
    assert "s3:PutObject" in command(operator, "admin/replication/failback", {"bucket": source})[1]


def a_reused_access_key_inherits_nothing():
    bucket = new_bucket(False)
    put(bucket, "k")
    user = cluster.json("admin user add first --access-key reused")
    grant = allow("s3:GetObject", f"arn:aws:s3:::{bucket}/*") | {"Principal": {"CanonicalUser": ["reused"]}}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": grant}))
    assert read(bucket, "k", connect("s3", cluster.endpoint, ("reused", user["secret_key"]))) == b"data"
    cluster.json("admin user remove reused")
    user = cluster.json("admin user add second --access-key reused")
    assert read(bucket, "k", connect("s3", cluster.endpoint, ("reused", user["secret_key"]))) == "AccessDenied"


def open_socket(stack, text):
    host, port = address.split(":")
    connection = stack.enter_context(socket.create_connection((host, int(port)), timeout=60))
    connection.sendall(text.encode())
    return connection


def request_head(method, path, headers):
    return f"{method} {path} HTTP/1.1\r\nhost: {address}\r\n" + "".join(f"{name}: {value}\r\n" for name, value in headers.items()) + "\r\n"


def unfinished_requests_block_nobody():
    with contextlib.ExitStack() as stack:
        for number in range(1050):
            open_socket(stack, ("P", "PUT /a/b HTTP/1.1\r\n", "GET / HTTP/1.1\r\nx-amz-date: 2")[number % 3])
        assert send("GET", "/-/health")[0] == 200


def disabling_a_user_ends_its_uploads():
    keys, path, body = cluster.add_user("leaver", [allow("s3:PutObject")]), f"/{new_bucket(False)}/k", bytes(1 << 20)
    with contextlib.ExitStack() as stack:
        connection = open_socket(stack, request_head("PUT", path, signed_headers(keys, "PUT", path, body, {"content-length": str(len(body))})))
        connection.sendall(body[:4096])
        time.sleep(0.5)
        cluster.json(f"admin user disable {keys[0]}")
        try:
            for _ in range(100):
                connection.sendall(body[:4096])
                time.sleep(0.3)
        except OSError:
            return
    raise AssertionError("the upload went on for 30 s")


def a_slow_reader_gets_the_whole_last_response():
    bucket, body = new_bucket(False), os.urandom(9 << 20)
    put(bucket, "k", body)
    with contextlib.ExitStack() as stack:
        headers = signed_headers(cluster.keys, "GET", f"/{bucket}/k") | {"connection": "close"}
        connection, received = open_socket(stack, request_head("GET", f"/{bucket}/k", headers)), bytearray()
        while chunk := connection.recv(1 << 16):
            received += chunk
            time.sleep(0.01)
    assert received.endswith(body), len(received)


def signatures_survive_dropped_headers_and_explain_mismatches():
    path = f"/{new_bucket(False)}/k"
    headers = signed_headers(cluster.keys, "HEAD", path, headers={"content-length": "0"})
    del headers["content-length"]
    with contextlib.ExitStack() as stack:
        assert open_socket(stack, request_head("HEAD", path, headers)).recv(12) == b"HTTP/1.1 404"
    status, text = send("GET", path, headers=signed_headers(cluster.keys, "GET", path, headers={"range": "bytes=0-1"}) | {"range": "bytes=2-3"})
    assert status == 403 and "range:bytes=2-3" in text and "<StringToSign>" in text, text


@contextlib.contextmanager
def proxy(program):
    """Runs a proxy with the manual's configuration, and yields its port and certificate."""
    port, home = free_ports(1), directory / program
    home.mkdir()
    subprocess.run(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=proxy -addext subjectAltName=DNS:localhost "
        "-keyout key.pem -out cert.pem && cat cert.pem key.pem > both.pem", shell=True, cwd=home, check=True, capture_output=True)
    text = (Path(__file__).resolve().parents[2] / "docs/operations/proxies.md").read_text().split(f"```{program}\n")[1].split("```")[0]
    for old, new in {"10.0.0.7:9000": address, "10.0.0.8:9000": address, "/etc/ssl/s3": str(home), "s3.example.com": "localhost"}.items():
        text = text.replace(old, new)
    temporary_paths = "".join(f"{kind}_temp_path {home}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    text, arguments = {
        "haproxy": (text.replace(":443", f"127.0.0.1:{port}"), ["-db", "-f"]),
        "nginx": (f"daemon off; master_process off; pid {home}/pid; events {{}} http {{ access_log off; {temporary_paths}\n"
                  + text.replace("listen 443", f"listen 127.0.0.1:{port}") + "}", ["-e", "stderr", "-c"]),
        "caddy": ("{\n admin off\n auto_https off\n default_bind 127.0.0.1\n}\n" + text.replace(":443", f":{port}"),
                  ["run", "--adapter", "caddyfile", "--config"]),
    }[program]
    (home / "config").write_text(text)

    def is_ready():
        assert process.poll() is None, f"{program} has exited"
        context = ssl.create_default_context(cafile=home / "cert.pem")
        with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPSConnection("localhost", port, timeout=5, context=context)) as connection:
            connection.request("GET", "/-/ready")
            return connection.getresponse().status == 200

    with subprocess.Popen([program, *arguments, home / "config"], env={"PATH": os.environ["PATH"], "HOME": str(home)}) as process:
        try:
            wait_for(program, is_ready)
            yield port, home / "cert.pem"
        finally:
            process.kill()


def the_manuals_proxies_work():
    for program in ("haproxy", "nginx", "caddy"):
        if not shutil.which(program):
            assert not os.environ.get("TENFOUR_MUST_RUN"), f"{program} is not installed"
            continue
        with proxy(program) as (port, certificate):
            config = Config(retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}, proxies={})
            client = boto3.client("s3", "us-east-1", endpoint_url=f"https://localhost:{port}", verify=str(certificate), config=config,
                                  aws_access_key_id=cluster.keys[0], aws_secret_access_key=cluster.keys[1])
            bucket = new_bucket(False)
            for key, body in [("empty", b""), ("a//b/../ä +%3F", b"x"), ("large", os.urandom(3 << 20))] * 2:
                rejects("NoSuchBucket", "", lambda client=client: client.put_object(Bucket="absent", Key="k", Body=b"x"))
                client.put_object(Bucket=bucket, Key=key, Body=body, Metadata={"snake_case": "1"})
                assert read(bucket, key, client) == read(bucket, key) == body, (program, key)
            client.delete_object(Bucket=bucket, Key="large")
            assert client.list_objects_v2(Bucket=bucket)["KeyCount"] == 2


SCENARIOS = {
    "remotes": [
        finish_refuses_to_lose_what_the_source_has, only_deletions_from_before_the_import_are_copied, a_misbehaving_source_is_not_believed,
        failback_adds_and_never_removes, one_remote_or_key_delays_no_other, replicas_obey_the_destination, restricted_keys_bind_replication,
        operators_get_no_rights_to_buckets, a_reused_access_key_inherits_nothing, a_change_of_tags_leaves_the_replicas_locks_alone,
        an_append_does_not_hide_one_at_the_source, removals_reach_a_replica_that_hides_its_attributes, logs_are_imported_and_replicated_with_their_checksums,
    ],
    "connections": [
        unfinished_requests_block_nobody, disabling_a_user_ends_its_uploads, signatures_survive_dropped_headers_and_explain_mismatches,
        a_slow_reader_gets_the_whole_last_response, the_manuals_proxies_work,
    ],
}

resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
with contextlib.ExitStack() as clusters:
    cluster = Cluster(clusters, "cluster", 1)
    s3, address = cluster.s3, cluster.endpoint.removeprefix("http://")
    cluster.add_remote("self", cluster.endpoint, cluster.keys)
    failed_names = []
    for scenario in SCENARIOS[sys.argv[3]]:
        try:
            scenario()
        except Exception:
            traceback.print_exc()
            failed_names.append(scenario.__name__)
    assert not failed_names, failed_names

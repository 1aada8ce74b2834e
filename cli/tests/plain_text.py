#!/usr/bin/env python3
"""Where plain text can be found in a cluster whose processes speak over TCP: on its network, its disks, in its logs, and in what could be swapped out.

usage: plain_text.py TENFOUR, in a network namespace of its own, as root. Needs boto3.

Everything that goes over the loopback device is recorded but S3 over HTTP, which is this script's own. Objects are stored in each mode, in each way,
and pieces of them are looked for: found without encryption, so that it is known that they can be, and not with it. Nodes and metadata replicas cannot
put into a swap file what is not in their memory, so all of that is searched. Gateways have plain text; their unit keeps them from being swapped out.
"""

import base64
import hashlib
import itertools
import mmap
import re
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import boto3
from botocore.config import Config

S3_PORT = 9000
ETHERNET_ALL, SO_RCVBUFFORCE = 3, 33
TCP, TCP_HEAD = 6, 20
NAME = "a name that nobody else should be able to read on the wire"
SECRET = "a-secret-of-forty-letters-as-all-users-have"
# Any 31 bytes of an object have all of it in them.
PIECE = b"known plain text"
CUSTOMER_KEY = hashlib.sha256(b"a key of the client's").digest()
CUSTOMER = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": CUSTOMER_KEY}
MODES = [{"ServerSideEncryption": "AES256"}, {"ServerSideEncryption": "aws:kms"}, CUSTOMER]
# One that shares a stripe, one with a stripe of its own, and the first part of an upload.
SMALL, LARGE, PART = (PIECE * (size // len(PIECE)) for size in (1000, 600_000, 5 << 20))
CHUNK = 64 << 10
# The length of the longest text.
OVERLAP = 64
ZEROES = bytes(CHUNK + OVERLAP)
# An entry of /proc/PID/pagemap is at least this if its page is resident or swapped out.
PAGE_IN_USE = 1 << 62


class Recorder(threading.Thread):
    """Keeps the payload of each segment."""

    def __init__(self):
        super().__init__(daemon=True)
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETHERNET_ALL))
        self.socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 256 << 20)
        self.socket.bind(("lo", 0))
        self.socket.settimeout(0.2)
        self.is_finishing = False
        # The loopback device shows every segment twice.
        self.heard = set()

    def finish(self):
        """Returns the payloads once the network is silent."""
        self.is_finishing = True
        self.join()
        self.socket.close()
        return self.heard

    def run(self):
        while True:
            try:
                packet = self.socket.recv(1 << 17)
            except TimeoutError:
                if self.is_finishing:
                    return
                continue
            head = (packet[0] & 15) * 4
            ports = {int.from_bytes(packet[at : at + 2]) for at in (head, head + 2)}
            if packet[9] == TCP and S3_PORT not in ports and len(packet) > head + TCP_HEAD:
                self.heard.add(packet[head + TCP_HEAD :])


def found(texts, parts):
    """The names of the texts that are in any of the parts."""
    return {name for part in parts if part != ZEROES for name, text in texts.items() if text in part}


def chunks(file, start, end, is_wanted=lambda _: True):
    """They overlap, so that nothing lies between two."""
    for at in filter(is_wanted, range(start, end, CHUNK)):
        file.seek(at)
        yield file.read(min(CHUNK + OVERLAP, end - at))


def files(paths):
    for path in filter(Path.is_file, paths):
        with path.open("rb") as file:
            yield from chunks(file, 0, path.stat().st_size)


def memory(pid):
    """All that a process of this script's cluster can write to, and has touched."""
    mappings = re.findall(r"^(\w+)-(\w+) rw.([ps]).*?^Rss: +(\d+)", Path(f"/proc/{pid}/smaps").read_text(), re.MULTILINE | re.DOTALL)
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as file, open(f"/proc/{pid}/pagemap", "rb", buffering=0) as pagemap:

        def is_touched(address):
            pagemap.seek(address // mmap.PAGESIZE * 8)
            return max(memoryview(pagemap.read(CHUNK // mmap.PAGESIZE * 8)).cast("Q")) >= PAGE_IN_USE

        for start, end, sharing, resident in mappings:
            if not int(resident):
                continue
            span = int(start, 16), int(end, 16)
            try:
                # The allocator reserves far more than it touches. Shared memory can hold data in pages that are not mapped.
                yield from chunks(file, *span, is_touched) if sharing == "p" else chunks(file, *span)
            except OSError:
                # It was given back meanwhile, or is the kernel's.
                continue


def children(up, roles):
    for listed in Path(f"/proc/{up.pid}/task").glob("*/children"):
        for pid in listed.read_text().split():
            if Path(f"/proc/{pid}/cmdline").read_text().split("\0")[1] in roles:
                yield pid


def of_reads(mode):
    return CUSTOMER if mode is CUSTOMER else {}


def store(s3, modes):
    s3.create_bucket(Bucket="secret")
    stored = []
    for number, mode in enumerate(modes):
        small, large, parts = ({"Bucket": "secret", "Key": f"{NAME} {number} {way}"} for way in range(3))
        s3.put_object(Body=SMALL, **small, **mode)
        s3.put_object(Body=LARGE, **large, **mode)
        upload = {**parts, "UploadId": s3.create_multipart_upload(**parts, **mode)["UploadId"]}
        tags = [s3.upload_part(PartNumber=at, Body=body, **upload, **of_reads(mode))["ETag"] for at, body in ((1, PART), (2, SMALL))]
        s3.complete_multipart_upload(MultipartUpload={"Parts": [{"PartNumber": at, "ETag": tag} for at, tag in enumerate(tags, 1)]}, **upload)
        stored += [(small, mode, SMALL), (large, mode, LARGE), (parts, mode, PART + SMALL)]
        for to, other in enumerate(modes):
            copy = {"Bucket": "secret", "Key": f"copy {number} {to}"}
            s3.copy_object(CopySource=large, **copy, **other, **{f"CopySource{name}": value for name, value in of_reads(mode).items()})
            stored.append((copy, other, LARGE))
    for where, mode, body in stored:
        assert s3.get_object(**where, **of_reads(mode))["Body"].read() == body, where


def run(tenfour, wire_encryption, modes):
    """What was found where."""
    recorder = Recorder()
    recorder.start()
    with tempfile.TemporaryDirectory(prefix="tenfour-plain-text-") as folder:
        folder = Path(folder)
        environment = {"TENFOUR_ACCESS_KEY": "PLAINTEXT", "TENFOUR_SECRET_KEY": SECRET, "TENFOUR_LOG": "debug"}
        options = ["--fabric", "tcp", "--wire-encryption", wire_encryption, "--nodes", "3", "--cache", "0", "--sse-c-without-tls"]
        options += ["--audit-log", folder / "logs" / "audit.log"]
        up = subprocess.Popen(
            [tenfour, "up", "--end-with-stdin", "--data", folder, "--s3", f"127.0.0.1:{S3_PORT}", *options],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
            text=True,
        )
        assert any(line.startswith("tenfour is up") for line in up.stdout), "it does not start"
        s3 = boto3.client(
            "s3",
            endpoint_url=f"http://127.0.0.1:{S3_PORT}",
            aws_access_key_id="PLAINTEXT",
            aws_secret_access_key=SECRET,
            region_name="us-east-1",
            config=Config(s3={"addressing_style": "path"}),
        )
        store(s3, modes)
        status = subprocess.run([tenfour, "status", "--data", folder, "--json"], capture_output=True, check=True).stdout
        master_key = bytes.fromhex(re.search(r"^[0-9a-f]{64}", (folder / "master.key").read_text(), re.MULTILINE)[0])
        texts = {"object": PIECE}
        for name, key in (("master key", master_key), ("client's key", CUSTOMER_KEY)):
            texts |= {name: key, f"{name} in hex": key.hex().encode(), f"{name} in base64": base64.b64encode(key)}
        pids = list(children(up, {"node", "meta"}))
        assert len(pids) == 6, pids
        places = {"memory": found(texts, itertools.chain.from_iterable(map(memory, pids)))}
        up.stdin.close()
        up.stdout.read()
        assert up.wait() == 0
        places["disks"] = found(texts, files(path for path in folder.rglob("*") if path.name != "master.key"))
        logs = [status, *files(folder.glob("logs/*"))]
        assert all(any(known in log for log in logs) for known in (b"DEBUG", b"s3:PutObject")), "all is logged that can be"
        assert not any(b"plain text" in log for log in logs), "no process refuses another, or warns of it"
        places["logs"] = found({**texts, "secret": SECRET.encode()}, logs)
    heard = recorder.finish()
    assert sum(map(len, heard)) > len(PART), "the shards went over this network"
    places["network"] = found({**texts, "name": NAME.encode(), "secret": SECRET.encode()}, heard)
    return {place: sorted(names) for place, names in places.items() if names}


def main(tenfour):
    for wire_encryption, modes, expected in [
        ("never", [{}], {"memory": ["object"], "disks": ["object"], "network": ["name", "object", "secret"]}),
        ("never", MODES, {"network": ["name", "secret"]}),
        ("always", [{}], {"memory": ["object"], "disks": ["object"]}),
    ]:
        places = run(tenfour, wire_encryption, modes)
        print(f"wire_encryption {wire_encryption}, objects {'encrypted' if modes is MODES else 'plain'}: {places}")
        assert places == expected, f"not {expected}"


if __name__ == "__main__":
    main(sys.argv[1])

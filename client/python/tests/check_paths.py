#!/usr/bin/env python3
"""No request fails while an RDMA path loses large packets, from the start or later. Runs in `tools/with-rxe --topo none`.

A virtual cable joins two Soft-RoCE ports. The gateway reaches the nodes through it, and the native client reaches the gateway.

usage: check_paths.py --tenfour PROGRAM [--native LIBRARY] [--nodes COUNT] [--timeout-scale FACTOR]
"""

import argparse
import contextlib
import itertools
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import harness

BUCKET = "paths"
FAR = "10.77.0.2"
HTTP = "http://127.0.0.1:9000"
ENDPOINTS = [f"verbs:{FAR}:9100", f"tcp:{FAR}:9100"]
KEYS = {"access_key": "root", "secret_key": "a-secret-for-tests"}
# Both ends are in one namespace, so rules keep the kernel from delivering packets locally.
CABLE = """
modprobe -a veth sch_ingress cls_u32 act_gact
ip link add near type veth peer name far
ip rule add pref 100 lookup local
ip rule del pref 0
ip rule add pref 20 to 10.77.0.0/24 lookup 7
sysctl -qw net.ipv4.conf.all.accept_local=1 net.ipv4.conf.all.rp_filter=0
plug() { # PORT ADDRESS OTHER_PORT OTHER_ADDRESS
    ip link set $1 mtu 4500 up
    ip addr add $2/24 dev $1 noprefixroute
    sysctl -qw net.ipv4.conf.$1.accept_local=1 net.ipv4.conf.$1.rp_filter=0
    ip rule add pref 10 iif $1 to $2 lookup local
    ip route add $4 dev $1 src $2 table 7
    ip neigh replace $4 dev $1 lladdr $(cat /sys/class/net/$3/address) nud permanent
    rdma link add rxe_$1 type rxe netdev $1
}
plug near 10.77.0.1 far 10.77.0.2
plug far 10.77.0.2 near 10.77.0.1
"""


def shell(script):
    subprocess.run(["bash", "-ec", script], check=True)


@contextlib.contextmanager
def large_packets_lost(port):
    """Drops the RoCE packets of 4 KiB and more that arrive at this port."""
    matches = "match ip protocol 17 0xff match ip dport 4791 0xffff match u16 0x1000 0x1000 at 2"
    shell(f"tc qdisc add dev {port} ingress; tc filter add dev {port} ingress protocol ip u32 {matches} action drop")
    yield
    shell(f"tc qdisc del dev {port} ingress")


def wait_until(description, condition, seconds=400):
    started = time.monotonic()
    while not condition():
        assert time.monotonic() < started + seconds, f"timed out waiting until {description}"
        time.sleep(1)
    print(f"{description}: after {time.monotonic() - started:.0f} s", flush=True)


class Cluster:
    def __init__(self, program, timeout_scale):
        self.program = program
        self.directory = Path(tempfile.mkdtemp(prefix="tenfour-paths-"))
        self.processes = []
        os.umask(0o077)
        (self.directory / "key").write_text(os.urandom(32).hex())
        (self.directory / "credentials").write_text("".join(f'{name} = "{value}"\n' for name, value in KEYS.items()))
        self.section = f'[cluster]\nid = "{1:032}"\nkey_file = "{self.directory}/key"\nmetadata = ["127.0.0.1:9300"]\ntimeout_scale = {timeout_scale}\n'

    def start(self, role, name, options):
        config = self.directory / f"{name}.toml"
        config.write_text(f"{options}\n{self.section}")
        log = self.directory / f"{name}.log"
        with log.open("w") as output:
            process = subprocess.Popen([self.program, role, "--config", config], stdout=output, stderr=output)
        self.processes.append(process)
        wait_until(f"{name} has started", lambda: "tenfour: ready" in log.read_text() or process.poll() is not None)
        assert process.poll() is None, f"{name} has exited"

    def start_storage(self, node_count):
        (self.directory / "meta").mkdir()
        replica = f'id = 1\nlisten = "127.0.0.1:9300"\nfolder = "{self.directory}/meta"\nbootstrap = true\nindex_groups = 1\n'
        self.start("meta", "meta", f'{replica}credentials_file = "{self.directory}/credentials"\n[peers]\n1 = "127.0.0.1:9300"')
        for node in range(1, node_count + 1):
            disk = self.directory / f"disk-{node}"
            disk.mkdir()
            self.start("node", f"node-{node}", f'id = {node}\nlisten = ["{FAR}:{9200 + node}"]\nstaging = "64MiB"\n[[target]]\nfolder = "{disk}"')
        self.run("admin", "lay-groups").check_returncode()

    def start_gateway(self, options=""):
        memory = 'pool = "64MiB"\ncache = 0\nrdma_memory = "32MiB"\nrdma_token_memory = 0'
        self.start("gateway", "gateway", f'listen = "127.0.0.1:9000"\nrdma_listen = ["{FAR}:9100"]\n{memory}\n{options}')

    def run(self, *arguments):
        return subprocess.run([self.program, *arguments, "--config", self.directory / "meta.toml"], stdout=subprocess.PIPE, text=True, check=False)

    def gateway_warns_of_path(self):
        notices = json.loads(self.run("status", "--json").stdout)["notices"]
        return any(f"RDMA to verbs:{FAR}:920" in notice and "MTU" in notice and "gateway" in notice for notice in map(json.dumps, notices))

    def stop(self):
        for process in self.processes:
            process.kill()
            process.wait()


class Load:
    """Threads that store objects and read them back."""

    def __init__(self, clients):
        self.is_stopping = False
        self.failures = []
        self.count = 0
        self.transports = {}
        work = itertools.product(clients, (20_000, 1_500_000))
        self.threads = [threading.Thread(target=self.run, args=(f"key-{i}", *item), daemon=True) for i, item in enumerate(work)]
        for thread in self.threads:
            thread.start()

    def run(self, key, client, size):
        while not self.is_stopping:
            data = os.urandom(size)
            try:
                stored = client.put_object(BUCKET, key, data)
                assert client.get_object(BUCKET, key) == data, "wrong data"
                self.transports[key] = {stored.transport, stored.fabric}
                self.count += 2
            except Exception as error:
                self.failures.append(f"{key}: {error!r}")
            time.sleep(0.2)

    def wait_for(self, transport):
        """Waits until all threads have stored again, the native client only over this transport, to the gateway and to the nodes."""
        self.transports.clear()

        def is_reached():
            latest = list(self.transports.values())
            return len(latest) == len(self.threads) and all("http" in used or used == {transport} for used in latest)

        wait_until(f"all requests use {transport}", lambda: self.failures or is_reached())
        assert not self.failures, self.failures

    def stop(self):
        self.is_stopping = True
        for thread in self.threads:
            thread.join()
        assert not self.failures, self.failures


def check_paths(tenfour, cluster):
    with large_packets_lost("far"):
        cluster.start_gateway()
        # The HTTP client does not retry, so it sees every error of the gateway. The native one may repeat PUTs that its own connection cut off.
        http = tenfour.Client(http=HTTP, attempts=1, pool_bytes=16 << 20, **KEYS)
        native = tenfour.Client(ENDPOINTS, overwrite=True, pool_bytes=16 << 20, **KEYS)
        assert native.transport == "tcp"
        http.create_bucket(BUCKET)
        load = Load([http, native])
        load.wait_for("tcp")
        wait_until("status names the path", cluster.gateway_warns_of_path)
    load.wait_for("verbs")
    wait_until("status no longer names it", lambda: not cluster.gateway_warns_of_path())
    with large_packets_lost("near"):
        load.wait_for("tcp")
        wait_until("status names the path", cluster.gateway_warns_of_path)
        # Now only the large packets towards the connecting side are lost.
        assert tenfour.Client(ENDPOINTS, pool_bytes=16 << 20, **KEYS).transport == "tcp"
        load.stop()
    print(f"ok: none of {load.count} requests failed")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tenfour", required=True)
    parser.add_argument("--native")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--timeout-scale", type=float, default=1.0)
    arguments = parser.parse_args()
    if os.environ.get("RXE_TOPO") != "none":
        sys.exit("this test changes the network configuration: run it in tools/with-rxe --topo none")
    harness.package(arguments.native)
    import tenfour

    tenfour.set_timeout_scale(arguments.timeout_scale)
    shell(CABLE)
    cluster = Cluster(arguments.tenfour, arguments.timeout_scale)
    try:
        cluster.start_storage(arguments.nodes)
        check_paths(tenfour, cluster)
    except BaseException:
        for log in sorted(cluster.directory.glob("*.log")):
            print(f"--- {log.name}", *log.read_text().splitlines()[-30:], sep="\n", file=sys.stderr)
        raise
    finally:
        cluster.stop()


if __name__ == "__main__":
    main()

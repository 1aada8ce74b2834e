#!/usr/bin/env python3
"""Direct reads from Python: nodes write into NumPy arrays, through the ordinary calls.

usage: check_direct.py --tenfour PROGRAM [--native LIBRARY] [--verbs ADDRESS] [--timeout-scale FACTOR] [--only SUBSTRING]
"""

import argparse
import os
import subprocess
import sys
import time
from pathlib import Path

import harness
import numpy as np
from harness import check

BUCKET = "direct"
WEIGHTS = np.random.default_rng(45).random(1_500_000)


def read_directly(client, array, **options):
    """Reads the weights. Retries if the gateway sent them, which it does when a loaded machine makes the nodes late."""
    for _ in range(20):
        read = client.get_object_into(BUCKET, "weights", array, **options)
        if read.fabric == "direct":
            return read
        time.sleep(0.5)
    raise AssertionError(f"no read was direct: {read}")


@check
def nodes_write_into_an_array(clients):
    for transport, client in clients.items():
        array = np.zeros_like(WEIGHTS)
        assert read_directly(client, array).transport == transport
        assert np.array_equal(array, WEIGHTS)


@check
def a_range_fills_only_its_part_of_an_array(clients):
    for client in clients.values():
        array = np.full(400_000, -1.0)
        read_directly(client, array[7:], start=8 * 11, stop=8 * 300_011)
        assert np.array_equal(array[7:300_007], WEIGHTS[11:300_011])
        assert (array[:7] == -1).all() and (array[300_007:] == -1).all()


@check
def an_open_object_fills_an_array(clients):
    for client in clients.values():
        array = np.zeros(1_000_000)
        with client.open(BUCKET, "weights") as handle:
            assert handle.read_into(8 * 13, array) == array.nbytes
        assert np.array_equal(array, WEIGHTS[13:1_000_013])


@check
def stored_arrays_come_back(clients):
    for client in clients.values():
        client.put_object_numpy(BUCKET, "array", WEIGHTS.reshape(1500, 1000))
        assert np.array_equal(client.get_object_numpy(BUCKET, "array"), WEIGHTS.reshape(1500, 1000))


@check
def a_forked_child_reads_directly_and_leaves_its_parent_connected(clients):
    clients = {transport: client for transport, client in clients.items() if transport != "verbs"}
    child = os.fork()
    if child == 0:
        status = 1
        try:
            nodes_write_into_an_array({transport: client.in_this_process() for transport, client in clients.items()})
            status = 0
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    nodes_write_into_an_array(clients)


def run_released_examples(cluster, transport, package):
    """Runs the frozen examples of release d580d240."""
    program = Path(__file__).parents[2] / "tests" / "released" / "d580d240" / "readme.py"
    environment = os.environ | {
        "PYTHONPATH": str(Path(package.__file__).parent.parent),
        "AWS_ACCESS_KEY_ID": cluster.keys["access_key"],
        "AWS_SECRET_ACCESS_KEY": cluster.keys["secret_key"],
    }
    command = [sys.executable, program, cluster.endpoints[transport]]
    # On a loaded machine the nodes can be late, and the gateway then sends the object.
    assert any("direct" in subprocess.check_output(command, env=environment, text=True, timeout=300) for _ in range(5))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tenfour", required=True)
    parser.add_argument("--native")
    parser.add_argument("--verbs", help="address of an RDMA device, to test it instead of shm and tcp")
    parser.add_argument("--timeout-scale", type=float, default=1.0)
    parser.add_argument("--only", default="")
    arguments = parser.parse_args()
    harness.package(arguments.native)
    import tenfour

    tenfour.set_timeout_scale(arguments.timeout_scale)
    options = ["--direct-reads", "--timeout-scale", str(arguments.timeout_scale)]
    if arguments.verbs:
        options += ["--node-addresses", arguments.verbs]
    cluster = harness.Cluster(arguments.tenfour, arguments.verbs and f"{arguments.verbs}:9100", options)
    try:
        transports = ["verbs"] if arguments.verbs else ["shm", "tcp"]
        clients = {name: tenfour.Client(cluster.endpoints[name], **cluster.keys) for name in transports}
        clients[transports[0]].create_bucket(BUCKET)
        clients[transports[0]].put_object(BUCKET, "weights", WEIGHTS)
        if not arguments.verbs and not arguments.only:
            run_released_examples(cluster, "tcp", tenfour)
        return harness.run(arguments.only, clients)
    finally:
        cluster.stop()


if __name__ == "__main__":
    sys.exit(1 if main() else 0)

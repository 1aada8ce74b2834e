"""Checks where Kubernetes' scheduler puts the chart's pods on machines without zone labels. No pod is run."""

import time
from collections import Counter
from pathlib import Path

from .control_plane import ControlPlane
from .network import run

CHART = Path("deploy/helm")
HOSTNAME = "kubernetes.io/hostname"
TIMEOUT_S = 180


def check_scheduling(api: ControlPlane, helm: str) -> None:
    """Removes its machines afterwards."""
    check_defaults(api, helm)
    check_local_disks(api, helm)


def check_defaults(api: ControlPlane, helm: str) -> None:
    """Left to itself, the scheduler would put everything on the one large machine."""
    machines = {"large": 256, "small-1": 4, "small-2": 4}
    for name, cores in machines.items():
        api.add_machine(name, {}, cores)
        add_volumes(api, name, "any", 4, "1Ti")
    values = "node.count=3,node.volume.storageClass=any,meta.volume.storageClass=any"
    install(api, helm, "defaults", {"meta": 3, "node": 3, "gateway": 2}, ["any"], "--set", values)


def check_local_disks(api: ControlPlane, helm: str) -> None:
    """The machines of the example, with fewer disks, and a control-plane machine that takes no pods."""
    api.add_machine("control-plane", {}, taint="node-role.kubernetes.io/control-plane")
    for number in range(14):
        name = f"storage-{number}"
        api.add_machine(name, {"storage": "disks"}, taint="storage")
        add_volumes(api, name, "local-disks", 2, "18Ti")
        add_volumes(api, name, "local-ssd", 1 if number < 3 else 0, "200Gi")
    options = ["--values", str(CHART / "examples/local-disks.yaml"), "--set", "node.disks=2,metrics.podMonitor=false"]
    install(api, helm, "local-disks", {"meta": 3, "node": 14, "gateway": 4}, ["local-disks", "local-ssd"], *options)


def add_volumes(api: ControlPlane, machine: str, storage_class: str, count: int, size: str) -> None:
    affinity = {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [machine]}]}]}}
    for number in range(count):
        spec = {"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "storageClassName": storage_class, "nodeAffinity": affinity}
        volume = {"metadata": {"name": f"{machine}-{storage_class}-{number}"}, "spec": {**spec, "local": {"path": f"/mnt/{storage_class}-{number}"}}}
        api.ask("POST", "/api/v1/persistentvolumes", volume)


def install(api: ControlPlane, helm: str, namespace: str, expected: dict[str, int], storage_classes: list[str], *options: str) -> None:
    """Installs the chart, and asserts that the pods of each component get a machine each."""
    for name in storage_classes:
        storage_class = {"metadata": {"name": name}, "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}
        api.ask("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class)
    run(helm, "--kubeconfig", str(api.config), "--namespace", namespace, "install", "tenfour", str(CHART / "tenfour"), "--create-namespace", *options)
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        pods = api.list(f"/api/v1/namespaces/{namespace}/pods")
        placed = [(pod["metadata"]["labels"]["app.kubernetes.io/component"], pod["spec"]["nodeName"]) for pod in pods if "nodeName" in pod["spec"]]
        if Counter(component for component, _ in placed) == Counter({**expected, "lay-groups": 1}):
            break
        pending = {pod["metadata"]["name"]: pod["status"].get("conditions") for pod in pods if "nodeName" not in pod["spec"]}
        assert time.monotonic() < deadline, f"{namespace}: pods stay Pending: {pending}"
        time.sleep(0.5)
    assert len(set(placed)) == len(placed), f"{namespace}: pods of one component share a machine: {sorted(placed)}"
    for machine in api.list("/api/v1/nodes"):
        api.ask("DELETE", f"/api/v1/nodes/{machine['metadata']['name']}")

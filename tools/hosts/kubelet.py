"""Runs the pods that the control plane has sent to machines, each on a host of its own, from the files of an image, and says how they are."""

import http.client
import os
import socket
import ssl
import threading
import time
import traceback
from datetime import datetime, timezone
from pathlib import Path

from .containers import Container, Volumes, program
from .control_plane import ControlPlane, Object, Refused
from .image import Image
from .network import Network, run
from .services import Services, of_pod

LOOK_EVERY_S = 0.2
PROBE_TIMEOUT_S = 1
PROVISIONER = "folders"


class RunningPod:
    """A pod on its host, which has an address that none had before."""

    def __init__(self, kubelet: "Kubelet", pod: Object) -> None:
        self.pod, self.spec, self.name = pod, pod["spec"], pod["metadata"]["name"]
        self.host = kubelet.network.connect()
        self.volumes = Volumes(kubelet.api, kubelet.folder, pod)
        hosts = self.volumes.folder / "hosts"
        hosts.write_text(of_pod(pod, self.host.address))
        self.files = {"/etc/hosts": hosts, "/etc/resolv.conf": kubelet.network.resolver}
        self.image, self.api, self.logs = kubelet.image, kubelet.api, kubelet.folder / "logs"
        is_job = self.spec["restartPolicy"] != "Always"
        self.first = [self.container(container, True) for container in self.spec.get("initContainers", [])]
        self.containers = [self.container(container, is_job) for container in self.spec["containers"]]
        self.told: Object = {}

    def container(self, container: Object, once: bool) -> Container:
        log = self.logs / f"{self.name}-{container['name']}.log"
        return Container(lambda: self.host.start(program(self, container), log), once, self.spec["restartPolicy"] != "Never")

    def tend(self) -> Object:
        """Keeps it running; its status."""
        phase, is_ready = "Running", False
        if not all(container.tend() for container in self.first):
            phase = "Pending"
        elif all([container.tend() for container in self.containers]):
            phase = "Succeeded" if self.containers[0].once else "Running"
            is_ready = phase == "Running" and all(self.answers(container) for container in self.spec["containers"])
        if any(container.has_failed() for container in self.containers):
            phase = "Failed"
        known = self.told.get("conditions", [{}])[0]
        changed = known.get("lastTransitionTime") if known.get("status") == str(is_ready) else datetime.now(timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
        conditions = [{"type": kind, "status": str(is_ready), "lastTransitionTime": changed} for kind in ("Ready", "ContainersReady")]
        return {"phase": phase, "podIP": self.host.address, "podIPs": [{"ip": self.host.address}], "conditions": conditions}

    def answers(self, container: Object) -> bool:
        """Whether the readiness probe succeeds."""
        ports = {port["name"]: port["containerPort"] for port in container.get("ports", [])}
        try:
            match container.get("readinessProbe"):
                case {"tcpSocket": {"port": port}}:
                    socket.create_connection((self.host.address, ports[port]), PROBE_TIMEOUT_S).close()
                case {"httpGet": {"port": port, "path": path, "scheme": scheme}}:
                    return self.says_so(scheme, ports[port], path)
        except (OSError, http.client.HTTPException):
            return False
        return True

    def says_so(self, scheme: str, port: int, path: str) -> bool:
        connection = http.client.HTTPConnection(self.host.address, port, timeout=PROBE_TIMEOUT_S)
        if scheme == "HTTPS":
            # The kubelet does not look at certificates either.
            unchecked = ssl._create_unverified_context()
            connection = http.client.HTTPSConnection(self.host.address, port, timeout=PROBE_TIMEOUT_S, context=unchecked)
        connection.request("GET", path)
        return connection.getresponse().status == 200

    def end(self) -> bool:
        """Asks its containers to end, once; whether all have."""
        for container in self.containers:
            container.end(self.spec["terminationGracePeriodSeconds"])
        return all(container.has_ended() for container in self.containers)


class Kubelet(threading.Thread):
    """That of all machines, and whoever provides volumes and the addresses of services."""

    def __init__(self, api: ControlPlane, network: Network, image: Image, folder: Path, namespace: str) -> None:
        super().__init__(daemon=True)
        self.api, self.network, self.image, self.folder = api, network, image, folder
        self.services = Services(api, network, namespace)
        self.pods = f"/api/v1/namespaces/{namespace}/pods"
        self.claims = f"/api/v1/namespaces/{namespace}/persistentvolumeclaims"
        self.running: dict[str, RunningPod] = {}
        # Pods that no machine is free for.
        self.held: set[str] = set()
        (folder / "logs").mkdir()
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        storage = {"metadata": {"name": PROVISIONER, "annotations": default}, "provisioner": PROVISIONER}
        api.ask("POST", "/apis/storage.k8s.io/v1/storageclasses", storage)

    def run(self) -> None:
        while True:
            try:
                self.api.check()
                self.provide_volumes()
                self.tend()
                self.services.follow()
            except Refused as error:
                # Somebody else was faster: it is looked at again.
                if error.status not in (404, 409):
                    traceback.print_exc()
            except Exception:
                traceback.print_exc()
                os._exit(1)
            time.sleep(LOOK_EVERY_S)

    def provide_volumes(self) -> None:
        for claim in self.api.list(self.claims):
            if claim["status"]["phase"] != "Pending" or "deletionTimestamp" in claim["metadata"]:
                continue
            name = f"volume-{claim['metadata']['uid']}"
            folder = self.folder / "volumes" / name
            if folder.exists():
                continue
            (folder / "lost+found").mkdir(parents=True, mode=0o700)
            its = {key: claim["metadata"][key] for key in ("namespace", "name", "uid")}
            spec = {"capacity": claim["spec"]["resources"]["requests"], "accessModes": claim["spec"]["accessModes"], "hostPath": {"path": str(folder)}}
            spec.update({"storageClassName": PROVISIONER, "claimRef": {"kind": "PersistentVolumeClaim", "apiVersion": "v1", **its}})
            self.api.ask("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})

    def tend(self) -> None:
        found = {pod["metadata"]["uid"]: pod for pod in self.api.list(self.pods) if "nodeName" in pod["spec"]}
        for uid in set(self.running) - set(found):
            self.running.pop(uid).host.vanish()
        for uid, pod in found.items():
            name = pod["metadata"]["name"]
            if "deletionTimestamp" in pod["metadata"]:
                if uid not in self.running or self.running[uid].end():
                    self.api.ask("DELETE", f"{self.pods}/{name}?gracePeriodSeconds=0")
                continue
            if uid not in self.running and name in self.held:
                continue
            if uid not in self.running:
                self.running[uid] = RunningPod(self, pod)
            running = self.running[uid]
            status = running.tend()
            if status != running.told:
                self.api.patch(f"{self.pods}/{name}/status", {"status": status})
                running.told = status

    def of(self, name: str) -> RunningPod:
        return next(running for running in list(self.running.values()) if running.name == name)

    def execute(self, name: str, *command: str) -> str:
        """The output of a command beside a pod's first container, as `kubectl exec` runs it."""
        running = self.of(name)
        return run(*running.host.command(program(running, running.spec["containers"][0], list(command))))

    def lose(self, *names: str, volumes: bool = False) -> None:
        """Machines are gone: with them these pods, and their volumes, if these were on disks of theirs. Others take over when `held` is empty."""
        self.held.update(names)
        for name in names:
            for claim in self.of(name).volumes.claims if volumes else ():
                self.api.ask("DELETE", f"{self.claims}/{claim}")
            self.api.ask("DELETE", f"{self.pods}/{name}?gracePeriodSeconds=0")
        while any(running.name in names for running in list(self.running.values())):
            time.sleep(0.01)

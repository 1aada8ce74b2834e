"""The real control plane of Kubernetes, with machines that exist in its books alone: what it decides is carried out by `kubelet`."""

import http.client
import json
import ssl
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

from .network import run

Object = dict[str, Any]
STORE, ADDRESS, PORT = "http://127.0.0.1:2379", "127.0.0.1", 6443
TOKEN = "of-the-only-user"
STARTED_WITHIN_S = 60
# The API server closes connections that are idle for longer.
REUSE_WITHIN_S = 30
CONTROLLERS = (
    "statefulset job disruption endpointslice garbage-collector namespace serviceaccount persistentvolume-binder persistentvolume-protection "
    "persistentvolumeclaim-protection"
).split()


class ControlPlane:
    """Its API, and what `helm` needs to find it."""

    def __init__(self, programs: Path, folder: Path, service_range: str, own_address: str) -> None:
        self.folder, self.programs, self.connections = folder / "control-plane", programs, threading.local()
        self.processes: list[subprocess.Popen[bytes]] = []
        self.folder.mkdir()
        key, certificates = self.folder / "accounts.key", self.folder / "certificates"
        run("openssl", "genrsa", "-out", str(key), "2048")
        (self.folder / "tokens").write_text(f"{TOKEN},admin,1,system:masters\n")
        self.start("etcd", data_dir=self.folder / "etcd", listen_client_urls=STORE, advertise_client_urls=STORE, listen_peer_urls="http://127.0.0.1:2380")
        self.start(
            "kube-apiserver",
            etcd_servers=STORE,
            cert_dir=certificates,
            bind_address=ADDRESS,
            secure_port=PORT,
            advertise_address=own_address,
            service_cluster_ip_range=service_range,
            service_account_issuer="https://kubernetes.default.svc",
            service_account_key_file=key,
            service_account_signing_key_file=key,
            token_auth_file=self.folder / "tokens",
            authorization_mode="RBAC",
            # Machines without a taint are ready.
            disable_admission_plugins="TaintNodesByCondition",
            feature_gates="PodTopologyLabelsAdmission=true",
        )
        end = time.monotonic() + STARTED_WITHIN_S
        while not self.answers():
            if time.monotonic() > end:
                raise TimeoutError(f"the API server does not start; its log is in {self.folder}")
            time.sleep(0.1)
        self.config = self.folder / "config.json"
        user, cluster = {"name": "admin", "user": {"token": TOKEN}}, {"server": f"https://{ADDRESS}:{PORT}", "insecure-skip-tls-verify": True}
        context = {"name": "here", "context": {"cluster": "here", "user": "admin"}}
        document = {"clusters": [{"name": "here", "cluster": cluster}], "users": [user], "contexts": [context], "current-context": "here"}
        self.config.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **document}))
        controllers = ",".join(f"{name}-controller" for name in CONTROLLERS)
        self.start("kube-controller-manager", kubeconfig=self.config, service_account_private_key_file=key, leader_elect="false", controllers=controllers)
        self.start("kube-scheduler", kubeconfig=self.config, leader_elect="false")

    def start(self, program: str, **options: object) -> None:
        given = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        with (self.folder / f"{program}.log").open("wb") as log:
            self.processes.append(subprocess.Popen([self.programs / program, *given], stdin=subprocess.DEVNULL, stdout=log, stderr=log))

    def check(self) -> None:
        """None of its programs may end."""
        ended = [process.args for process in self.processes if process.poll() is not None]
        assert not ended, f"{ended} ended; see {self.folder}"

    def answers(self) -> bool:
        try:
            self.ask("GET", "/api/v1/namespaces/default")
            return self.ask("GET", "/readyz") is not None
        except (OSError, http.client.HTTPException, Refused):
            return False

    def ask(self, method: str, path: str, document: Object | None = None, kind: str = "application/json") -> Any:
        """The answer; what is refused is an error."""
        connection = getattr(self.connections, "open", None)
        if connection is None or time.monotonic() - self.connections.used > REUSE_WITHIN_S:
            connection = http.client.HTTPSConnection(ADDRESS, PORT, timeout=30, context=ssl._create_unverified_context())
            self.connections.open = connection
        self.connections.used = time.monotonic()
        try:
            headers = {"authorization": f"Bearer {TOKEN}", "content-type": kind}
            connection.request(method, path, json.dumps(document) if document else None, headers)
            answer = connection.getresponse()
            text = answer.read()
        except (OSError, http.client.HTTPException):
            self.connections.open = None
            raise
        if answer.status >= 300:
            raise Refused(answer.status, f"{method} {path}: {text.decode()}")
        return json.loads(text) if text.startswith(b"{") else text

    def list(self, path: str) -> list[Object]:
        items: list[Object] = self.ask("GET", path)["items"]
        return items

    def patch(self, path: str, document: Object) -> None:
        self.ask("PATCH", path, document, "application/merge-patch+json")

    def add_machine(self, name: str, labels: dict[str, str], cores: int = 16, taint: str | None = None) -> None:
        """One more machine that pods can be sent to."""
        taints = [{"key": taint, "effect": "NoSchedule"}] if taint else []
        self.ask("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, **labels}}, "spec": {"taints": taints}})
        room = {"cpu": str(cores), "memory": f"{4 * cores}Gi", "pods": "100"}
        self.patch(f"/api/v1/nodes/{name}/status", {"status": {"capacity": room, "allocatable": room, "conditions": [{"type": "Ready", "status": "True"}]}})


class Refused(Exception):
    """The API server did not do what it was asked for."""

    def __init__(self, status: int, why: str) -> None:
        super().__init__(why)
        self.status = status

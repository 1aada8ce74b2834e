"""A pod's containers and volumes."""

import base64
import os
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from .control_plane import ControlPlane, Object
from .enter import Mount, Program
from .network import Process

if TYPE_CHECKING:
    from .kubelet import RunningPod

RESTART_AFTER_S = 0.5


class Container:
    """Started again when it ends, unless it may."""

    def __init__(self, start: Callable[[], Process], once: bool, restarts: bool = True) -> None:
        self.start, self.once, self.restarts = start, once, restarts
        self.process: Process | None = None
        self.ended_at = 0.0
        self.asked_at = 0.0

    def tend(self) -> bool:
        """Whether it does what it has to: for ever, or once."""
        status = self.process.status() if self.process else 1
        if status is None:
            return not self.once
        if status == 0 and self.once:
            return True
        if self.has_failed():
            return False
        if self.process and not self.ended_at:
            self.ended_at = time.monotonic()
        if time.monotonic() - self.ended_at >= RESTART_AFTER_S:
            self.process, self.ended_at = self.start(), 0.0
        return False

    def has_failed(self) -> bool:
        """Whether it ended with an error and is not restarted."""
        return not self.restarts and self.process is not None and bool(self.process.status())

    def end(self, grace_s: float) -> None:
        if self.process and not self.asked_at:
            self.asked_at = time.monotonic()
            self.process.terminate()
        assert not self.asked_at or time.monotonic() - self.asked_at < grace_s, "a container does not end when it is asked to"

    def has_ended(self) -> bool:
        return self.process is None or self.process.status() is not None


class Volumes:
    """The folders that a pod's containers see."""

    def __init__(self, api: ControlPlane, folder: Path, pod: Object) -> None:
        self.api, self.group = api, int(pod["spec"]["securityContext"]["fsGroup"])
        self.core = f"/api/v1/namespaces/{pod['metadata']['namespace']}"
        self.folder = folder / "pods" / str(pod["metadata"]["uid"])
        self.folder.mkdir(parents=True)
        self.claims: list[str] = []
        self.places = {str(volume["name"]): self.place(volume) for volume in pod["spec"]["volumes"]}
        for place in self.places.values():
            os.chown(place, 0, self.group)
            place.chmod(0o2775)

    def place(self, volume: Object) -> Path:
        folder = self.folder / str(volume["name"])
        match volume:
            case {"persistentVolumeClaim": {"claimName": claim}}:
                self.claims.append(claim)
                bound = self.api.ask("GET", f"{self.core}/persistentvolumeclaims/{claim}")["spec"]["volumeName"]
                return Path(self.api.ask("GET", f"/api/v1/persistentvolumes/{bound}")["spec"]["hostPath"]["path"])
            case {"emptyDir": _}:
                folder.mkdir()
            case {"secret": {"secretName": name, "defaultMode": mode}}:
                self.show(folder, [{"secret": {"name": name}}], mode)
            case {"projected": {"sources": sources, "defaultMode": mode}}:
                self.show(folder, sources, mode)
            case _:
                raise NotImplementedError(f"a volume of another kind: {volume}")
        return folder

    def show(self, folder: Path, sources: list[Object], mode: int) -> None:
        folder.mkdir()
        for source in sources:
            ((kind, which),) = source.items()
            content = self.content(kind, which["name"])
            for item in which.get("items", [{"key": key, "path": key} for key in content]):
                file = folder / item["path"]
                file.write_bytes(content[item["key"]])
                os.chown(file, 0, self.group)
                file.chmod(mode)

    def content(self, kind: str, name: str) -> dict[str, bytes]:
        data = self.api.ask("GET", f"{self.core}/{kind.lower()}s/{name}")["data"]
        return {key: base64.b64decode(text) if kind == "secret" else text.encode() for key, text in data.items()}


def environment(running: "RunningPod", container: Object) -> dict[str, str]:
    """Its variables."""
    variables: dict[str, str] = {}
    for variable in container.get("env", []):
        match variable.get("valueFrom"):
            case {"secretKeyRef": {"name": name, "key": key}}:
                value = running.volumes.content("secret", name)[key].decode()
            case {"fieldRef": {"fieldPath": "spec.nodeName"}}:
                value = running.pod["spec"]["nodeName"]
            case {"fieldRef": {"fieldPath": path}}:
                label = re.fullmatch(r"metadata\.labels\['(.+)'\]", path)
                assert label, path
                value = running.pod["metadata"]["labels"].get(label[1], "")
            case _:
                value = re.sub(r"\$\((\w+)\)", lambda found: variables.get(found[1], found[0]), variable["value"])
        variables[variable["name"]] = value
    return variables


def program(running: "RunningPod", container: Object, command: list[str] | None = None) -> Program:
    """A container's program, or another one beside it."""
    image, context, rights = running.image, running.spec["securityContext"], container["securityContext"]
    assert context["runAsNonRoot"] and context["runAsUser"], "containers run as a user without rights"
    assert rights["readOnlyRootFilesystem"] and not rights["allowPrivilegeEscalation"] and rights["capabilities"] == {"drop": ["ALL"]}
    mounts = [Mount(str(source), target) for target, source in running.files.items()]
    for mount in container["volumeMounts"]:
        mounts.append(Mount(str(running.volumes.places[mount["name"]]), mount["mountPath"], not mount.get("readOnly", False)))
    for own in mounts:
        image.place_for(own.target, Path(own.source))
    return Program(
        command=command or container.get("command", image.entrypoint) + container.get("args", image.arguments),
        root=str(image.root),
        host_name=running.spec.get("hostname", running.name),
        environment={**image.environment, **environment(running, container)},
        mounts=mounts,
        user=context["runAsUser"],
        group=context["runAsGroup"],
        groups=[context["fsGroup"]],
        folder=image.folder,
        writable=False,
        may_gain_rights=False,
    )

"""Runs services from their units as systemd does, as far as the options of tenfour's units go; another option is an error."""

import os
import shlex
import threading
import time
from pathlib import Path

from .enter import Mount, Program
from .network import Host, Process

# What says when a service starts, how long its end may take, and what limits it has.
WITHOUT_EFFECT = {"ExecReload", "TimeoutStopSec", "LimitNOFILE", "LimitMEMLOCK", "MemorySwapMax", "RuntimeDirectoryPreserve", "SuccessExitStatus"}
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"


class Unit:
    """A service's options."""

    def __init__(self, root: Path, name: str) -> None:
        template, at, self.instance = name.removesuffix(".service").partition("@")
        file = root / f"usr/lib/systemd/system/{template}{at}.service"
        self.options: dict[str, str] = {}
        section = ""
        for line in file.read_text().splitlines():
            if line.startswith("["):
                section = line
            elif section == "[Service]" and line and not line.startswith("#"):
                option, _, value = line.partition("=")
                self.options[option] = value.replace("%i", self.instance)

    def take(self, option: str, default: str = "") -> str:
        return self.options.pop(option, default)


class Service(threading.Thread):
    """A service that runs, and is started again when its unit says so."""

    def __init__(self, host: Host, root: Path, host_name: str, name: str, log: Path) -> None:
        super().__init__(daemon=True)
        self.host, self.log = host, log
        unit = Unit(root, name)
        self.command = shlex.split(unit.take("ExecStart").replace("$$", "$"))
        assert unit.take("Restart") == "always", f"{name} stays dead"
        self.rests = {int(status) for status in unit.take("RestartPreventExitStatus").split()}
        self.pause_s = int(unit.take("RestartSec"))
        self.program = program(unit, root, host_name, self.command)
        unknown = set(unit.options) - WITHOUT_EFFECT
        assert not unknown, f"{name}: what systemd makes of {unknown} is not known here"
        # How it ended, if it rests.
        self.status: int | None = None
        self.process: Process | None = None
        self.is_wanted = True

    def run(self) -> None:
        while self.is_wanted:
            self.process = self.host.start(self.program, self.log)
            while (status := self.process.status()) is None:
                time.sleep(0.1)
            if status in self.rests:
                self.status = status
                return
            time.sleep(self.pause_s)

    def ask_to_end(self) -> None:
        self.is_wanted = False
        if self.process:
            self.process.terminate()


def program(unit: Unit, root: Path, host_name: str, command: list[str]) -> Program:
    user, group, home = account(root, unit.take("User", "root"))
    mounts = []
    for option, place, default in (("RuntimeDirectory", "/run", "755"), ("StateDirectory", "/var/lib", "755")):
        mode = int(unit.take(f"{option}Mode", default), 8)
        if own := unit.take(option):
            folder = root / place.lstrip("/") / own
            folder.mkdir(exist_ok=True)
            os.chown(folder, user, group)
            folder.chmod(mode)
    protected = {"full": ["/usr", "/boot", "/etc"], "strict": ["/"], "": []}[unit.take("ProtectSystem")]
    mounts += [Mount(f"{root}{place}", place, False) for place in protected]
    mounts += [Mount(f"{root}{place}", place) for place in unit.take("ReadWritePaths").replace("-/", "/").split() if (root / place.lstrip("/")).exists()]
    for option, places in (("ProtectHome", ["/home", "/root"]), ("PrivateTmp", ["/tmp"])):
        if unit.take(option) == "yes":
            empty = root.parent / f"{root.name}-{option}-{unit.instance}"
            empty.mkdir(exist_ok=True)
            empty.chmod(0o1777 if option == "PrivateTmp" else 0)
            mounts += [Mount(str(empty), place) for place in places]
    return Program(
        command=command,
        root=str(root),
        host_name=host_name,
        environment={"PATH": PATH, "LANG": "C.UTF-8", "HOME": home},
        mounts=mounts,
        user=user,
        group=group,
        umask=int(unit.take("UMask", "022"), 8),
        may_gain_rights=unit.take("NoNewPrivileges") != "yes",
    )


def account(root: Path, name: str) -> tuple[int, int, str]:
    """A user's number, group and home."""
    for line in (root / "etc/passwd").read_text().splitlines():
        known, _, user, group, _, home, _ = line.split(":")
        if known == name:
            return int(user), int(group), home
    raise LookupError(f"there is no user {name}")

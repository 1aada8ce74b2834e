"""The servers and the table formats that the benchmark scripts share."""

import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
KEYS = {"AWS_ACCESS_KEY_ID": "benchmark", "AWS_SECRET_ACCESS_KEY": "benchmark-secret-key"}
SHARDS, PARITY_SHARDS = 14, 4
START_TIMEOUT_S = 60
PORT = 19000
REGION = "us-east-1"
MIB = 1 << 20


@dataclass
class Running:
    """Servers, and how `tenfour bench s3` finds their processor time."""

    processes: list[subprocess.Popen[bytes]]
    measured_by: list[str]


Launcher = Callable[[Path, str, str], Running]


def start(command: list[str | Path], log: Path, **variables: str) -> subprocess.Popen[bytes]:
    with log.open("wb") as file:
        return subprocess.Popen(command, env=os.environ | KEYS | variables, stdout=file, stderr=file, stdin=subprocess.DEVNULL)


def by_pids(processes: list[subprocess.Popen[bytes]]) -> Running:
    return Running(processes, ["--pids", ",".join(str(process.pid) for process in processes)])


def tenfour(directory: Path, host: str, program: str, *options: str) -> Running:
    data = directory / "cluster"
    keys = {"TENFOUR_ACCESS_KEY": KEYS["AWS_ACCESS_KEY_ID"], "TENFOUR_SECRET_KEY": KEYS["AWS_SECRET_ACCESS_KEY"]}
    up = start([program, "up", "--data", data, "--s3", f"{host}:{PORT}", "--rdma", f"{host}:{PORT + SHARDS}", *options], directory / "log", **keys)
    return Running([up], ["--data", str(data)])


def tenfour_without_cache(directory: Path, host: str, program: str) -> Running:
    return tenfour(directory, host, program, "--cache", "0")


# CI_CD: the directories may lie on the disk that the system is on.
MINIO = {
    "MINIO_ROOT_USER": KEYS["AWS_ACCESS_KEY_ID"],
    "MINIO_ROOT_PASSWORD": KEYS["AWS_SECRET_ACCESS_KEY"],
    "MINIO_STORAGE_CLASS_STANDARD": "EC:4",
    "MINIO_CI_CD": "1",
    "MINIO_UPDATE": "off",
    "MINIO_BROWSER": "off",
}


def minio_in_one(directory: Path, host: str, program: str) -> Running:
    disks = f"{directory}/disk-{{1...{SHARDS}}}"
    return by_pids([start([program, "server", "--quiet", "--address", f"{host}:{PORT}", disks], directory / "log", **MINIO)])


def minio_in_fourteen(directory: Path, host: str, program: str) -> Running:
    last = PORT + SHARDS - 1
    disks = [f"http://{host}:{port}{directory}/disk-{port}" for port in range(PORT, last + 1)]
    return by_pids(
        [start([program, "server", "--quiet", "--address", f"{host}:{port}", *disks], directory / f"log-{port}", **MINIO) for port in range(PORT, last + 1)]
    )


def wait_until_ready(host: str) -> None:
    """MinIO listens before its disks are formatted, and responds with 503 until then."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            urllib.request.urlopen(f"http://{host}:{PORT}/", timeout=5).close()
            return
        except urllib.error.HTTPError as error:
            if error.code != HTTPStatus.SERVICE_UNAVAILABLE:
                return
        except OSError:
            pass
        time.sleep(0.2)
    raise SystemExit(f"nothing serves on {host}:{PORT} after {START_TIMEOUT_S} s")


@contextmanager
def launched(launch: Launcher, program: str, host: str, out: Path) -> Iterator[tuple[Path, Running]]:
    """Runs an empty server in a temporary directory under `out`."""
    directory = Path(tempfile.mkdtemp(prefix=f"{launch.__name__}.", dir=out))
    started = time.monotonic()
    running = launch(directory, host, program)
    try:
        wait_until_ready(host)
        time.sleep(2)  # for the background work that follows a start
        yield directory, running
    finally:
        for process in running.processes:
            process.send_signal(signal.SIGTERM)
        for process in running.processes:
            process.wait()
        shutil.rmtree(directory)
        print(f"== {launch.__name__}: {time.monotonic() - started:.0f} s", file=sys.stderr, flush=True)


def children(pid: int) -> list[int]:
    found: list[int] = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        # The thread may have ended.
        with suppress(OSError):
            found += map(int, path.read_text().split())
    return found


def cpu_seconds(running: Running) -> float:
    """Returns the user and system time of the servers and their child processes."""
    pids = [pid for process in running.processes for pid in (process.pid, *children(process.pid))]
    ticks = sum(int(field) for pid in pids for field in Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13])
    return ticks / os.sysconf("SC_CLK_TCK")


def configure_aws_clients(host: str) -> str:
    """Points the AWS SDKs of this process and its children at the server, and returns its URL."""
    url = f"http://{host}:{PORT}"
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ.update(KEYS, AWS_ENDPOINT_URL=url, AWS_REGION=REGION, AWS_DEFAULT_REGION=REGION, AWS_EC2_METADATA_DISABLED="true")
    return url


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"  # noqa: PLR2004


def with_range(values: list[float], format_value: Callable[[float], str] = number) -> str:
    if not values:
        return "–"
    if len(values) == 1:
        return format_value(values[0])
    return f"{format_value(statistics.median(values))} ({format_value(min(values))}–{format_value(max(values))})"


def print_markdown(title: str, header: list[str], rows: list[list[str]]) -> None:
    print(f"\n### {title}\n\n| {' | '.join(header)} |\n|---|{'---:|' * (len(header) - 1)}")
    for row in rows:
        print(f"| {' | '.join(row)} |")

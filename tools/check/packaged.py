"""Runs what `./package` made on Soft-RoCE: the program of the .deb, the image's, and the wheel. `tools/check/verbs packaged` starts it."""

import argparse
import json
import os
import subprocess
import tarfile
import tempfile
import time
import tomllib
from pathlib import Path

UNPACKED = Path("target/packaged").resolve()
TENFOUR = str(UNPACKED / "deb/usr/bin/tenfour")
IMAGE = UNPACKED / "image"
SLOW_MACHINE = ("--timeout-scale", "10")
ADDRESS = "10.77.0.1"


def run(*command: str, environment: dict[str, str] | None = None, check: bool = True) -> str:
    result = subprocess.run(command, env={**os.environ, **(environment or {})}, stdout=subprocess.PIPE, text=True, check=False)
    print(result.stdout, flush=True)
    assert not check or result.returncode == 0, f"{command} failed"
    return result.stdout


def unpack_image(archive_path: Path) -> None:
    with tarfile.open(archive_path) as archive:
        archive.extractall(UNPACKED / "oci")

    def blob(descriptor: dict[str, str]) -> Path:
        return UNPACKED / "oci/blobs" / descriptor["digest"].replace(":", "/")

    (manifest,) = json.loads((UNPACKED / "oci/index.json").read_text())["manifests"]
    for layer in json.loads(blob(manifest).read_text())["layers"]:
        run("tar", "-xzf", str(blob(layer)), "-C", str(IMAGE))


def check_hardware_report() -> None:
    """Soft-RoCE has no DC transport. The GPU is the mock driver."""
    mocks = {"LD_LIBRARY_PATH": str(UNPACKED / "mocks"), "LD_PRELOAD": str(UNPACKED / "mocks/dma_buf.so")}
    report = run(TENFOUR, "bench", "hardware", "--milliseconds", "50", *SLOW_MACHINE, "--report", "/tmp/report.md", environment=mocks)
    for outcome in ("verbs: passed", "windows: passed", "dc: skipped", "gpudirect: passed", "cuda-encoder: passed"):
        assert outcome in report, outcome
    assert "10.77." not in Path("/tmp/report.md").read_text()


def check_image() -> None:
    """The image needs nothing of its host but the kernel. Without its libraries, `doctor` says what is missing."""
    for name in ("dev", "proc", "sys"):
        (IMAGE / name).mkdir()
        run("mount", "--rbind", f"/{name}", str(IMAGE / name))
    in_image = ("chroot", str(IMAGE), "/usr/bin/tenfour")
    run(*in_image, "bench", "hardware", "--only", "verbs", "--milliseconds", "10", *SLOW_MACHINE)
    (IMAGE / "usr/lib/libibverbs.so.1").unlink()
    assert "the RDMA libraries are missing" in run(*in_image, "doctor", check=False)


def check_wheel_and_status(data: Path) -> None:
    import tenfour  # type: ignore[import-not-found, unused-ignore]

    assert Path(tenfour.__file__).resolve().is_relative_to(UNPACKED)
    options = ("--data", str(data), "--nodes", "3", "--fabric", "tcp", "--rdma", f"{ADDRESS}:9100", *SLOW_MACHINE)
    # Too little for the default of `rdma_token_memory`, which must not keep the gateway from starting.
    environment = {**os.environ, "TENFOUR__GATEWAY__RDMA_MEMORY": "64MiB"}
    with subprocess.Popen([TENFOUR, "up", "--end-with-stdin", *options], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment) as up:
        assert up.stdin and up.stdout and any(line.startswith("tenfour is up") for line in up.stdout)
        keys = tomllib.loads((data / "credentials").read_text())
        with tenfour.Client(f"verbs:{ADDRESS}:9100", **keys) as client:
            content = os.urandom(1 << 20)
            client.create_bucket("packaged")
            client.put_object("packaged", "key", content)
            assert client.get_object("packaged", "key") == content and client.transport == "verbs"
        deadline = time.monotonic() + 120
        while "RDMA device, because the configuration has fabric = tcp" not in run(TENFOUR, "status", "--data", str(data)):
            assert time.monotonic() < deadline, "status does not say why TCP is used"
            time.sleep(5)
        up.stdin.close()
        up.stdout.read()


def check_demo() -> None:
    addresses = ",".join(f"10.77.0.{number}" for number in range(1, 15))
    try:
        run(TENFOUR, "demo", "--small", "--seed", "1", "--fabric", "verbs", "--node-addresses", addresses, *SLOW_MACHINE)
    finally:
        # The machine's files are discarded.
        for log in Path("/tmp").glob("tenfour-demo-*/cluster/logs/gateway-1.log"):
            print(log.read_text()[-4000:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--unpack-image", type=Path, help="only unpack this image, outside the virtual machine")
    image = parser.parse_args().unpack_image
    if image:
        unpack_image(image)
        return
    check_hardware_report()
    check_image()
    with tempfile.TemporaryDirectory() as directory:
        check_wheel_and_status(Path(directory) / "data")
    check_demo()


if __name__ == "__main__":
    main()

"""Runs what the packages for C, C++, Go and PyTorch show to newcomers, as they would, against a cluster: over shared memory, TCP and HTTP.

    python3 client/tests/check_sdks.py --tenfour target/release/tenfour --build target/release [--native lib_native.so] [--only go]

`--build` is the folder with `libtenfour.so`. Checks whose tools are missing are skipped, and say so; in CI they fail, but for PyTorch.
"""

import argparse
import functools
import importlib.util
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

CLIENT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(CLIENT / "python" / "tests"))
import harness  # noqa: E402 - it is beside the checks of the Python package
from harness import Cluster, Stopped, check  # noqa: E402

# The frozen examples and headers of each release.
RELEASE_0_2, RELEASE_0_3, RELEASE_0_4 = (CLIENT / "tests" / "released" / commit for commit in ("be64bb09", "d580d240", "f04d70f5"))
C = ["cc", "-std=gnu11", "-Wall", "-Wextra", "-Werror", "-g"]
# The package needs no other. GOGC makes Go's tools spend less time on garbage collection.
OFFLINE = {"GOFLAGS": "-mod=mod", "GOTOOLCHAIN": "local", "GOPROXY": "off", "CC": "cc", "GOGC": "400"}
CPP = ["c++", "-std=c++20", "-Wall", "-Wextra", "-Werror"]


class Sdk:
    """libtenfour, installed into a folder of its own, and a cluster."""

    def __init__(self, cluster, build, native):
        self.cluster = cluster
        self.native = native
        self.folder = Path(tempfile.mkdtemp(prefix="tenfour-sdks-"))
        self.prefix = self.folder / "prefix"
        subprocess.run([CLIENT / "c" / "install", self.prefix, build], check=True)
        self.environment = {
            **os.environ,
            "PKG_CONFIG_PATH": str(self.prefix / "lib" / "pkgconfig"),
            "LD_LIBRARY_PATH": str(self.prefix / "lib"),
            # Go keeps what it has built, and would find the library of an earlier run: it looks at these, and not at what pkg-config says.
            "CGO_CFLAGS": f"-O2 -I{self.prefix}/include",
            "AWS_ACCESS_KEY_ID": cluster.keys["access_key"],
            "AWS_SECRET_ACCESS_KEY": cluster.keys["secret_key"],
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        self.addresses = {name: cluster.endpoints[name] for name in ("shm", "tcp")}
        self.addresses["http"] = cluster.http

    def run(self, *command, folder=None, **more):
        """Runs a command to its end, and returns what it says."""
        told = subprocess.run(
            [str(word) for word in command],
            cwd=folder,
            env={**self.environment, **more},
            text=True,
            capture_output=True,
            timeout=harness.PATIENCE_S * 3,
        )
        assert told.returncode == 0, f"{command}: {told.returncode}\n{told.stdout}{told.stderr}"
        return told.stdout

    @functools.cached_property
    def cpp(self):
        """The C++ compiler, with the standard headers of tenfour.hpp precompiled. The CMake check compiles without them."""
        header = self.folder / "standard.hpp"
        header.write_text("".join(re.findall(r"#include <.*\n", (self.prefix / "include" / "tenfour.hpp").read_text())))
        self.run(*CPP, "-pthread", "-x", "c++-header", header, "-o", f"{header}.gch")
        return [*CPP, "-Winvalid-pch", "-include", header]

    def compiled(self, compiler, source):
        """The program of a source file, as its head says to compile it."""
        program = self.folder / source.stem
        flags = self.run("pkg-config", "--cflags", "--libs", "tenfour").split()
        self.run(*compiler, source, *flags, "-pthread", "-o", program)
        return program

    def everywhere(self, *command, said, **more):
        """Runs a program with each address, and it must say so, and over what."""
        for transport, address in self.addresses.items():
            told = self.run(*command, address, **more)
            assert said in told, told
            assert f"over {transport}" in told, told


def is_there(tool, package):
    """Whether a tool is installed; `./check` has them all."""
    if shutil.which(tool):
        return True
    missing = f"{tool} is not installed: on Debian, apt-get install {package}"
    assert "CI" not in os.environ, missing
    print(f"SKIPPED: {missing}", flush=True)
    return False


@check
def c_example(sdk):
    program = sdk.compiled(C, CLIENT / "c" / "examples" / "hello.c")
    sdk.everywhere(program, said="bbbb, 4 of 100000 bytes")


@check
def cpp_example(sdk):
    program = sdk.compiled(sdk.cpp, CLIENT / "c" / "examples" / "hello.cpp")
    sdk.everywhere(program, said="12582912 bytes of step 1")


@check
def c_and_cpp_batches_and_handles(sdk):
    sdk.everywhere(sdk.compiled(C, CLIENT / "c" / "tests" / "batches.c"), said="passed")
    sdk.everywhere(sdk.compiled(sdk.cpp, CLIENT / "c" / "examples" / "batches.cpp"), said="a cat, NoSuchKey, dog, small, dog, 2 pets, 5 bytes")


@check
def cpp_log_example(sdk):
    sdk.everywhere(sdk.compiled(sdk.cpp, CLIENT / "c" / "examples" / "log.cpp"), said="steps: one two three. 21 bytes")


@check
def released_c_and_cpp_examples(sdk):
    """With today's headers, as when a user recompiles; and with the release's, as when only the library is replaced."""
    for compiler, source, said in (
        (C, RELEASE_0_2 / "hello.c", "bbbb, 4 of 100000 bytes"),
        (sdk.cpp, RELEASE_0_2 / "hello.cpp", "12582912 bytes of step 1"),
        (sdk.cpp, RELEASE_0_3 / "batches.cpp", "a cat, NoSuchKey, dog, small, dog, 2 pets, 5 bytes"),
        (sdk.cpp, RELEASE_0_4 / "log.cpp", "steps: one two three. 21 bytes"),
    ):
        for headers in [], [f"-I{source.parent / 'include'}"]:
            sdk.everywhere(sdk.compiled([*compiler, *headers], source), said=said)


@check
def released_python_appends_and_files(sdk):
    python = {"PYTHONPATH": os.pathsep.join(sys.path)}
    sdk.everywhere(sys.executable, RELEASE_0_4 / "log.py", said="followed 1000 readings with a mean of 22.0", **python)
    if importlib.util.find_spec("fsspec"):
        assert "passed over tcp" in sdk.run(sys.executable, RELEASE_0_4 / "readme.py", sdk.addresses["tcp"], **python)
    else:
        assert "CI" not in os.environ, "fsspec is not installed"
        print("SKIPPED: fsspec is not installed for this Python", flush=True)


@check
def c_guards(sdk):
    program = sdk.compiled(C, CLIENT / "c" / "tests" / "guards.c")
    for address in sdk.addresses.values():
        assert "all as it should be" in sdk.run(program, address)


@check
def c_on_a_gpu(sdk):
    program = sdk.compiled([*C, "-ldl"], CLIENT / "c" / "tests" / "gpu.c")
    found = os.pathsep.join((sdk.environment["LD_LIBRARY_PATH"], str(harness.cuda_driver().parent)))
    for address in sdk.addresses.values():
        assert "all as it should be" in sdk.run(program, address, LD_LIBRARY_PATH=found)


@check
def c_cancels_while_a_gateway_is_silent(sdk):
    program = sdk.compiled(C, CLIENT / "c" / "tests" / "guards.c")
    for address in sdk.addresses.values():
        running = subprocess.Popen(
            [program, address, "silent"], env=sdk.environment, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert running.stdout.readline() == "connected\n"
        with Stopped(sdk.cluster.gateway()):
            running.stdin.write("\n")
            running.stdin.flush()
            assert running.stdout.readline().startswith("cancelled after")
        told, _ = running.communicate("\n", timeout=harness.PATIENCE_S)
        assert running.returncode == 0 and "all as it should be" in told, told


@check
def cmake_finds_it(sdk):
    if not is_there("cmake", "cmake"):
        return
    project = sdk.folder / "project"
    project.mkdir()
    (project / "CMakeLists.txt").write_text(
        "cmake_minimum_required(VERSION 3.16)\nproject(hello C CXX)\nset(CMAKE_CXX_STANDARD 20)\nfind_package(tenfour 0.1 REQUIRED)\n"
        f"add_executable(shared {CLIENT}/c/examples/hello.cpp)\ntarget_link_libraries(shared tenfour::tenfour)\n"
        f"add_executable(static {CLIENT}/c/examples/hello.c)\ntarget_link_libraries(static tenfour::static)\n"
    )
    sdk.run("cmake", "-B", "build", f"-DCMAKE_PREFIX_PATH={sdk.prefix}", folder=project)
    sdk.run("cmake", "--build", "build", folder=project)
    for program in ("shared", "static"):
        assert "over tcp" in sdk.run(project / "build" / program, sdk.addresses["tcp"])


@check
def go_package(sdk):
    if not is_there("go", "golang-go"):
        return
    package = CLIENT / "go"
    assert not sdk.run("gofmt", "-l", ".", folder=package)
    hello = sdk.folder / "hello-go"
    tests = sdk.folder / "tests-go"
    for build, transports in ({"CGO_ENABLED": "1"}, sdk.addresses), ({"CGO_ENABLED": "0"}, ["http"]):
        environment = {**OFFLINE, **build}
        sdk.run("go", "vet", "./...", folder=package, **environment)
        sdk.run("go", "build", "-o", hello, "./examples/hello", folder=package, **environment)
        # `go test` would repeat a part of `go vet`, and analyse the standard library again to do so.
        sdk.run("go", "test", "-vet=off", "-c", "-o", tests, ".", folder=package, **environment)
        for transport in transports:
            address = sdk.addresses[transport]
            told = sdk.run(hello, address)
            assert f"8388608 bytes of step 1, over {transport}" in told, told
            assert "PASS" in sdk.run(tests, folder=package, TENFOUR_ADDRESS=address)


@check
def released_go_examples_in_another_module(sdk):
    if not is_there("go", "golang-go"):
        return
    module, path = sdk.folder / "module", "github.com/tenfour-store/tenfour/client/go"
    for name, release in ("hello", RELEASE_0_2), ("log", RELEASE_0_4):
        (module / name).mkdir(parents=True)
        shutil.copy(release / "main.go", module / name)
    for command in (("mod", "init", "app"), ("mod", "edit", "-replace", f"{path}={CLIENT}/go"), ("get", path), ("build", "-o", "bin/", "./...")):
        sdk.run("go", *command, folder=module, **OFFLINE)
    assert "over tcp" in sdk.run(module / "bin" / "hello", sdk.addresses["tcp"])
    assert sdk.run(module / "bin" / "log", sdk.addresses["tcp"]) == 'first\n{"order":2}\n'


def has_torch():
    if not importlib.util.find_spec("torch"):
        print("SKIPPED: PyTorch is not installed for this Python: it takes 6 GB (pip install torch)", flush=True)
        return False
    return True


@check
def quick_torch_released_examples(sdk):
    """In one process, because importing PyTorch takes longer than the examples."""
    if has_torch():
        programs = [str(RELEASE_0_2 / "train.py"), str(RELEASE_0_4 / "checkpoints.py"), str(RELEASE_0_4 / "load_checkpoint.py")]
        command = [sys.executable, "-c", f"import runpy\nfor program in {programs}: runpy.run_path(program, run_name='__main__')", sdk.addresses["tcp"]]
        assert "resumed at step 3" in sdk.run(*command, PYTHONPATH=os.pathsep.join(sys.path), AWS_ENDPOINT_URL=sdk.cluster.http)


@check
def torch_package(sdk):
    if not has_torch():
        return
    python = {"PYTHONPATH": os.pathsep.join(sys.path), "AWS_ENDPOINT_URL": sdk.cluster.http}
    sdk.everywhere(sys.executable, CLIENT / "python" / "examples" / "train.py", said="resumed at step 3", **python)
    for transport, only in ("tcp", ""), ("shm", "checkpoints"), ("http", "checkpoints"):
        checks = CLIENT / "python" / "tests" / "check_torch.py"
        print(sdk.run(sys.executable, checks, sdk.addresses[transport], only, **python), end="", flush=True)


@check
def quick_torch_guides_and_copies(sdk):
    """The part of torch_package that takes only seconds."""
    if has_torch():
        command = [sys.executable, CLIENT / "python" / "tests" / "check_torch.py", sdk.addresses["shm"], "quick_"]
        print(sdk.run(*command, PYTHONPATH=os.pathsep.join(sys.path), AWS_ENDPOINT_URL=sdk.cluster.http), end="", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tenfour", required=True, type=Path, help="the program")
    parser.add_argument("--build", required=True, type=Path, help="the folder with libtenfour.so")
    parser.add_argument("--native", type=Path, help="the Python package's library; without it, whatever is installed")
    parser.add_argument("--only", default="", help="the checks whose names have this in them")
    options = parser.parse_args()
    harness.package(options.native)
    cluster = Cluster(options.tenfour.resolve())
    try:
        sdk = Sdk(cluster, options.build, options.native)
        failed = harness.run(options.only, sdk)
    finally:
        cluster.stop()
    shutil.rmtree(sdk.folder, ignore_errors=True)
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()

#!/usr/bin/env bash
# Sourced by every script here: changes to the repository's root, sets the environment of the checks and defines helpers.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

# Tests fail, instead of being skipped, when a tool is missing.
export CI=true
# So do the tests that need root, such as the power cut of a real file system.
((EUID != 0)) || export TENFOUR_MUST_RUN=1
# Most tests wait more than they compute.
export RUST_TEST_THREADS=4
# Test processes live for seconds: zeroing huge pages costs them more than it saves.
export MIMALLOC_ALLOW_THP=0
export CARGO_TERM_COLOR=never
# Container images often disable Python's bytecode cache. Every start of the AWS CLI then compiles it again.
unset PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX=$PWD/target/pycache
export PATH="$PWD/target/venv/bin:$PWD/target/minio/bin:$PATH:/usr/sbin:/sbin:$PWD/target/vault/bin:$PWD/target/cargo-deny/bin:$PWD/target/cargo-nextest/bin"

has() { command -v "$1" >/dev/null; }

# Ends the stage successfully; ./check shows the reason.
skip() {
    echo "skipped: $*"
    exit 0
}

fail() {
    echo "$*" >&2
    exit 1
}

can_install_packages() { ((EUID == 0)) && has apt-get; }

apt_install() { apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "$@"; }

pip_install() { target/venv/bin/python -m pip install --quiet --disable-pip-version-check "$@"; }

# Installs again when the list of packages changed or an earlier attempt was interrupted.
conda_install() { # DIRECTORY PACKAGE...
    local directory=$1
    shift
    [[ "$(cat "$directory/.installed" 2>/dev/null)" != "$*" ]] || return 0
    rm -rf "$directory"
    timeout --foreground 900 micromamba create --quiet --yes --prefix "$directory" --channel conda-forge "$@" \
        && echo "$*" >"$directory/.installed"
}

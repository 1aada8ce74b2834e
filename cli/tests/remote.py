"""Clusters start from the unedited output of `tenfour config new`, and are operated from a machine that reaches only a gateway's port.

usage: remote.py TENFOUR DIRECTORY one-host|four-hosts     as root; the hosts are namespaces. Needs boto3.
"""

import json
import os
import shutil
import subprocess
import sys
import time
import tomllib
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import boto3
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools"))
from hosts.network import Network, in_own_namespaces, run
from hosts.objects import BUCKET, Objects

TIMEOUT_S = 120
DISK_BYTES = 2 << 30
# Gives a command its host's name and directories. Arguments: the host's directory, its name, the command.
ENTER = 'hostname "$1" && for dir in etc/tenfour var/lib/tenfour run/tenfour mnt; do mount --rbind "$0/$dir" "/$dir"; done && shift && exec "$@"'

tenfour, directory = sys.argv[1], Path(sys.argv[2])


class Machine:
    def __init__(self, network: Network, name: str, disks: list[str]) -> None:
        self.name, self.host, self.root = name, network.connect(), directory / name
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(self.root)}
        network.name(name, [self.host.address])
        for path in ("etc/tenfour", "var/lib/tenfour", "run/tenfour", "mnt"):
            (self.root / path).mkdir(parents=True)
        for disk in disks:
            (self.root / disk).mkdir(parents=True)
            run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "disk", str(self.root / disk))

    def command(self, *words: str) -> list[str]:
        return ["nsenter", f"--net=/run/netns/{self.host.space}", "unshare", "--mount", "--uts", "sh", "-c", ENTER, str(self.root), self.name, *words]

    def start(self, role: str) -> None:
        environment = {**self.environment, "TENFOUR__GATEWAY__AUDIT__FILE": str(self.root / "audit.log")}
        with (directory / f"{self.name}-{role}.log").open("ab") as log:
            self.processes[role] = subprocess.Popen(self.command(tenfour, role), stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)

    def kill(self, role: str) -> None:
        self.processes[role].kill()
        self.processes[role].wait()

    def attempt(self, line: str) -> subprocess.CompletedProcess[str]:
        command = self.command(tenfour, *line.split())
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env=self.environment, cwd=self.root, timeout=TIMEOUT_S)

    def text(self, line: str) -> str:
        result = self.attempt(line)
        assert result.returncode == 0, result
        return result.stdout

    def json(self, line: str) -> Any:
        return json.loads(self.text(f"{line} --json"))

    def rejects(self, line: str, reason: str) -> None:
        result = self.attempt(line)
        assert result.returncode == 1 and reason in result.stdout + result.stderr, result


def wait_for(what: str, condition: Callable[[], Any]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.5)


def start_cluster(network: Network, names: list[str], disks: list[str], options: str) -> tuple[list[Machine], Objects]:
    """Runs the same three services on every host, as the manual does."""
    run(tenfour, "config", "new", str(directory / "site"), *options.split())
    machines = [Machine(network, name, disks) for name in names]
    for machine in machines:
        shutil.copytree(directory / "site", machine.root / "etc/tenfour", dirs_exist_ok=True)
        machine.text("config check")
    for role in ("meta", "node", "gateway"):
        for machine in machines:
            machine.start(role)
    first = machines[0]
    assert first.json("admin lay-groups")["disks"] == len(names) * len(disks)
    wait_for("a healthy cluster", lambda: first.attempt("status --check-disks 1").returncode == 0)
    for disk in first.json("admin disk list"):
        assert DISK_BYTES * 0.7 < disk["capacity_bytes"] <= DISK_BYTES, disk
    objects = Objects(f"http://{first.name}:9000", (directory / "site/credentials").read_text())
    for key in ("a", "b", "c"):
        objects.store(key)
    objects.read_all()
    with urllib.request.urlopen(f"http://{first.name}:9001/-/console/", timeout=TIMEOUT_S) as console:
        assert b"<html" in console.read()
    assert first.json("top --once --every 1s")["gateways"]
    return machines, objects


def one_host(network: Network) -> None:
    disks = [f"mnt/nvme{number}n1" for number in range(3)] + ["mnt/data"]
    [machine], objects = start_cluster(network, ["solo"], disks, "--hosts solo --disks /mnt/nvme{0...2}n1 --disks /mnt/data")

    def states() -> dict[int, str]:
        return {disk["id"]: disk["state"] for disk in machine.json("admin disk list")}

    # A disk is replaced without an edit of the file.
    def wipe() -> None:
        for entry in (machine.root / disks[1]).iterdir():
            shutil.rmtree(entry) if entry.is_dir() else entry.unlink(missing_ok=True)

    machine.kill("gateway")
    wipe()
    wait_for("the disk to be lost", lambda: states()[1002] == "lost")
    machine.kill("node")
    wipe()  # The node may have written a file before it noticed the loss, and a new disk is empty.
    machine.start("node")
    machine.start("gateway")
    wait_for("the new disk", lambda: 1005 in states())
    machine.text("admin node add 1")
    wait_for("the new disk to be in service", lambda: states()[1005] == "up")
    objects.read_all()

    machine.processes["gateway"].terminate()
    machine.processes["gateway"].wait(TIMEOUT_S)
    machine.rejects("status --check 0", "no gateway is running")
    (machine.root / "etc/tenfour/master.key").unlink()
    machine.rejects("config check", "master.key")


def create_user(endpoint: str, name: str, actions: list[str]) -> Credentials:
    root = tomllib.loads((directory / "site/credentials").read_text())
    iam = boto3.client("iam", endpoint_url=endpoint, region_name="us-east-1", aws_access_key_id=root["access_key"], aws_secret_access_key=root["secret_key"])
    iam.create_user(UserName=name)
    policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": actions, "Resource": "*"}]}
    iam.put_user_policy(UserName=name, PolicyName="rights", PolicyDocument="\ufeff" + json.dumps(policy))
    key = iam.create_access_key(UserName=name)["AccessKey"]
    return Credentials(key["AccessKeyId"], key["SecretAccessKey"])


def four_hosts(network: Network) -> None:
    names = ["a", "b", "c", "d"]
    machines, objects = start_cluster(network, names, ["mnt/nvme0n1", "mnt/nvme1n1"], "--hosts a,b,c --hosts d --disks /mnt/nvme0n1,/mnt/nvme1n1")
    endpoint = f"http://{machines[0].host.address}:9000"
    laptop = Machine(network, "laptop", [])
    for rule in ("priority 10 ipproto tcp dport 9000 lookup main", "priority 20 ipproto tcp prohibit"):
        run("ip", "-n", laptop.host.space, "rule", "add", *rule.split())
    probe = subprocess.run(laptop.command("bash", "-c", f": </dev/tcp/{machines[0].host.address}/9101"), capture_output=True, timeout=TIMEOUT_S)
    assert probe.returncode != 0, "the laptop reaches the metadata service"

    operator = create_user(endpoint, "operator", ["tenfour:*"])
    users = {"viewer": create_user(endpoint, "viewer", ["tenfour:GetCluster"]), "guest": create_user(endpoint, "guest", ["s3:*"])}
    administrator = create_user(endpoint, "administrator", ["tenfour:*", "iam:*"])
    profiles = {**users, "administrator": administrator}
    (laptop.root / ".aws").mkdir()
    (laptop.root / ".aws/credentials").write_text(
        "".join(f"[{name}]\naws_access_key_id = {keys.access_key}\naws_secret_access_key = {keys.secret_key}\n" for name, keys in profiles.items())
    )
    laptop.rejects("status", "--endpoint")
    laptop.rejects(f"status --endpoint {endpoint}", "no credentials")
    laptop.environment |= {"AWS_ACCESS_KEY_ID": operator.access_key, "AWS_SECRET_ACCESS_KEY": operator.secret_key, "AWS_ENDPOINT_URL": endpoint}

    status = laptop.text(f"status --endpoint {endpoint}")
    assert status.startswith("health: ") and "shards stored" not in status, status
    assert "shards stored" in laptop.text("status --verbose")
    assert [node["host"] for node in laptop.json("admin node list")] == names
    assert [replica["state"] for replica in laptop.json("admin replica list")] == ["up"] * 3
    assert laptop.json("top --once --every 1s")["gateways"]
    laptop.text("admin kms create orders")
    changes = ["admin node drain 3 --force", f"admin quota set --bucket {BUCKET} --bytes 10MB", "admin kms rotate orders", "admin token create"]
    for line in changes:
        for name in users:
            laptop.rejects(f"{line} --profile {name}", "AccessDenied")
    laptop.rejects(f"admin cache set {BUCKET} --expire-after 10m --profile guest", "AccessDenied")
    laptop.rejects("status --check 1 --profile guest", "FAILED: AccessDenied")
    assert laptop.json("status --check 1 --profile viewer")["ok"]
    # `tenfour:*` alone yields no credentials.
    for line in ("list", "add bob", "rotate-secret viewer", "disable viewer", "enable viewer", "remove viewer"):
        laptop.rejects(f"admin user {line}", "not authorized to perform: iam:")
    laptop.rejects("admin token create", "only root")
    laptop.rejects("admin token create --profile administrator", "only root")
    laptop.rejects("admin user rotate-secret root --profile administrator", "only root")
    laptop.rejects("admin restore-metadata --profile viewer", "cluster key")
    laptop.rejects("admin kms status --master-key-file master.key", "--master-key-file")
    laptop.rejects("admin node drain 9", "no node 9")

    assert laptop.json(changes[1])[0]["quota_bytes"] == 10_000_000
    try:
        objects.s3.put_object(Bucket=BUCKET, Key="over", Body=bytes(2_000_000))
        raise AssertionError("the quota is not enforced")
    except objects.s3.exceptions.ClientError as error:
        assert error.response["Error"]["Code"] == "QuotaExceeded", error
    laptop.text(changes[2])
    assert [(key["id"], key["versions"]) for key in laptop.json("admin kms list")] == [("orders", 2)]
    laptop.rejects("admin kms delete orders", "--confirm orders")
    secret_key = laptop.json("admin user add alice --secret-key alices-secret-key --profile administrator")["secret_key"]
    assert laptop.json("admin quota set --user alice --buckets 3")[0]["user"] == "alice"
    laptop.text("admin user disable alice --profile administrator")
    assert [user["state"] for user in laptop.json("admin user list --profile administrator") if user["name"] == "alice"] == ["disabled"]
    for line in ("usage", "bucket list", "gateway list", "token list", "defaults", "level", "split-group", "move-group", "kms status", "kms usage"):
        assert "messages" not in laptop.json(f"admin {line}")
    assert laptop.json("admin stripes --profile viewer") == {"data_shards": 10, "survives_nodes": 1, "wider_stripes": 0}
    laptop.rejects("admin stripes --survive 1 --profile viewer", "AccessDenied")
    assert laptop.json("admin stripes --survive 1")["survives_nodes"] == 1
    assert laptop.json("admin backup-metadata")["bytes"] > 0
    assert laptop.json("status")["garbage"]["waits_for_backup"]

    # Without the command line, the result is the response.
    request = AWSRequest("POST", f"{endpoint}/-/admin/v1/commands/admin/rebalance", data=b'{"slots": 4096}')
    SigV4Auth(operator, "tenfour", "us-east-1").add_auth(request)
    with urllib.request.urlopen(urllib.request.Request(request.url, request.data, dict(request.headers)), timeout=TIMEOUT_S) as response:
        assert json.load(response)["slots"] == 4096

    machines[3].kill("node")
    wait_for("the node to be down", lambda: laptop.json("admin node list")[3]["state"] == "DOWN")
    assert laptop.json("admin node list")[3]["capacity_bytes"] != 0
    assert {gateway["state"] for gateway in laptop.json("admin gateway list")} == {"up"}
    assert "n4 on d" in laptop.text("status").splitlines()[0]
    watch = laptop.command("timeout", str(TIMEOUT_S), tenfour, "status", "--watch", "--json", "--profile", "viewer")
    with subprocess.Popen(watch, stdout=subprocess.PIPE, env=laptop.environment) as watcher:
        assert watcher.stdout
        reports = map(json.loads, watcher.stdout)
        assert next(reports)["stripes_below_full_width"] > 0
        laptop.text("admin node remove 4 --force")
        assert any(report["repair"]["shards_rebuilt"] > 0 and report["stripes_below_full_width"] == 0 for report in reports)
        watcher.terminate()
    assert "node 3 is empty" in laptop.text(f"{changes[0]} --wait")
    assert laptop.json("admin verify")["max_missing_shards"] == 0
    objects.read_all()

    audit_text = (machines[0].root / "audit.log").read_text()
    drains = [line for line in map(json.loads, audit_text.splitlines()) if line["path"].endswith("/node/drain")]
    assert [(line["principal"].split("/")[-1], line["decision"], json.loads(line["arguments"])["node"], line.get("error")) for line in drains] == [
        ("viewer", "deny", "3", "AccessDenied"),
        ("guest", "deny", "3", "AccessDenied"),
        ("operator", "allow", "9", "CommandFailed"),
        ("operator", "allow", "3", None),
    ], drains
    assert secret_key not in audit_text


def main() -> None:
    in_own_namespaces()
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    # The mount points are created in overlays, which leave this machine as it is.
    layers = directory / "layers"
    layers.mkdir()
    run("mount", "-t", "tmpfs", "layers", str(layers))
    for number, path in enumerate(("/etc", "/var/lib")):
        upper, work = layers / f"upper-{number}", layers / f"work-{number}"
        upper.mkdir()
        work.mkdir()
        run("mount", "-t", "overlay", "-o", f"lowerdir={path},upperdir={upper},workdir={work}", "overlay", path)
        Path(path, "tenfour").mkdir(exist_ok=True)
    network = Network(directory)
    Path("/run/tenfour").mkdir()
    try:
        {"one-host": one_host, "four-hosts": four_hosts}[sys.argv[3]](network)
    except BaseException:
        for log in sorted(directory.glob("*.log")):
            print(f"--- {log.name}", *log.read_text().splitlines()[-5:], sep="\n")
        raise


main()

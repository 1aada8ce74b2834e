"""Runs the manual's configuration for Traefik or Envoy in front of a cluster. `safeguards.py` covers the proxies that Debian packages.

usage: proxies.py TENFOUR DIRECTORY traefik|envoy
"""

import contextlib
import http.client
import os
import re
import ssl
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import boto3
from botocore.config import Config
from replication import Cluster, directory, free_ports, rejects, wait_for

MANUAL = (Path(__file__).resolve().parents[2] / "docs/operations/proxies.md").read_text()
ENCODED_KEYS = ["plain", "dir/", "ä ファイル", "a+b c", "100%", "%2F%2e%2e", "a?b#c", "a;b=c&d", "back\\slash", "~*'\"()[]{}|^`<>", "tab\tx", "storage/x"]
NORMALIZED_KEYS = ["a//b", "/leading", "trailing//", "a/../b", "a/./b", "../up", "a/.."]


def yaml_blocks(heading):
    section = MANUAL.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"```yaml\n(.*?)```", section, re.DOTALL)


def write_config(path, text):
    gateway_port = urlsplit(cluster.endpoint).port
    for old, new in {
        "10.0.0.7:9000": f"127.0.0.1:{gateway_port}", "10.0.0.8:9000": f"127.0.0.1:{gateway_port + 1}",
        "10.0.0.7, port_value: 9000": f"127.0.0.1, port_value: {gateway_port}", "10.0.0.8, port_value: 9000": f"127.0.0.1, port_value: {gateway_port + 1}",
        '":443"': f"127.0.0.1:{port}", "0.0.0.0, port_value: 443": f"127.0.0.1, port_value: {port}",
        "filename: /etc/traefik/s3.yml": f"directory: {directory}/routes", "/etc/ssl/s3": str(directory), "s3.example.com": "localhost",
    }.items():
        text = text.replace(old, new)
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    return path


def traefik_command():
    static, dynamic = yaml_blocks("Traefik")
    write_config(directory / "routes/s3.yml", dynamic)
    write_config(directory / "routes/storage.yml", *yaml_blocks("Under a sub-path"))
    offline = "global: {checkNewVersion: false, sendAnonymousUsage: false}\n"
    return ["traefik", "--configFile", write_config(directory / "traefik.yml", offline + static)]


def envoy_command():
    return ["envoy", "--disable-hot-restart", "--log-level", "warn", "-c", write_config(directory / "envoy.yaml", *yaml_blocks("Envoy"))]


def send(method, url, body=None):
    context = ssl.create_default_context(cafile=directory / "cert.pem")
    with contextlib.closing(http.client.HTTPSConnection("localhost", port, timeout=60, context=context)) as connection:
        connection.request(method, url.removeprefix(origin), body)
        response = connection.getresponse()
        return response.status, response.read()


def is_ready():
    assert process.poll() is None, f"{program} has exited"
    with contextlib.suppress(OSError):
        return send("GET", "/-/ready")[0] == 200


def connect_through(service, endpoint, signature_version=None):
    config = Config(retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}, proxies={}, signature_version=signature_version)
    return boto3.client(service, "us-east-1", endpoint_url=endpoint, verify=str(directory / "cert.pem"), config=config,
                        aws_access_key_id=cluster.keys[0], aws_secret_access_key=cluster.keys[1])


def check_endpoint(endpoint, bucket, keys):
    s3, sigv4 = connect_through("s3", endpoint), connect_through("s3", endpoint, "s3v4")
    s3.create_bucket(Bucket=bucket)
    assert bucket in [listed["Name"] for listed in s3.list_buckets()["Buckets"]]
    for key in keys:
        body = key.encode()
        s3.put_object(Bucket=bucket, Key=key, Body=body, Metadata={"snake_case": "1"})
        for client in (s3, cluster.s3):
            response = client.get_object(Bucket=bucket, Key=key)
            assert response["Body"].read() == body, key
            # Traefik capitalizes the names of headers.
            assert response["Metadata"] in ({"snake_case": "1"}, {"Snake_case": "1"}), response["Metadata"]
        for client in (s3, sigv4):
            url = client.generate_presigned_url("get_object", {"Bucket": bucket, "Key": key})
            assert send("GET", url) == (200, body), url
        assert s3.list_objects_v2(Bucket=bucket, Prefix=key)["Contents"][0]["Key"] == key
    assert sorted(listed["Key"] for listed in cluster.s3.list_objects_v2(Bucket=bucket)["Contents"]) == sorted(keys)
    for body in (b"", os.urandom(12 << 20)):
        rejects("NoSuchBucket", "", lambda: s3.put_object(Bucket="absent", Key="k", Body=b"x"))
        s3.put_object(Bucket=bucket, Key="sized", Body=body)
        assert s3.get_object(Bucket=bucket, Key="sized")["Body"].read() == body
    upload = {"Bucket": bucket, "Key": "sized", "UploadId": s3.create_multipart_upload(Bucket=bucket, Key="sized")["UploadId"]}
    etag = s3.upload_part_copy(**upload, PartNumber=1, CopySource={"Bucket": bucket, "Key": keys[2]})["CopyPartResult"]["ETag"]
    location = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})["Location"]
    assert location == f"{endpoint}/{bucket}/sized", location
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in [*keys, "sized"]]})
    s3.delete_bucket(Bucket=bucket)
    assert connect_through("sts", endpoint).get_caller_identity()["Account"] == "000000000000"
    print(f"{program} serves {len(keys)} keys at {endpoint}")


program, port = sys.argv[3], free_ports(1)
origin = f"https://localhost:{port}"
subprocess.run("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=proxy -addext subjectAltName=DNS:localhost "
               "-keyout key.pem -out cert.pem", shell=True, cwd=directory, check=True, capture_output=True)
os.environ["TENFOUR__GATEWAY__PROXIES__TRUSTED"] = '["127.0.0.1"]'
os.environ["TENFOUR__GATEWAY__PROXIES__END_TLS"] = "true"
with contextlib.ExitStack() as stack:
    cluster = Cluster(stack, "cluster", 2)
    command = {"traefik": traefik_command, "envoy": envoy_command}[program]()
    process = stack.enter_context(subprocess.Popen(command, env={"PATH": os.environ["PATH"], "HOME": str(directory)}))
    stack.callback(process.kill)
    wait_for(program, is_ready)
    check_endpoint(origin, "photos", ENCODED_KEYS + NORMALIZED_KEYS)
    if program == "traefik":
        check_endpoint(f"{origin}/storage", "photos", ENCODED_KEYS + NORMALIZED_KEYS)

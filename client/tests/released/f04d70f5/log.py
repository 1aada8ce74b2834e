"""Appends sensor readings to a log, while a follower receives them. Each run continues the same log.

tenfour up --rdma      # in another terminal; export the keys that it prints
python3 log.py tcp:127.0.0.1:9100
python3 log.py http://127.0.0.1:9000
"""

import json
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import tenfour

BUCKET = "hello-log"
KEY = "readings.jsonl"
READINGS = 1000


def follow_lines(client: tenfour.Client, offset: int) -> Iterator[bytes]:
    """Yields complete lines. A chunk may end within a line."""
    partial_line = b""
    for chunk in client.follow(BUCKET, KEY, offset, idle_timeout=60):
        *lines, partial_line = (partial_line + chunk).split(b"\n")
        yield from lines


def receive(client: tenfour.Client, offset: int) -> list[float]:
    return [json.loads(line)["celsius"] for line in islice(follow_lines(client, offset), READINGS)]


def main(address: str) -> None:
    client = tenfour.Client(http=address) if address.startswith("http") else tenfour.Client(address)
    client.create_bucket(BUCKET)
    with client, ThreadPoolExecutor() as threads:
        with client.appender(BUCKET, KEY) as log:
            follower = threads.submit(receive, client, log.end_offset)
            for number in range(READINGS):
                log.append(json.dumps({"number": number, "celsius": 20 + number % 5}).encode() + b"\n")
        print(f"the log is durable up to offset {log.durable_offset}")
        readings = follower.result()
        print(f"followed {len(readings)} readings with a mean of {sum(readings) / len(readings)}, over {client.transport}")


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "tcp:127.0.0.1:9100")

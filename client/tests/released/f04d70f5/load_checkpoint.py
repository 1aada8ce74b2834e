"""Loads `checkpoint.zip`, which holds the objects that the CheckpointWriter of release f04d70f5 stored for `expected`. The argument is an endpoint."""

import sys
import zipfile
from pathlib import Path

import tenfour
import torch
import torch.distributed.checkpoint as dcp
from tenfour.torch import CheckpointReader

# "large" was sent in place, so its archive has no valid CRC-32.
expected = {"large": (torch.arange(33 << 18) % 4).float().reshape(33, -1), "half": torch.arange(12).bfloat16().reshape(3, 4), "step": 7}

client = tenfour.Client(sys.argv[1])
client.create_bucket("released-checkpoints")
with zipfile.ZipFile(Path(__file__).with_name("checkpoint.zip")) as archive:
    for name in archive.namelist():
        client.put_object("released-checkpoints", f"step-7/{name}", archive.read(name))

state = {"large": torch.zeros_like(expected["large"]), "half": torch.zeros_like(expected["half"]), "step": 0}
dcp.load(state, storage_reader=CheckpointReader(client, "released-checkpoints", "step-7"))
assert torch.equal(state["large"], expected["large"]) and torch.equal(state["half"], expected["half"]) and state["step"] == 7

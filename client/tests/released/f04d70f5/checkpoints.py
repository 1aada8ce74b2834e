"""The examples in the checkpoint guide of release f04d70f5, frozen. The endpoint and the keys come from the environment."""

import torch

import tenfour

client = tenfour.Client()  # the endpoint and the keys come from the environment
client.create_bucket("checkpoints")
model = torch.nn.Linear(1024, 1024)

with tenfour.ObjectWriter(client, "checkpoints", "model.pt") as file:
    torch.save(model.state_dict(), file)

with tenfour.ObjectReader(client, "checkpoints", "model.pt") as file:
    assert torch.equal(torch.load(file)["weight"], model.weight)

import torch.distributed.checkpoint as dcp

from tenfour.torch import CheckpointReader, CheckpointWriter

dcp.save(model.state_dict(), storage_writer=CheckpointWriter(client, "checkpoints", "step-2"))

restored = torch.nn.Linear(1024, 1024)
state = restored.state_dict()  # load fills these tensors in place; an empty dict loads nothing
dcp.load(state, storage_reader=CheckpointReader(client, "checkpoints", "step-2"))
restored.load_state_dict(state)
assert torch.equal(restored.weight, model.weight)

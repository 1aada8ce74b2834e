"""Trains a small model on images from a bucket, saves a checkpoint, and resumes from it.

tenfour up --rdma      # in another terminal; export the keys that it prints
pip install torch numpy
python3 train.py tcp:127.0.0.1:9100
python3 train.py http://127.0.0.1:9000
"""

import sys

import tenfour
import tenfour.torch
import torch
import torch.distributed.checkpoint as checkpoint

BUCKET = "hello-torch"
SIDE = 16


def decode(key, data):
    """Returns an image and its label, which is 1 for the dark images."""
    return data.view(SIDE * SIDE) / 255, float(key.endswith(("0", "1", "2", "3", "4")))


def model_and_optimizer():
    model = torch.nn.Linear(SIDE * SIDE, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)


def main(address):
    # Credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    client = tenfour.Client(http=address) if address.startswith("http") else tenfour.Client(address)
    client.create_bucket(BUCKET)
    for number in range(100):
        shade = 50 if number % 10 < 5 else 200
        client.put_object(BUCKET, f"images/{number}", bytes([shade]) * SIDE * SIDE)

    images = tenfour.torch.MapDataset(client, BUCKET, "images/", transform=decode)
    loader = torch.utils.data.DataLoader(images, batch_size=34, shuffle=True, num_workers=2)
    model, optimizer = model_and_optimizer()
    step = 0
    for batch, labels in loader:
        loss = torch.nn.functional.binary_cross_entropy_with_logits(model(batch).squeeze(1), labels.float())
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1

    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
    checkpoint.save(state, storage_writer=tenfour.torch.CheckpointWriter(client, BUCKET, "checkpoints/last"))

    again, _ = model_and_optimizer()
    resumed = {"model": again.state_dict(), "optimizer": state["optimizer"], "step": 0}
    checkpoint.load(resumed, storage_reader=tenfour.torch.CheckpointReader(client, BUCKET, "checkpoints/last"))
    assert torch.equal(again.weight, model.weight)
    print(f"resumed at step {resumed['step']}, over {client.transport}")

    for entry in client.list_objects(BUCKET):
        client.delete_object(BUCKET, entry.key)
    client.delete_bucket(BUCKET)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(f"usage: {sys.argv[0]} ENDPOINT, such as tcp:127.0.0.1:9100 or http://127.0.0.1:9000")
    main(sys.argv[1])

"""Stores a tensor as a ``torch.save`` archive without serializing it. A CUDA tensor's elements stay on its device until the client sends them.

A request has one contiguous body, and every part but the last needs 5 MiB. So the archive's head is joined with the tensor's first 5 MiB, and the
rest is sent in place. A small tensor is joined with head and tail entirely.
"""

from __future__ import annotations

import contextlib
import threading

import torch  # type: ignore[import-not-found, unused-ignore]

from ._archive import frame_tensor
from ._client import Client
from ._numpy import numpy
from ._transfers import alias_bytes
from ._writer import PART_BYTES_MIN
from .errors import Error

# A smaller tensor is copied, which saves the four additional requests of a multipart upload.
HOST_IN_PLACE_BYTES_MIN = 32 << 20
# Device memory is too scarce for that trade.
DEVICE_IN_PLACE_BYTES_MIN = 2 * PART_BYTES_MIN
PART_BYTES = 64 << 20


class TensorUploader:
    """Thread-safe. Each thread reuses one host buffer, to avoid page faults."""

    def __init__(self, client: Client, bucket: str) -> None:
        self._client = client
        self._bucket = bucket
        self._local = threading.local()

    def upload(self, key: str, tensor: torch.Tensor) -> int:
        """Stores a tensor for which ``is_raw`` holds, and returns the object's size."""
        head, tail = frame_tensor(tensor)
        data = alias_bytes(tensor)
        try:
            self._store(key, head, data, tail)
        except (BufferError, torch.cuda.OutOfMemoryError):
            # The device is full, or the client cannot use this kind of allocation.
            if not data.is_cuda:
                raise
            self._store(key, head, data.cpu(), tail)
        return len(head) + len(data) + len(tail)

    def _store(self, key: str, head: bytearray, data: torch.Tensor, tail: bytearray) -> None:
        if len(data) < (DEVICE_IN_PLACE_BYTES_MIN if data.is_cuda else HOST_IN_PLACE_BYTES_MIN):
            self._client.put_object(self._bucket, key, self._join(head, data, tail), etag="fast")
            return
        # The last of these parts takes the remainder, so that none is too small.
        starts = range(PART_BYTES_MIN, len(data) - PART_BYTES_MIN + 1, PART_BYTES)
        in_place = [data[start:stop] for start, stop in zip(starts, [*starts[1:], len(data)])]
        parts = [self._join(head, data[:PART_BYTES_MIN], bytearray()), *in_place, tail]
        upload = self._client.create_upload(self._bucket, key, etag="fast")
        try:
            for number, part in enumerate(parts, 1):
                upload.put_part(number, part)
            upload.complete()
        except BaseException:
            with contextlib.suppress(Error):
                upload.abort()
            raise

    def _join(self, head: bytearray, data: torch.Tensor, tail: bytearray) -> torch.Tensor:
        np = numpy()
        nbytes = len(head) + len(data) + len(tail)
        chunks = [torch.from_numpy(np.frombuffer(head, "uint8")), data, torch.from_numpy(np.frombuffer(tail, "uint8"))]
        if data.is_cuda:
            joined = data.new_empty(nbytes)
            for target, chunk in zip(joined.split_with_sizes([len(chunk) for chunk in chunks]), chunks):
                target.copy_(chunk)
            return joined
        if len(getattr(self._local, "buffer", ())) < nbytes:
            self._local.buffer = np.empty(nbytes, "uint8")
        # PyTorch would copy with a team of spinning OpenMP threads for each of ours.
        return torch.from_numpy(np.concatenate([chunk.numpy() for chunk in chunks], out=self._local.buffer[:nbytes]))

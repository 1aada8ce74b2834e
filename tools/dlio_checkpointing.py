"""A checkpoint plug-in for tools/bench-dlio. DLIO 2.0.0 passes TensorFlow plain tensors, which it does not save, so its own checkpoints are empty."""

import functools
from typing import Any

import tensorflow
from dlio_benchmark.checkpointing.tf_checkpointing import TFCheckpointing


class VariableCheckpointing(TFCheckpointing):
    @staticmethod
    @functools.cache
    def get_instance() -> "VariableCheckpointing":
        return VariableCheckpointing()

    def get_tensor(self, size: int) -> Any:
        return tensorflow.Variable(super().get_tensor(size))

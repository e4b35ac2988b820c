"""The aggregator does not import torch's compiler, which costs over a second and 100 MB."""

import subprocess
import sys

import pytest

SCRIPT = """
import sys
from backupsync.spec import JobSpec
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import Schema
from backupsync_aggregator.tensors.model_state import ModelState
from tests.aggregator.tensors.gradients import weighted
import torch

optimizer = {"name": "AdamW", "lr": 0.1, "groups": [{"match": ["*bias"], "weight_decay": 0}]}
training = {"iterations": 9, "batchSize": 1, "optimizer": optimizer}
training["schedule"] = {"name": "StepLR", "step_size": 3}
program = {"entrypoint": "program:Program"}
spec = JobSpec.model_validate({"program": program, "aggregation": {"workers": 1}, "training": training})
schema = Schema(tuple(TensorEntry(name, "float32", (3,), "trainable") for name in ("w", "bias")))
state = ModelState.initial(schema, spec, bytes(schema.section_bytes(schema.moving)), b"")
state.apply([weighted(torch.ones(6))], 0)
state.restore(1, *state.optimizer_state())
assert any(state.published())
print([name for name in sys.modules if name == "torch._dynamo"])
"""


@pytest.mark.integration
def test_training_imports_no_compiler():
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, check=False)
    assert done.stdout.strip() == "[]", done.stderr

"""A share of the parity table: on a GPU too, a job trains what a plain PyTorch loop trains there."""

from importlib.util import find_spec

import pytest
from parity_row import ROUNDED, check_row

# The job's optimizer runs on the CPU, and real kernels round differently. Adam would amplify that.
WITHIN = ROUNDED if find_spec("mock_cuda") else 1e-3
SGD = {"name": "SGD", "lr": 0.02, "momentum": 0.9}
ROWS = {
    "batch-norm-and-two-workers": ("resnet", {"workers": 2, "optimizer": SGD | {"fused": True}}),
    "dropout-tied-weights-and-clipping": ("gpt2", {"accumulate": 2, "clipNorm": 0.1}),
    "frozen-weights": ("lora", {"emaDecay": 0.9}),
    "a-model-that-modifies-itself": ("restless", {}),
    "copies-during-forward": ("gpt2", {"overlaps": True, "shards": 2}),
    "a-write-during-the-copies": ("late_write", {"overlaps": True}),
    "shards": ("restless", {"shards": 3}),
}


@pytest.mark.parametrize(("architecture", "options"), ROWS.values(), ids=ROWS)
def test_a_job_trains_as_a_plain_loop_does(jobs, architecture, options):
    check_row(
        jobs("parity-job"), architecture, {"device": "cuda", "optimizer": SGD, "within": WITHIN} | options
    )

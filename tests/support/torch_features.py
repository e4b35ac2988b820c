"""What the oldest supported versions of torch lack, for the tests that depend on it."""

import pytest
import torch

RECORDS_GLOO = torch.__version__ >= "2.8"
"""Whether torch's flight recorder has the collectives of Gloo."""

needs_fsdp2_on_cpu = pytest.mark.skipif(
    not hasattr(torch.cpu.Stream, "record_event"), reason="this torch runs FSDP2 only on GPUs"
)
needs_gloo_records = pytest.mark.skipif(not RECORDS_GLOO, reason="this torch's flight recorder lacks Gloo")

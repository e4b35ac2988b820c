"""What the oldest supported versions of torch lack, for the tests that depend on it."""

import pytest
import torch

RECORDS_GLOO = hasattr(torch._C._distributed_c10d, "_dump_fr_trace") or torch.__version__ >= "2.13"
"""Whether torch's flight recorder has the collectives of Gloo. A new torch must not skip those tests."""

needs_fsdp2_on_cpu = pytest.mark.skipif(
    not hasattr(torch.cpu.Stream, "record_event"), reason="this torch runs FSDP2 only on GPUs"
)
needs_gloo_records = pytest.mark.skipif(not RECORDS_GLOO, reason="this torch's flight recorder lacks Gloo")

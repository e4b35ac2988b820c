"""The mock exposes each kind of missing synchronization, and accepts correct code."""

import pytest
import torch
from message_facts import mentions


def copy_to_host(*, wait_stream=True, record_stream=True):
    """Start to copy a temporary tensor of ones on a side stream."""
    source, target = torch.ones(1000, device="cuda"), torch.zeros(1000, pin_memory=True)
    stream = torch.cuda.Stream()
    if wait_stream:
        stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        target.copy_(source, non_blocking=True)
    if record_stream:
        source.record_stream(stream)
    return target, stream


def test_a_copy_arrives_only_when_the_host_waits_for_it(mock_cuda):
    with mock_cuda.counting() as counted:
        target, stream = copy_to_host()
        mock_cuda.overwrite_freed_memory()
        torch.cuda.current_stream().synchronize()
        assert target.sum() == 0
        stream.synchronize()
    assert target.sum() == 1000
    assert (counted["to_host"], counted["to_host_bytes"], counted["waits"]) == (1, 4000, 2)


def test_a_missing_wait_stream_is_a_race(mock_cuda, races):
    copy_to_host(wait_stream=False)[1].synchronize()
    assert mentions(races()[0], "copy to the host", "reads", "fill_", "writing")


def test_a_missing_record_stream_is_a_race_and_corrupts_the_copy(mock_cuda, races):
    target, stream = copy_to_host(record_stream=False)
    mock_cuda.overwrite_freed_memory()
    stream.synchronize()
    assert target.isnan().all()
    assert mentions(races()[0], "copy to the host", "reading")


def test_waiting_for_one_gpu_does_not_wait_for_another(mock_cuda):
    target = torch.ones(4, device="cuda:1").to("cpu", non_blocking=True).zero_()
    torch.cuda.synchronize(0)
    assert target.sum() == 0
    torch.cuda.synchronize(1)
    assert target.sum() == 4


def test_a_busy_gpu_delays_its_events(mock_cuda):
    start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    start.record()
    mock_cuda.busy(0.05)
    end.record()
    end.synchronize()
    assert start.elapsed_time(end) >= 49.9


def test_tensors_on_different_devices_are_refused():
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(2, device="cuda") + torch.ones(2)


def test_a_gpu_that_torch_was_not_built_for_runs_no_kernel(mock_cuda, monkeypatch):
    monkeypatch.setenv("MOCK_CUDA_CAPABILITY", "3.5")
    with pytest.raises(RuntimeError, match="no kernel image"):
        torch.ones(2, device="cuda")

"""What the ranks of a DDP job say to a script that was written for one machine."""

import os
from contextlib import ExitStack

import pytest
import torch.distributed as dist
from message_facts import mentions
from torch.utils.data import DistributedSampler

from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.runtime.patches import replaced
from backupsync_worker.ddp.launch import one_machine

LOCAL = {"standalone": False}


def launch_with(**fields):
    return WorkerLaunch(job="j", uid="u", manifest={}, key_file="", endpoint="", rank=1, attempt=1, **fields)


@pytest.fixture
def warnings_of(monkeypatch):
    """Runs a script as rank 3 of two workers with two processes each, and returns its warnings."""
    for name, value in {"RANK": 3, "LOCAL_RANK": 1, "WORLD_SIZE": 4, "LOCAL_WORLD_SIZE": 2}.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setattr(one_machine, "after_import", lambda name, install: install(__import__(name)))

    def init_process_group(backend=None, init_method=None, timeout=None, world_size=-1, rank=-1):
        pass

    def run(script, **fields):
        found = []
        with ExitStack() as undo:
            undo.enter_context(replaced(dist, "init_process_group", init_process_group))
            undo.enter_context(replaced(DistributedSampler, "__init__", DistributedSampler.__init__))
            one_machine.watch_claimed_ranks(launch_with(**fields), found.append)
            script()
        return [warning.message for warning in found]

    return run


def overwrites_its_rank():
    os.environ["RANK"] = os.environ["LOCAL_RANK"]
    dist.init_process_group("gloo")


@pytest.mark.parametrize(
    ("script", "call"),
    [
        (lambda: DistributedSampler(range(8), 4, 1), "DistributedSampler"),
        (lambda: dist.init_process_group("gloo", rank=1, world_size=4), "init_process_group"),
        (lambda: dist.init_process_group("gloo", None, None, 2, 1), "init_process_group"),
        (overwrites_its_rank, "init_process_group"),
    ],
)
def test_a_local_rank_that_is_used_as_the_rank_is_reported(warnings_of, script, call):
    (message,) = warnings_of(script, **LOCAL)
    assert mentions(message, "rank 3", call, "rank 1", "LOCAL_RANK", "--standalone")


def test_on_a_cluster_the_remedy_is_the_global_rank(warnings_of):
    (message,) = warnings_of(lambda: DistributedSampler(range(8), 4, 1))
    assert "from RANK" in message
    assert "--standalone" not in message


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(lambda: DistributedSampler(range(8), 4, 3), id="own rank"),
        pytest.param(lambda: DistributedSampler(range(8), 2, 1), id="model-parallel group"),
        pytest.param(lambda: DistributedSampler(range(8), 4, 0), id="rotated ranks"),
        pytest.param(lambda: dist.init_process_group("gloo"), id="variables"),
        pytest.param(lambda: dist.init_process_group("gloo", rank=3, world_size=4), id="own rank in group"),
    ],
)
def test_other_ranks_are_not_reported(warnings_of, script):
    assert warnings_of(script, **LOCAL) == []


@pytest.mark.parametrize(
    ("fields", "remedy"),
    [
        (LOCAL | {"machine_gpus": 3}, "pass --standalone"),
        (LOCAL | {"machine_gpus": 2}, "run fewer workers"),
        ({"standalone": True, "machine_gpus": 2}, "run fewer workers"),
        ({"standalone": True, "machine_gpus": 3}, ""),
        ({}, "choose the GPU by LOCAL_RANK"),
    ],
)
def test_a_missing_gpu_names_standalone_only_if_that_makes_it_visible(fields, remedy):
    error, other = RuntimeError("CUDA error: invalid device ordinal"), RuntimeError("CUDA out of memory")
    for each in error, other:
        one_machine.explain_missing_gpu(each, launch_with(**fields), world=3)
    note = "".join(getattr(error, "__notes__", ()))
    assert remedy in note if remedy else not note
    assert ("--standalone" in note) == ("--standalone" in remedy)
    assert not hasattr(other, "__notes__")

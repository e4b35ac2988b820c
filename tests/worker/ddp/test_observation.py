"""Real ranks count the iterations of scripts without DDP, and say where they hang."""

import asyncio
import json
import subprocess
import sys

import forked_python
import pytest
import torch
from ddp_scripts import script_cases
from ddp_scripts.pipeline_script import two_stages
from message_facts import mentions
from torch_features import needs_fsdp2_on_cpu, needs_gloo_records
from waiting import until

from backupsync_worker.ddp.launch import agent_link

pytestmark = pytest.mark.integration

LOOP = """
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

def fit():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Tanh())
    {wrap}
    optimizer = {optimizer}
    for number, batch in enumerate(torch.utils.data.DataLoader(torch.randn(36, 2) + rank, 3)):
        (loss := model(batch).sum()).backward()
        if number % 2:
            {step}
            model.zero_grad()
    return loss.item()

plain = fit()
enable(0, trace="trace.jsonl")
{before}
assert fit() == plain
"""
SGD = "torch.optim.SGD(model.parameters(), 0.1)"
REDUCE = "[dist.all_reduce(one.grad) for one in model.parameters()]; "


def loop(wrap="", optimizer=SGD, step="optimizer.step()", before=""):
    return LOOP.format(wrap=wrap, optimizer=optimizer, step=step, before=before)


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(
            loop("fully_shard(model, mesh=dist.init_device_mesh('cpu', (2,)))"), marks=needs_fsdp2_on_cpu
        ),
        loop("model = FullyShardedDataParallel(model, device_id=torch.device('cpu'))"),
        loop(step=REDUCE + "optimizer.step()"),
        loop(optimizer="None", step=REDUCE + "[one.data.sub_(one.grad) for one in model.parameters()]"),
        loop(
            "model = torch.compile(model, backend='eager', fullgraph=True)",
            step=REDUCE + "optimizer.step()",
            before="import gc; gc.set_threshold(1)",
        ),
        pytest.param(
            loop(step=REDUCE + "optimizer.step(); torch.jit.trace(model, batch, check_trace=False)"),
            marks=pytest.mark.skipif(not hasattr(torch.jit, "trace"), reason="this torch has no TorchScript"),
        ),
        loop(step=REDUCE + "optimizer.step(); model.eval()(torch.ones(50, 2)); model.train()"),
        loop(step="dist._functional_collectives.all_reduce(batch, 'sum', '0').sum(); optimizer.step()"),
        loop(step=REDUCE + "torch.compile(lambda: optimizer.step(), backend='eager')()"),
        loop(
            step=REDUCE
            + "optimizer.step(); number == 5 and torch.export.export(model, (batch,), strict=True)"
        ),
    ],
    ids=[
        "FSDP2",
        "FSDP",
        "manual",
        "no optimizer",
        "compiled",
        "traces",
        "evaluates",
        "functional",
        "compiled optimizer",
        "exports",
    ],
)
def test_a_step_of_two_micro_batches_is_one_iteration_and_trains_the_same_bits(launch, tmp_path, script):
    output = launch(script)
    assert mentions(output, "6 iterations")
    assert "backupsync: warning" not in output
    assert "global hooks" not in output
    lines = [json.loads(line) for line in (tmp_path / "trace.jsonl").read_text().splitlines()]
    assert [line["examples"] for line in lines if line["kind"] == "gradient"][-4:] == [6] * 4


def test_each_stage_of_a_pipeline_counts_every_step(launch):
    script = "enable(0)\n" + two_stages("cpu", steps=6)
    assert mentions(launch(script), "6 iterations")


def test_a_model_can_be_pickled_after_its_forward_pass_has_failed(launch):
    fails = """
import contextlib, pickle
with contextlib.suppress(RuntimeError):
    (model := torch.nn.Linear(1, 1))(torch.ones(5))
print("copied", tuple(pickle.loads(pickle.dumps(model))(torch.ones(1)).shape))
"""
    assert "copied (1,)" in launch(loop(step=REDUCE + "optimizer.step()") + fails)


def test_training_goes_on_if_observing_fails(launch):
    breaks = "import backupsync_worker.ddp.measurement.without_ddp as ours; ours.tensors_in = None"
    assert mentions(launch(loop(step=REDUCE + "optimizer.step()", before=breaks)), "cannot see", "TypeError")


def test_the_job_says_that_it_cannot_time_compiled_collectives(launch):
    step = "(ops := torch.ops._c10d_functional).wait_tensor(ops.all_reduce(loss.detach(), 'sum', '0')); "
    assert mentions(launch(loop(step=step + "optimizer.step()")), "cannot be timed")


def test_a_ddp_model_after_other_training_gets_an_aggregator_of_its_own(launch):
    output = launch(loop(step=REDUCE + "optimizer.step()") + "train(wrap(), 4)")
    assert mentions(output, "4 iterations")
    assert output.count("iterations in") == 1


@pytest.mark.parametrize("recorder", [pytest.param("2000", marks=needs_gloo_records), "0"])
def test_a_waiting_rank_knows_its_collective_and_the_missing_one_its_loader(launch_case, recorder):
    output = launch_case(script_cases.one_rank_is_stuck_in_its_loader, TORCH_FR_BUFFER_SIZE=recorder)
    assert "rank 1: True" in output
    assert ("rank 0: all_reduce of 2 elements" in output) == (recorder != "0")
    assert ("TORCH_FR_BUFFER_SIZE" in output) == (recorder == "0")


def test_a_rank_that_waits_for_a_message_is_not_stuck_in_its_own_code(launch_case):
    assert "rank 0 waits" in launch_case(script_cases.one_rank_waits_for_a_message)


def test_a_rank_that_works_while_its_collective_is_unfinished_is_not_waiting(launch_case):
    assert "after 600 s: False\nafter 0 s: True" in launch_case(
        script_cases.one_rank_works_during_a_collective
    )


def test_a_group_of_one_rank_that_numbers_no_collectives_changes_nothing(launch_case):
    assert "backupsync: warning" not in launch_case(script_cases.each_rank_has_a_fake_group)


def test_every_kind_of_backward_pass_is_progress(launch_case):
    assert "backupsync: warning" not in launch_case(script_cases.every_kind_of_backward_pass)


def test_a_rank_whose_loader_keeps_delivering_is_not_waiting_for_it(launch_case):
    assert (
        launch_case(script_cases.the_loaders_keep_delivering).count("after 600 s: False\nafter 0 s: True")
        == 2
    )


def test_a_rank_that_has_joined_waits_for_the_others_and_counts_their_iterations(launch, tmp_path):
    script = """
    import time

    enable(0, trace="trace.jsonl")
    model = wrap()
    for steps in (4, 4 + 3 * rank, 4):
        with model.join():
            for step in range(steps):
                time.sleep(0.3 if step >= 4 else 0)
                model(torch.ones(1, 1)).sum().backward()
    """
    assert "iterations in" in launch(script)
    lines = [json.loads(line) for line in (tmp_path / "trace.jsonl").read_text().splitlines()]
    assert [line["iteration"] for line in lines if line["kind"] == "iteration"] == [*range(8), *range(11, 15)]


def test_the_agent_reads_the_line_of_a_rank_that_holds_the_gil(tmp_path, fork_server):
    (tmp_path / "train.py").write_text(
        "import ctypes, pathlib, backupsync_worker.ddp.launch.agent_link as link\n"
        "link.offer_stack(pathlib.Path(), 3); print(flush=True)\n"
        "raise SystemExit(ctypes.PyDLL(None).getchar())"
    )

    def line():
        return getattr(agent_link._read_stack(tmp_path, 3), "line", "")

    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with forked_python.Popen([sys.executable, "train.py"], cwd=tmp_path, **pipes) as rank:
        rank.stdout.readline()
        asyncio.run(until(lambda: line() == "train.py, line 3"))
        rank.communicate(b"A")
    assert rank.returncode == ord("A")

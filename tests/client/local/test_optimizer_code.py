"""The aggregator and the shards import only the job's version of an optimizer in the program's file."""

import shutil
from pathlib import Path

import pytest
from message_facts import mentions
from safetensors.numpy import load_file

PROGRAM = Path(__file__).parents[3] / "e2e" / "programs" / "own_optimizer.py"
MIRRORED = {"shards": 2, "mirrorShards": True}
ENDLESS = 10**6


def write(job, iterations, aggregation=None, **sections):
    shutil.copy(PROGRAM, job.directory / "train.py")
    return job.write(
        program={"entrypoint": "train:Regression"},
        training={"iterations": iterations, "optimizer": None},
        aggregation=aggregation or {},
        **sections,
    )


def test_it_trains_on_shards_in_a_replay_and_for_a_debugger(job):
    assert write(job, 20, MIRRORED).run() == 0, job.explain()
    weights = load_file(job.home.checkpoints / "model.safetensors")
    assert (weights["weight"].tolist(), weights["bias"].tolist()) == ([[210 / 256] * 4], [210 / 512])

    replayed = job.call("run", "job.yaml", "--replay", str(job.home.trace_file))
    assert replayed.returncode == 0, replayed.stderr
    assert job.run("--debug") == 0, job.output


def test_its_step_is_not_compiled(job):
    write(job, 2, {"shards": 2})
    with (job.directory / "train.py").open("a") as file:
        file.write("GrowingSteps.step = torch.compile(GrowingSteps.step, backend=lambda *_: 1 / 0)\n")

    assert job.run() == 0, job.explain()


@pytest.mark.parametrize("role", ["aggregator", "shard"])
def test_a_restarted_process_refuses_an_edited_optimizer_until_the_edit_is_undone(job, role):
    write(job, ENDLESS, MIRRORED if role == "shard" else {}, runPolicy={"backoffLimit": 20}).start()
    job.wait_for_iteration(15)
    file = job.directory / "train.py"
    file.write_text(PROGRAM.read_text().replace("count += 1", "count += 1000"))

    job.kill(job.shard_pid(1) if role == "shard" else job.aggregator_pid())

    job.wait(lambda: mentions(job.output, role, "crashed", "train.py has changed", "undo the change"))
    shutil.copy(PROGRAM, file)
    if role == "shard":
        job.wait(lambda: [part.mirror is not None for part in job.status.parts] == [True, True])
    job.wait_for_iteration(job.iteration + 20)

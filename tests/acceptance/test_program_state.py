"""State that `loss` keeps survives late, lost and resumed workers, as in a plain loop with the same rules."""

import copy
import json
from itertools import groupby

import pytest
import torch
from safetensors.torch import load_file

from backupsync.checkpoints.layout import DOCUMENT, MODEL
from backupsync.checkpoints.safetensors_file import extract_model
from backupsync.trace import Evaluation, Gradient
from backupsync_worker.data.batches import Batches
from backupsync_worker.tensors.seeding import seed_everything

from .programs.stateful import BATCH, Stateful
from .test_redistribute import kills
from .test_shards import assert_replays

SGD = {"lr": 0.1, "weight_decay": 0.1}


def train_in_plain_loop(updates):
    """Return the trained program and model. Each update lists the examples of its mini-batches."""
    seed_everything(0, "init")
    program = Stateful()
    model = program.model()
    optimizer = torch.optim.SGD(model.parameters(), **SGD)
    for batches in updates:
        replicas = [copy.deepcopy((program, model)) for _ in batches]
        for (own_program, own_model), batch in zip(replicas, batches, strict=True):
            own_program.loss(own_model, program.dataset()[batch]).backward()
        program = replicas[0][0]
        for name, parameter in model.named_parameters():
            parameters = [own_model.get_parameter(name) for _, own_model in replicas]
            parameter.requires_grad = parameters[0].requires_grad
            parameter.grad = None
            if parameter.requires_grad:
                parameter.grad = torch.stack([one.grad for one in parameters]).mean(0)
        optimizer.step()
        for name, buffer in model.named_buffers():
            values = [own_model.get_buffer(name) for _, own_model in replicas]
            if name in ("vq.codebook", "vq.sums", "vq.sizes", "dino.centre"):
                buffer.copy_(torch.stack(values).mean(0))
            else:
                before = buffer.clone()
                for value in reversed(values):
                    buffer.copy_(torch.where(value != before, value, buffer))
    return program, model


def write(job, entrypoint, aggregation, training, **sections):
    training = {"batchSize": BATCH, "optimizer": {"name": "SGD", **SGD}, **training}
    program = {"entrypoint": f"stateful:{entrypoint}"}
    return job.write(program=program, aggregation=aggregation, training=training, **sections)


@pytest.mark.parametrize(
    "aggregation",
    [pytest.param({}, id="one server"), pytest.param({"shards": 2, "overlapForward": True}, id="shards")],
)
def test_a_queue_a_codebook_a_centre_and_a_counter_match_a_plain_loop(jobs, aggregation):
    job = jobs("stateful")
    aggregation = {"workers": 2, "backupWorkers": 1, **aggregation}
    write(job, "Stateful", aggregation, {"iterations": 20})
    assert job.run(kills(job, {0: 5, 1: 10})) == 0, job.explain()
    assert_replays(job)
    write(job, "Stateful", aggregation, {"iterations": 30})
    assert job.run(resume=True) == 0, job.explain()

    accepted = [line for line in job.lines(Gradient) if line.outcome == "accepted"]
    assert any(line.attempt > 1 and line.iteration < 20 for line in accepted)
    order = Batches(Stateful().dataset(), BATCH, seed=0)
    updates = [
        [order.indices(line.ticket) for line in lines]
        for _, lines in groupby(accepted, lambda line: line.iteration)
    ]
    program, model = train_in_plain_loop(updates)
    torch.testing.assert_close(load_file(job.home.checkpoints / MODEL), dict(model.state_dict()))
    assert program.steps == 30
    assert job.lines(Evaluation)[-1].metrics == pytest.approx(program.evaluate(model), abs=1e-5)


def test_a_checkpoint_has_the_state_but_a_model_from_it_does_not(jobs, tmp_path):
    first = write(jobs("first"), "Rows", {}, {"iterations": 2})
    assert first.run() == 0, first.explain()
    *_, path = sorted(first.home.checkpoints.glob(f"*/{DOCUMENT}"))
    document = json.loads(path.read_text())
    assert document["format"] == 5
    extract_model(path.with_name("state.safetensors"), document["schema"], tmp_path / MODEL, averaged=False)
    assert load_file(tmp_path / MODEL).keys() == {"weight", "bias", "bank", "counts"}

    second = write(
        jobs("second"), "Rows", {}, {"iterations": 1}, checkpoint={"from": {"path": str(path.parent)}}
    )
    assert second.run() == 0, second.explain()
    assert second.lines(Evaluation)[-1].metrics["steps"] == 1


@pytest.mark.parametrize("kind", ["processes", "redistributed"])
def test_rows_and_counts_are_kept_from_every_process_and_every_batch_of_a_share(jobs, kind):
    job = jobs(kind)
    training = {"iterations": None, "epochs": 1, "batchSize": 4}
    if kind == "processes":
        assert write(job, "Rows", {}, training, worker={"processes": 2}).run() == 0, job.explain()
    else:
        write(job, "Rows", {"belowQuorum": {"policy": "Redistribute"}}, training)
        assert job.run(kills(job, {1: 0})) == 0, job.explain()
    model = load_file(job.home.checkpoints / MODEL)
    assert model["bank"].tolist() == model["counts"].tolist() == [1] * 32
    assert job.lines(Evaluation)[-1].metrics == {"steps": 4, "marks": 22}

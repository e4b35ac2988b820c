"""With a chief, a plain script ends as it would in a single process that trains on the accepted batches."""

import shutil
from pathlib import Path

import chief_loop
import pytest
import torch
import yaml
from pairwise import covering_rows
from training_cases.accepted_batches import accepted_batches, accepted_tickets

from backupsync.trace import Gradient, Noticed, Resumed

FACTORS = {
    "workers": {"": {"workers": 2}, "alone": {"workers": 1}, "backups": {"workers": 2, "backupWorkers": 1}},
    "transport": {"": {}, "Tcp": {"wire": {"transport": "Tcp", "chunkBytes": 4096}}, "shards": {"shards": 2}},
    "accumulate": {"": [], "accumulate": ["--accumulate", "2"]},
    "weights": {"": [], "weighted": ["--weighted"]},
    "changes": {"": [], "changes": ["--changes"]},
    "processes": {"": 1, "processes": 2},
    "fault": {"": [], "killed_chief": ["--kill-chief-at", "6"], "stopped": ["--pause-at", "6"]},
}
QUICK = [
    {"workers": "alone", "fault": "stopped"},
    {"workers": "backups", "changes": "changes", "fault": "killed_chief"},
    {"transport": "shards", "accumulate": "accumulate", "weights": "weighted", "changes": "changes"},
    {"transport": "Tcp", "processes": "processes", "weights": "weighted"},
]
ROWS = QUICK + [
    pytest.param(row, marks=pytest.mark.parity) for row in covering_rows(FACTORS, lambda _: True, 2)
]
DISTURBED_WORKERS = {
    "stepSeconds": 0.02,
    "rules": [
        {"kind": "Persistent", "ranks": [0], "factor": 4},
        {"kind": "Kill", "ranks": [1], "attempts": [1], "firstIteration": 2},
        # With two of three workers killed, the job cannot end before a replacement has started.
        {"kind": "Kill", "ranks": [2], "attempts": [1], "firstIteration": 5},
    ],
}


def start(job, row, out, **aggregation):
    chosen = {factor: levels[row.get(factor, "")] for factor, levels in FACTORS.items()}
    argv = ["--out", str(out), *(a for f in ("accumulate", "weights", "changes", "fault") for a in chosen[f])]
    shutil.copy(Path(__file__).with_name("chief_loop.py"), job.directory)
    job.write_with_chief(
        "chief_loop.py", *argv, aggregation=chosen["workers"] | chosen["transport"] | aggregation
    )
    document = yaml.safe_load(job.manifest.read_text())
    document["spec"]["worker"] = {"processes": chosen["processes"]}
    job.manifest.write_text(yaml.safe_dump(document))
    profile = job.directory / "profile.yaml"
    profile.write_text(yaml.safe_dump(DISTURBED_WORKERS))
    job.start(profile if row.get("workers") == "backups" else None)
    return chief_loop.parse(argv), chosen["workers"]["workers"], chosen["processes"]


def single_process(args, trace, processes):
    """Train on the accepted batches. Like DDP's processes, each starts from the step's buffers."""
    run = chief_loop.Run(args)
    model = run.model
    for step in accepted_batches(trace, run.loader, chief_loop.SEED, args.accumulate, processes):
        before = {name: buffer.clone() for name, buffer in model.named_buffers()}
        losses, firsts, after = [], [], []
        for micro_batches in step:
            model.load_state_dict(before, strict=False)
            for x, y in micro_batches:
                loss, weight = run.loss(x, y)
                (loss * (weight or len(x))).backward()
                losses.append((loss.item(), weight or len(x)))
                firsts.append(x[0, 0].item())
            after.append({name: buffer.clone() for name, buffer in model.named_buffers()})
        model.load_state_dict(
            {name: sum(one[name] for one in after) / len(after) for name in before}, strict=False
        )
        total = sum(weight for _, weight in losses)
        for parameter in (one for one in model.parameters() if one.grad is not None):
            parameter.grad /= total
        run.finish_step(sum(loss * weight for loss, weight in losses) / total)
    logged = sum(first * weight for first, (_, weight) in zip(firsts, losses, strict=True)) / total
    return run.state() | {"logged": logged}


def numbers(state):
    scheduler = {name: state["scheduler"][name] for name in ("best", "num_bad_epochs", "last_epoch")}
    optimizer = {"state": state["optimizer"]["state"], "lr": state["optimizer"]["param_groups"][0]["lr"]}
    return state | {"scheduler": scheduler, "optimizer": optimizer}


@pytest.mark.parametrize("row", ROWS, ids=lambda row: "-".join(filter(None, row.values())) or "plain")
def test_parameters_optimizer_losses_and_average_equal_those_of_a_single_process(row, job, tmp_path):
    args, workers, processes = start(job, row, tmp_path)
    if row.get("fault") == "stopped":
        job.wait((tmp_path / "paused").exists)
        job.engines[-1].request_stop()
        job.wait(lambda: job.status.halt)
        (tmp_path / "continue").touch()
        assert job.finish() == 130, job.explain()
        assert len(torch.load(tmp_path / "checkpoint.pt")["losses"]) >= 6
        job.start(resume=True)
    assert job.finish() == 0, job.explain()

    found = torch.load(tmp_path / "final.pt")
    expected = single_process(args, job.trace, processes)
    torch.testing.assert_close(numbers(found), numbers(expected), atol=1e-6, rtol=1e-6)
    assert len(found["losses"]) == chief_loop.EPOCHS * 96 // (4 * args.accumulate * workers * processes)
    assert found["optimizer"]["param_groups"][0]["lr"] < 0.05
    assert [line.reason for line in job.lines(Noticed)] == []
    tickets = [ticket for step in accepted_tickets(job.trace) for ticket in step]
    if row.get("fault") == "killed_chief":
        assert job.lines(Resumed)[-1].iteration == 4
    else:
        assert len(set(tickets)) == len(tickets)
    if row.get("workers") == "backups":
        assert any(job.accepted(rank=rank, attempt=attempt) for rank in (1, 2) for attempt in (2, 3))
        assert any(line.outcome == "dropped" for line in job.lines(Gradient))


@pytest.mark.parametrize(
    "aggregation",
    [{"wire": {"compression": "Int8"}}, {"shards": 2, "wire": {"compression": "BFloat16"}}],
    ids=["Int8", "BFloat16-shards"],
)
def test_compression_stays_close_to_a_single_process(aggregation, job, tmp_path):
    args, _, _ = start(job, {"changes": "changes"}, tmp_path, **aggregation)
    assert job.finish() == 0, job.explain()
    found, expected = torch.load(tmp_path / "final.pt"), single_process(args, job.trace, 1)
    assert not torch.equal(found["model"]["head.weight"], expected["model"]["head.weight"])
    torch.testing.assert_close(found["model"], expected["model"], atol=0.01, rtol=0.01)

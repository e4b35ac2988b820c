"""Every pair of features trains, logs and evaluates as a plain PyTorch loop does.

The rows are generated from `FACTORS`. To add a feature, add a factor with its manifest fields, and teach
`combined_loop.py` what they mean. Pairs that a manifest refuses are left out by themselves.

`make parity` runs all rows.
`make parity PARITY_STRENGTH=3` covers every triple.
"""

import os
import shutil
from functools import cache
from itertools import combinations

import combined_program
import pytest
import torch
from combined_loop import PlainLoop
from documents import job_document
from pairwise import covering_rows
from pydantic import ValidationError
from safetensors.torch import load_file

from backupsync.report.trace_history import History
from backupsync.spec import BackupSyncJob
from backupsync.trace import Ended, Resumed

ITERATIONS, STOPS_AFTER = 6, 2
SCRIPT = {"program.entrypoint": None, "program.script": "combined_program.py"}

# The manifest fields of each level of each factor. The first level is the plain one.
FACTORS = {
    "accumulate": {"": {}, "accumulate": {"training.accumulate": 2}},
    "processes": {"": {}, "processes": {"worker.processes": 2}},
    "steps": {"": {}, "localSteps": {"aggregation.localSteps": 2, "aggregation.localState": "Keep"}},
    "compression": {
        "": {},
        "Int8": {"aggregation.wire.compression": "Int8"},
        "BFloat16": {"aggregation.wire.compression": "BFloat16"},
    },
    "bfloat16": {
        "": {},
        "autocast": {"training.autocast": "bfloat16"},
        "bfloat16_wire": {"aggregation.wire.dtype": "bfloat16"},
    },
    "compile": {
        "": {},
        "fullgraph": {"program.args.compiled": "fullgraph"},
        "compile_in_place": {"program.args.compiled": "in place"},
    },
    "start": {"": {}, "initFrom": {"training.initFrom": "start.pt"}},
    "resume": {"": {}, "resume": {"program.args.gate": "set by the test"}},
    "backups": {"": {}, "backups": {"aggregation.backupWorkers": 1}},
    "program": {
        "": {},
        "script": SCRIPT,
        "script_logs_after_push": SCRIPT | {"program.args.log_after_push": True},
        "methods": {"program.entrypoint": "combined_program:WithMethods"},
    },
    "loss": {"": {}, "weighted": {"program.args.weighted": True}},
    "shards": {"": {}, "shards": {"aggregation.shards": 2}},
    "wait": {"": {}, "adaptiveWait": {"aggregation.adaptiveWait": True}},
    "overlap": {
        "": {},
        "overlapForward": {
            "aggregation.overlapForward": True,
            "aggregation.wire.transport": "Tcp",
            "program.args.held_back": True,
        },
    },
    "order": {"": {}, "groupByLength": {"training.loader.groupByLength": True}},
    "average": {"": {}, "ema": {"training.emaDecay": 0.9}},
    "sizes": {
        "": {},
        "minBatchSize": {
            "training.minBatchSize": 4,
            "program.args.uneven": True,
            "training.iterations": 16,
            # The longer run must not converge, as rounding is a large share of a loss that is nearly zero.
            "training.optimizer.lr": 0.003,
        },
    },
}


def spec_of(row):
    optimizer = {"name": "SGD", "lr": 0.01, "momentum": 0.5, "groups": [{"match": ["*gain"], "lr": 1e-6}]}
    spec = {
        "program": {"entrypoint": "combined_program:Combined", "args": {}},
        "worker": {"processes": 1},
        "aggregation": {"workers": 2, "backupWorkers": 0, "wire": {}},
        "training": {"iterations": ITERATIONS, "batchSize": 8, "accumulate": 1, "optimizer": optimizer}
        | {"device": "cpu", "evaluation": {"everyIterations": 2}},
        "runPolicy": {"backoffLimit": 0},
    }
    for factor, level in row.items():
        for path, value in FACTORS[factor][level].items():
            *sections, field = path.split(".")
            section = spec
            for name in sections:
                section = section.setdefault(name, {})
            section[field] = value
    if row.get("program") == "methods":
        spec["program"]["args"]["optimizer"] = optimizer
        spec["training"]["optimizer"] = None
    if row.get("steps") and row.get(
        "backups"
    ):  # the trace omits how far a dropped ticket moved the optimizer
        spec["aggregation"]["localState"] = "Reset"
    return spec


@cache
def accepted(cells):
    try:
        BackupSyncJob.model_validate(job_document({"name": "row"}, spec_of(dict(cells))))
    except ValidationError:
        return False
    return True


def allowed(row):
    """Return whether a manifest accepts every pair of these levels."""
    return all(map(accepted, combinations(sorted(row.items()), 2)))


ROWS = covering_rows(FACTORS, allowed, int(os.environ.get("PARITY_STRENGTH", "2")))
COMPILING = sorted(
    (row for row in ROWS if row["compile"]),
    key=lambda row: (row["compile"] != "fullgraph", sum(map(bool, row.values()))),
)


def test_the_rows_cover_every_pair_but_those_that_are_refused():
    cells = [(factor, level) for factor, levels in FACTORS.items() for level in levels]
    pairs = {(one, other) for one, other in combinations(cells, 2) if one[0] != other[0]}
    covered = {pair for row in ROWS for pair in combinations(row.items(), 2)}
    assert pairs - covered == {
        (("compression", name), ("bfloat16", "bfloat16_wire")) for name in ("Int8", "BFloat16")
    } | {
        (("steps", "localSteps"), cell)
        for cell in (
            ("program", "methods"),
            ("wait", "adaptiveWait"),
            ("overlap", "overlapForward"),
            ("sizes", "minBatchSize"),
        )
    }


@pytest.mark.parametrize(
    "row",
    [pytest.param(row, marks=pytest.mark.parity if row in COMPILING[1:] else ()) for row in ROWS],
    ids=lambda row: "-".join(filter(None, row.values())) or "plain",
)
def test_a_combination_trains_logs_and_evaluates_as_a_plain_loop_does(row, job):
    spec = spec_of(row)
    history = train(job, spec)
    loop = PlainLoop(spec, history.header.grouping)
    if row["sizes"] and not row["backups"]:  # with a backup, the slow worker may never be measured
        assert any(g.share < 1 and g.outcome == "accepted" for g in history.gradients)
    for iteration in range(iterations := spec["training"]["iterations"]):
        if any(line.iteration == iteration for line in job.lines(Resumed)):
            loop.restart_workers()
        gradients = [g for g in history.gradients if (g.iteration, g.outcome) == (iteration, "accepted")]
        loop.update({g.rank: g.ticket for g in sorted(gradients, key=lambda g: g.place)})

    # 8 bits round to 1/32 of a block's largest value at most, and bfloat16 to 1/256 of each value.
    within = 0.02 if row["compression"] or row["bfloat16"] else 1e-4
    assert_same_model(job.home.checkpoints / "model.safetensors", loop.model, loop.initial, within)
    if row["average"]:
        assert_same_model(job.home.checkpoints / "model-ema.safetensors", loop.average, loop.initial, within)
    for line, expected in zip(history.iterations, loop.updates, strict=True):
        ours = {"loss": line.loss, **(line.logged or {})}
        assert ours == pytest.approx(expected, rel=within)
        assert ours.get("number") == pytest.approx(expected.get("number")), "rounding does not affect it"
    evaluations = [line for line in history.evaluations if not (line.error or "").startswith("aborted")]
    for line in evaluations:
        assert line.metrics == pytest.approx(loop.evaluations[line.iteration], rel=within), line.error
    assert job.report["final"]["held_out"] == pytest.approx(
        loop.evaluations[iterations]["held_out"], rel=within
    )
    possible = {"CompiledKeys"}
    if row["overlap"] and (row["processes"] or row["compile"]):
        possible.add("ForwardNotOverlapped")
    if row["backups"] and not row["wait"]:  # on a busy host, the dropped gradients are only just late
        possible.add("BackupsWasted")
    if row["sizes"] and row["backups"] and not row["wait"]:
        possible.add("BalancedGradientsDropped")
    assert {remark["reason"] for remark in job.report["remarks"]} <= possible


def train(job, spec):
    """Run the job, and return its history. Fills in the paths of `spec`."""
    shutil.copy(combined_program.__file__, job.directory)
    training, args, gate = spec["training"], spec["program"]["args"], job.gate("resumed")
    if "initFrom" in training:
        training["initFrom"] = str(job.directory / training["initFrom"])
        torch.manual_seed(1)
        torch.save(combined_program.Net().state_dict(), training["initFrom"])
    if "gate" in args:
        passes = training["accumulate"] * spec["aggregation"].get("localSteps", 1)
        args["gate"] = [STOPS_AFTER * passes, str(gate)]
    job.write(**spec)
    if "gate" in args:
        job.start().wait_for_iteration(STOPS_AFTER)
        job.engine.request_stop()
        job.wait(lambda: job.lines(Ended))
        gate.touch()
        assert job.finish() == 130, job.explain()
    assert job.run() == 0, job.explain()
    history = History.read(job.trace)
    assert history.resumes == ("gate" in args)
    return history


def assert_same_model(path, model, initial, within):
    """Compare each tensor to `within` a fraction of its change, so that small changes count too."""
    ours = {name.removeprefix("_orig_mod."): tensor for name, tensor in load_file(path).items()}
    assert ours.keys() == model.state_dict().keys()
    for name, expected in model.state_dict().items():
        moved = (expected - initial.state_dict()[name]).abs().max()
        assert (ours[name] - expected).abs().max() <= within * moved, name

"""The benchmarks of surviving machines lose the machines that they name, and count trained examples."""

import json
from types import SimpleNamespace

import pytest
import torch

from backupsync.protocol.control_api import PartStatus
from backupsync.spec import BackupSyncJob, WireSpec


@pytest.fixture
def survivors(bench):
    return bench("figures.surviving_machines")


@pytest.mark.parametrize(
    ("fixed_share", "examples", "seconds"), [(0, 32, 2), (0, 8, 0.5), (0.2, 32, 2), (0.2, 16, 1.2)]
)
def test_a_pass_takes_its_fixed_time_and_that_of_its_examples(
    bench, monkeypatch, fixed_share, examples, seconds
):
    paced = bench("programs.paced_model")
    pauses = []
    monkeypatch.setattr(paced, "time", SimpleNamespace(sleep=pauses.append))
    program = paced.PacedByExamples(parameters=16, seconds=2, batch_size=32, fixed_share=fixed_share)
    program.loss(program.model(), [torch.ones(examples, 1)]).backward()
    assert sum(pauses) == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("system", "workers", "has_fixed_time"),
    [("WHOLE", 7, False), ("PROPORTIONAL", 7, False), ("FIXED", 7, True), ("NO_BACKUP", 8, False)],
)
def test_the_job_has_the_templates_settings_and_the_policy(
    survivors, tmp_path, system, workers, has_fixed_time
):
    run = survivors.SYSTEMS[getattr(survivors, system)](tmp_path, 0)
    spec = BackupSyncJob.model_validate(run.manifest()).spec
    aggregation = spec.aggregation
    assert (aggregation.workers, aggregation.total, aggregation.shard_replicas) == (workers, 8, 8)
    assert spec.has_mirrors
    assert aggregation.redistributes
    assert spec.training.min_batch_size == (None if system == "WHOLE" else 16)
    assert aggregation.adaptive_wait
    assert aggregation.overlap_forward
    assert aggregation.wire.timeout_seconds == WireSpec().timeout_seconds
    assert spec.program.args["batch_size"] == spec.training.batch_size
    assert (spec.program.args["fixed_share"] > 0) == has_fixed_time


def test_a_job_counts_the_examples_of_its_trace_and_a_baseline_a_batch_per_machine(survivors, tmp_path):
    lines = [
        {"kind": "iteration", "iteration": 10 + number, "at": number, "live": 5, "examples": examples}
        for number, examples in enumerate([1000, 1224, 1480])
    ]
    trained = []
    for system in (survivors.PROPORTIONAL, survivors.TORCHFT):
        run = survivors.SYSTEMS[system](tmp_path, 0)
        (tmp_path / run.output).write_text("".join(json.dumps(line) + "\n" for line in lines))
        run.poll()
        trained.append(run.trained_examples(run.updates))
    assert trained == [480, 2 * 5 * 32]


@pytest.mark.parametrize(
    ("part", "machines", "restored"),
    [
        (PartStatus(index=2, primary=2, mirror=3), 5, True),
        (PartStatus(index=2, primary=2), 5, False),
        (PartStatus(index=2, primary=3, mirror=2), 5, False),
        (PartStatus(index=2, primary=2, mirror=3, same_node=True), 2, False),
        (PartStatus(index=2, primary=2, mirror=3, same_node=True), 1, True),
    ],
)
def test_a_part_is_restored_once_it_would_survive_the_next_loss(bench, part, machines, restored):
    assert bench("figures.surviving_runs").is_restored(part, machines) == restored


class ScriptedRun:
    """Trains 100 examples per update, in 8 s over its machines. Each lost machine delays it by 10 s."""

    first = 0

    def __init__(self, update):
        self.ranks = list(range(8))
        self.updates = [update(0, 0.0, 8)]
        self.actions = []
        self._delay_seconds = 0

    def stop(self, rank):
        self.ranks.remove(rank)
        self.actions.append(f"-{rank}")
        self._delay_seconds += 10

    def start(self, rank):
        self.ranks.append(rank)
        self.actions.append(f"+{rank}")

    def replace_lost(self):
        self.actions.append("replace")

    def has_recovered(self):
        self.actions.append("recovered")
        return True

    def trained_examples(self, updates):
        return 100 * (len(updates) - 1)

    def follow(self, steps):
        for _ in steps:
            last = self.updates[-1]
            self.updates.append(last._replace(at=last.at + 8 / len(self.ranks) + self._delay_seconds))
            self._delay_seconds = 0


@pytest.fixture
def run(survivors, monkeypatch):
    monkeypatch.setattr(survivors.network, "cut_off", lambda *_: None)
    monkeypatch.setattr(survivors.network, "attach", lambda *_: None)
    return ScriptedRun(survivors.Update)


def test_copies_are_restored_between_single_losses_and_no_stage_includes_a_pause(survivors, run):
    experiment = survivors.Experiment(run, "cubic")
    run.follow(experiment.lose_one_by_one())
    losses = [action for rank in range(7, 0, -1) for action in (f"-{rank}", "replace", "recovered")]
    assert run.actions == ["recovered", *losses]
    rows = survivors.machine_time_rows(survivors.PROPORTIONAL, experiment.results.stages)
    assert [row.median for row in rows] == pytest.approx([1, 1, 1])


def test_three_machines_are_lost_at_once_from_a_complete_job(survivors, run):
    experiment = survivors.Experiment(run, "cubic")
    run.follow(experiment.lose_at_once(trials=1))
    assert " ".join(run.actions) == "recovered -2 +2 recovered -2 -4 -6 replace recovered"
    one, three, ratio = survivors.pause_rows(survivors.PROPORTIONAL, experiment.results.pauses)
    assert (one.median, three.median) == pytest.approx((10 + 8 / 7, 30 + 8 / 5))
    assert ratio.median == pytest.approx(three.median / one.median)


def test_torchft_is_compared_per_trained_example(survivors):
    stages = {
        survivors.WHOLE: survivors.Stage(seconds=28, examples=224),
        survivors.PROPORTIONAL: survivors.Stage(seconds=14, examples=224),
        survivors.FIXED: survivors.Stage(seconds=21, examples=224),
        survivors.TORCHFT: survivors.Stage(seconds=10, examples=160),
    }
    results = {name: survivors.Results({5: stage}, {}, []) for name, stage in stages.items()}
    *_, whole, proportional, fixed = survivors.example_time_rows(results)
    assert (proportional.median, proportional.goal) == (1, "<= 1.08")
    assert (whole.median, whole.goal) == (2, "")
    assert (fixed.median, fixed.goal) == (1.5, "")

"""`make demo` compares its runs fairly, and prints and draws what has happened in them."""

import importlib
import io
import json
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from message_facts import mentions
from msgspec.structs import replace
from rich.console import Console

from backupsync import reasons
from backupsync.inject import Injector, load_profile
from backupsync.planner.stragglers.detection import windows_needed
from backupsync.report import from_trace
from backupsync.spec import BackupSyncJob, load_manifest
from backupsync.trace import Gradient
from backupsync_client.local.events import Event

ROOT = Path(__file__).parents[3]
FOLDER = ROOT / "examples/demo"
DIGITS = 1440


@pytest.fixture
def demo(monkeypatch):
    """The demo's modules, whose top-level names must not outlive the test."""
    names = [path.stem for path in FOLDER.glob("*.py")]
    monkeypatch.syspath_prepend(FOLDER)
    yield SimpleNamespace(**{name: importlib.import_module(name) for name in names})
    for name in names:
        del sys.modules[name]


@pytest.fixture
def results(demo, simulate):
    """Four runs without events, in which Async is the slowest."""
    profile = load_profile(demo.runs.PROFILE)
    jobs = {32.0: (6, 0, 20), 24.0: (5, 1, 24), 16.0: (5, 1, 24), 48.0: (6, 0, 120, "Async")}
    made = []
    for run, (seconds, job) in zip(demo.runs.RUNS, jobs.items(), strict=True):
        trace = [
            replace(line, busy_seconds=line.compute_seconds) if isinstance(line, Gradient) else line
            for line in simulate(profile, *job)
        ]
        report = replace(from_trace(trace), wall_seconds=seconds, final={"accuracy": 0.9})
        made.append(demo.runs.Result(run, report, trace, []))
    return made


def printed(renderable):
    console = Console(file=io.StringIO(), width=80)
    console.print(renderable)
    return [line.split() for line in console.file.getvalue().splitlines()]


def texts(figure):
    return [text.get_text() for axes in figure.axes for text in axes.texts]


def test_all_runs_have_the_same_machines_and_examples_and_only_one_replaces(demo, tmp_path):
    specs = [
        BackupSyncJob.model_validate(demo.runs.manifest_of(run, tmp_path)).spec for run in demo.runs.RUNS
    ]
    assert {spec.aggregation.total for spec in specs} == {demo.runs.MACHINES}
    assert len({(spec.training.epochs, spec.training.batch_size, spec.training.seed) for spec in specs}) == 1
    assert [spec.aggregation.mode for spec in specs] == ["Sync", "BackupSync", "BackupSync", "Async"]
    assert [spec.stragglers.mode for spec in specs] == ["Observe", "Observe", "Enforce", "Observe"]
    assert specs[1].aggregation == specs[2].aggregation
    assert specs[0].training.optimizer == specs[1].training.optimizer == specs[2].training.optimizer


def test_the_detector_has_time_to_find_the_slow_machine_and_its_successor_is_healthy(demo):
    spec, profile = load_manifest(demo.runs.MANIFEST).spec, load_profile(demo.runs.PROFILE)
    slow, successor = (Injector(profile, demo.runs.SLOW_RANK, attempt, "x").step(0, 0) for attempt in (1, 2))
    assert slow.factor / successor.factor > spec.stragglers.slow.ratio
    iterations = spec.training.epochs * DIGITS / (spec.training.batch_size * spec.aggregation.workers)
    window = max(spec.stragglers.window.iterations, spec.stragglers.window.seconds / profile.step_seconds)
    assert windows_needed(spec.stragglers, spec.aggregation.backup_workers) * window < iterations / 3


def test_every_changed_setting_is_printed_beside_its_default(demo, tmp_path):
    job = yaml.safe_load(demo.runs.MANIFEST.read_text())
    window = {"seconds": 2, "iterations": 60}
    job["spec"]["stragglers"] = {
        "mode": "Enforce",
        "rule": "Threshold",
        "window": window,
        "restartFirst": False,
    }
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(job))
    assert printed(demo.shortened_settings.shortened_settings(tmp_path / "job.yaml"))[1:] == [
        ["stragglers.rule", "Threshold", "BreakEven"],
        ["stragglers.window.seconds", "2", "120"],
        ["stragglers.restartFirst", "false", "true"],
    ]


def test_the_table_has_every_runs_own_time_per_trained_example(demo, results):
    rows = [" ".join(row) for row in printed(demo.summary.table(results))[-4:]]
    assert re.fullmatch(r"Waiting \(Sync\) 32\.0 s 3,840 8\.33 ms 0% 90\.0%", rows[0])
    assert re.fullmatch(r"Backup worker 24\.0 s 3,840 6\.25 ms [1-9]\d?% 90\.0%", rows[1])
    assert re.fullmatch(r"Async 48\.0 s 3,840 12\.50 ms 0% 90\.0%", rows[3])


def test_a_replacement_is_reported_and_marked_at_its_time(demo, results):
    events = [
        Event(at=0.5, reason=reasons.STRAGGLER_DETECTED, message="worker 2 (attempt 1): slow"),
        Event(at=1.0, reason=reasons.STRAGGLER_DETECTED, message="worker 5 (attempt 1): slow"),
        Event(at=1.5, reason=reasons.STRAGGLER_REPLACED, message="the slow worker 5 has been replaced"),
    ]
    replaced = results[2]._replace(events=events)
    assert mentions(demo.summary.about_replacement(replaced), "replaced after 1.5 s", "afterwards")
    figure = demo.timeline.draw([results[0], replaced])
    marks = {text.get_text(): text.xy[0] for text in figure.axes[1].texts}
    assert (marks["found"], marks["replaced"]) == pytest.approx((1.0, 1.5))


@pytest.mark.parametrize(
    ("reason", "why"), [(reasons.CPU_OVERSUBSCRIBED, "CPUs"), (reasons.STARTED, "ended")]
)
def test_a_run_without_a_replacement_says_so(demo, results, reason, why):
    kept = results[2]._replace(events=[Event(at=1.0, reason=reason, message="")])
    assert mentions(demo.summary.about_replacement(kept), "not replaced", why)
    labels = texts(demo.timeline.draw([results[0], kept]))
    assert mentions(labels, "not replaced")
    assert "replaced" not in labels


@pytest.mark.integration
def test_a_short_demo_trains_the_same_examples_in_every_run(demo, tmp_path, monkeypatch, capsys):
    job = yaml.safe_load(demo.runs.MANIFEST.read_text())
    job["spec"]["training"]["epochs"] = 2
    (tmp_path / "short.yaml").write_text(yaml.safe_dump(job))
    monkeypatch.setattr(demo.runs, "MANIFEST", tmp_path / "short.yaml")
    monkeypatch.setattr(sys, "argv", ["demo.py", "--out", str(tmp_path)])

    demo.demo.main()

    reports = json.loads((tmp_path / "report.json").read_text())["runs"]
    assert [(report["name"], report["examples"]) for report in reports] == [
        (run.name, 2 * DIGITS) for run in demo.runs.RUNS
    ]
    assert {"demo.png", "details.png"} <= {path.name for path in tmp_path.iterdir()}
    output = capsys.readouterr().out
    assert mentions(output.splitlines(), "stragglers.window.seconds", "120")
    assert mentions(output.splitlines(), "Async", f"{reports[3]['wall_seconds']:.1f} s")
    assert (ROOT / output.split()[-1]).exists()

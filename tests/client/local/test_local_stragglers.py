"""Straggler detection in a local job, with real processes and the aggregator's /metrics."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from message_facts import mentions
from real_jobs.threaded_job import ThreadedJob

from backupsync.planner.lifecycle.moves import straggler_remediation
from backupsync.report.trace_history import History
from backupsync.spec import BackupSyncJob
from backupsync.trace import Gradient, Header
from backupsync_client.explain import detail_lines
from backupsync_client.local.aggregator_client import parse_series
from backupsync_client.local.events import read_events
from backupsync_client.local.progress.details import read_details
from backupsync_client.local.replay import _replay_job

RULE = {
    "mode": "Enforce",
    "window": {"iterations": 8, "seconds": 0.2, "samples": 1},
    "late": {"maximum": 0.7},
    "patience": {"withSlack": 2, "withoutSlack": 2},
    "warmUpWindows": 1,
    "minimumPeers": 2,
    "cooldown": {"seconds": 0.1, "factor": 1},
    "restartFirst": False,
}
SLOW = {
    "stepSeconds": 0.03,
    "rules": [{"kind": "Persistent", "factor": 5.0, "ranks": [1], "attempts": [1]}],
}


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fork_server: None) -> Iterator[ThreadedJob]:
    # Ignore the load of the test machine; another test covers that.
    monkeypatch.setattr(straggler_remediation, "OVERSUBSCRIBED_RATIO", 1e9)
    with ThreadedJob(tmp_path / "job", "tiny") as made:
        yield made


def start_job(job: ThreadedJob, **rule: object) -> None:
    profile = job.directory / "slow.yaml"
    profile.write_text(yaml.safe_dump(SLOW))
    job.write(
        aggregation={"workers": 2, "backupWorkers": 1},
        training={"iterations": 100_000},
        checkpoint={"everyIterations": 100_000},
        stragglers={**RULE, **rule},
    )
    job.start(profile)


def event_reasons(job: ThreadedJob) -> list[str]:
    return [event.reason for event in read_events(job.home.events_file)]


@pytest.mark.integration
def test_a_straggler_is_detected_replaced_and_explained(job: ThreadedJob) -> None:
    start_job(job)
    job.wait(lambda: "StragglerReplaced" in event_reasons(job))
    job.wait_until_accepted(1, 2)
    job.wait(lambda: "StragglerRecovered" in event_reasons(job))
    assert [(s.kind, s.rank, s.attempt) for s in job.status.stragglers.steps] == [("Surge", 1, 1)]
    assert event_reasons(job).count("StragglerReplaced") == 1
    job.wait(lambda: (1, 1) not in job.live())
    lines = list(detail_lines(read_details(job.home, read_events(job.home.events_file))))
    assert mentions(lines, "stragglers", "Enforce", "windows")
    assert any("is detected within" in line for line in lines)
    assert mentions(lines, "StragglerReplaced", "worker 1", "attempt 2")
    assert any("Healthy" in line for line in lines)
    assert job.stop() == 130
    assert job.processes() == {}


@pytest.mark.integration
def test_in_observe_mode_a_straggler_is_only_reported(job: ThreadedJob) -> None:
    start_job(job, mode="Observe")
    job.wait(lambda: "StragglerDetected" in event_reasons(job))
    windows = job.status.stragglers.windows
    job.wait(lambda: job.status.stragglers.windows > windows + 3)
    # A window in which the machine was busy may be skipped; detection then comes one later.
    job.wait(lambda: ("Straggler", "Observe") in {(v.state, v.guard) for v in job.home.read_verdicts()})
    assert {(m.rank, m.attempt) for m in job.status.members} == {(0, 1), (1, 1), (2, 1)}
    assert job.stop() == 130


@pytest.mark.integration
def test_a_straggler_with_a_smaller_batch_is_shown_and_replaced(job: ThreadedJob) -> None:
    profile = job.directory / "slow.yaml"
    profile.write_text(yaml.safe_dump(SLOW))
    job.write(
        aggregation={"workers": 3},
        training={"iterations": 100_000, "minBatchSize": 1},
        stragglers=RULE | {"warmUpWindows": 3, "window": RULE["window"] | {"iterations": 16}},
    ).start(profile)
    size = 'backupsync_batch_size{rank="1"}'
    job.wait(lambda: 0 < job.metric(size) < 8)
    job.wait(lambda: "StragglerReplaced" in event_reasons(job))
    job.wait(lambda: job.metric(size) == 8)
    assert job.stop() == 130
    assert all(worker["batch_size"] for worker in job.report["workers"])


def test_only_straggler_metrics_are_parsed() -> None:
    text = (
        "# TYPE backupsync_window_id gauge\nbackupsync_window_id 3\n"
        "# TYPE backupsync_worker_busy_seconds gauge\n"
        'backupsync_worker_busy_seconds{rank="1",attempt="2",quantile="0.5"} 0.25\n'
        "# TYPE process_cpu_seconds gauge\nprocess_cpu_seconds 7\n"
    )
    found = [(s.name, dict(s.labels), s.value, s.at) for s in parse_series(text, 5.0)]
    assert found == [
        ("backupsync_window_id", {}, 3.0, 5.0),
        ("backupsync_worker_busy_seconds", {"rank": "1", "attempt": "2", "quantile": "0.5"}, 0.25, 5.0),
    ]
    # the message depends on the parser's version
    with pytest.raises(ValueError, match=r"invalid metric name|could not convert"):
        list(parse_series("<html>no metrics</html>", 5.0))


def test_a_replay_of_a_job_that_replaces_stragglers_only_observes() -> None:
    """With fewer workers than the rule needs it would otherwise be refused."""
    document = {
        "apiVersion": "backupsync.dev/v1alpha1",
        "kind": "BackupSyncJob",
        "metadata": {"name": "tiny"},
        "spec": {
            "program": {"entrypoint": "tiny:Tiny"},
            "aggregation": {"workers": 2, "backupWorkers": 1},
            "training": {"iterations": 2, "batchSize": 8, "optimizer": {"lr": 0.1}},
            "stragglers": RULE,
        },
    }
    manifest = BackupSyncJob.model_validate(document)
    header = Header(
        job="tiny",
        uid="u",
        manifest=manifest.model_dump(mode="json", by_alias=True),
        started=0.0,
        initial_digest="",
        threads=1,
    )
    accepted = Gradient(at=0.0, iteration=0, rank=1, attempt=1, ticket=0, outcome="accepted", place=0)
    again = _replay_job(manifest, History.read([header, accepted]), None)
    assert again.spec.aggregation.total == 2
    assert again.spec.stragglers.mode == "Observe"

"""The planner's state of a job that ran with a chief, as `backupsync run` stored it, is still read."""

import json
from pathlib import Path

import msgspec
import pytest

from backupsync.planner.kube.job_status import conditions_of, job_time
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.planner.lifecycle.types.stored_status import upgrade_status

DATA = Path(__file__).parent / "data" / "chief"


@pytest.mark.parametrize(
    ("name", "phase"), [("finished", "Succeeded"), ("stopped", "Suspended"), ("running", "Running")]
)
def test_the_status_keeps_its_phase_progress_conditions_and_time(name, phase):
    stored = json.loads((DATA / f"status-{name}.json").read_text())
    assert stored["desired"]["chief"] == 1

    status = msgspec.convert(upgrade_status(stored), JobStatus, str_keys=True)

    assert (status.phase, status.progress.iteration) == (phase, stored["progress"]["iteration"])
    assert status.desired.generation == stored["desired"]["generation"]
    shown = {(condition["type"], condition["reason"]) for condition in conditions_of(status, 1)}
    assert {(c["type"], c["reason"]) for c in stored["conditions"] if c["type"] != "Ready"} <= shown
    assert job_time(status).seconds == pytest.approx(stored["time"]["running_seconds"], abs=0.1)

"""A program's ConfigMap is edited while its job trains."""

import pytest

from support.api import name_of
from support.manifest import PROGRAMS, endless
from support.namespace import SOURCES, Namespace
from support.warning_events import LOST_WORKER


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_WORKER, "WorkerCannotStart")
def test_a_worker_that_starts_with_the_edited_program_is_turned_away(ns: Namespace) -> None:
    aggregation = {"workers": 1, "backupWorkers": 1}
    job = ns.start("mixed", **endless(), aggregation=aggregation, runPolicy={"backoffLimit": 0})
    job.wait_until_live(2)
    job.wait(lambda: job.status.get("progress", {}).get("iteration", 0) > 0)
    source = (SOURCES / "linear.py").read_text()
    edited = source.replace("[-2.0]", "[2.0]")
    ns.api.patch("configmap", ns.name, PROGRAMS, {"data": {"linear.py": edited}})
    ns.api.delete("pod", ns.name, name_of(job.wait(lambda: job.worker(1))))
    warning = job.wait(lambda: next((one for one in job.events() if one.reason == "WorkerCannotStart"), None))
    assert warning.kind == "Warning"
    assert "worker 1 (attempt 2) was turned away" in warning.message
    assert "a different version of linear.py" in warning.message
    job.wait_for_more()

    def is_reported() -> bool:
        return "WorkerCannotStart" in [one["reason"] for one in job.status.get("remarks", [])]

    job.wait(is_reported)
    ns.api.patch("configmap", ns.name, PROGRAMS, {"data": {"linear.py": source}})
    job.wait(lambda: not is_reported(), timeout=300)
    assert (0, 1) in job.wait_until_live(2)
    assert job.state == "Running"


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_WORKER, "WorkerCannotStart")
def test_a_typo_in_the_config_map_does_not_end_a_job_that_trains(ns: Namespace) -> None:
    aggregation = {"workers": 1, "backupWorkers": 1}
    job = ns.start("typo", **endless(), aggregation=aggregation, runPolicy={"backoffLimit": 0})
    job.wait_until_live(2)
    job.wait(lambda: job.status.get("progress", {}).get("iteration", 0) > 0)
    source = (SOURCES / "linear.py").read_text()
    broken = source.replace("import time", "import tiem")
    ns.api.patch("configmap", ns.name, PROGRAMS, {"data": {"linear.py": broken}})
    ns.api.delete("pod", ns.name, name_of(job.wait(lambda: job.worker(1))))

    def remarks() -> dict[str, str]:
        return {one["reason"]: one["message"] for one in job.status.get("remarks", [])}

    job.wait(lambda: job.holds("CrashLooping"), timeout=300)
    warning = job.wait(lambda: next((one for one in job.events() if one.reason == "WorkerCannotStart"), None))
    assert warning.kind == "Warning"
    for message in (warning.message, remarks()["WorkerCannotStart"]):
        assert f"ConfigMap {PROGRAMS} may have changed" in message
        assert "tiem" in message
    job.wait_for_more()

    ns.api.patch("configmap", ns.name, PROGRAMS, {"data": {"linear.py": source}})
    job.wait(lambda: "WorkerCannotStart" not in remarks(), timeout=300)
    assert (0, 1) in job.wait_until_live(2)
    assert job.state == "Running"

"""A program's ConfigMap is edited while its job trains."""

import pytest

from support.api import name_of
from support.manifest import PROGRAMS, endless
from support.namespace import SOURCES, Namespace
from support.warning_events import LOST_WORKER


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_WORKER, "ProgramDiffers", "ProgramChanged")
def test_a_worker_that_starts_with_the_edited_program_is_reported(ns: Namespace) -> None:
    job = ns.start("mixed", **endless())
    job.wait_until_live(2)
    edited = (SOURCES / "linear.py").read_text().replace("[-2.0]", "[2.0]")
    ns.api.patch("configmap", ns.name, PROGRAMS, {"data": {"linear.py": edited}})
    ns.api.delete("pod", ns.name, name_of(job.wait(lambda: job.worker(1))))
    warning = job.wait(lambda: next((one for one in job.events() if one.reason == "ProgramDiffers"), None))
    assert warning.kind == "Warning"
    assert "worker 1 (attempt 2) runs a different version of linear.py" in warning.message
    job.wait(lambda: "ProgramDiffers" in [one["reason"] for one in job.status.get("remarks", [])])

"""A script in pods: its command line, and the code after its loop."""

from contextlib import closing
from pathlib import Path

import pytest

from support.api import Object
from support.cli import Cli
from support.namespace import Namespace

pytestmark = pytest.mark.allow_warnings("OptimizerIgnored")


def script(*argv: str) -> Object:
    return {"entrypoint": None, "script": "code_after_loop.py", "argv": list(argv)}


@pytest.mark.full
def test_the_job_waits_for_a_script_that_outlasts_the_drain_time(ns: Namespace) -> None:
    job = ns.start("long", program=script("--seconds", "75"), runPolicy={"cleanPodPolicy": "All"})
    job.wait(lambda: job.holds("Ready", "ScriptRunning"))
    assert job.state == "Running"

    job.wait_until_succeeded()

    assert "Adam.state_dict()" in job.condition("Succeeded")["message"]  # the script's last line has run
    assert "OptimizerIgnored" in [remark["reason"] for remark in job.status["remarks"]]
    job.wait(lambda: not job.pods("worker"))


@pytest.mark.full
@pytest.mark.allow_warnings("ScriptFailed")
def test_a_script_that_fails_after_its_loop_fails_the_job_and_keeps_the_model(
    ns: Namespace, tmp_path: Path
) -> None:
    job = ns.start_durable("raises", program=script("--seconds", "0", "--fail"))

    failed = job.wait_until_failed()

    assert failed["reason"] == "ScriptFailed"
    assert "OSError: the upload failed" in failed["message"]
    assert [rank["attempt"] for rank in job.status["ranks"]] == [1, 1]
    with closing(Cli(ns, tmp_path)) as run:
        assert run("get-model", "raises", "--out", "model").code == 0
    assert (tmp_path / "model" / "model.safetensors").exists()


@pytest.mark.full
@pytest.mark.allow_warnings("ScriptTimedOut")
def test_after_loop_seconds_stops_the_script(ns: Namespace) -> None:
    job = ns.start("limited", program=script("--seconds", "3600"), runPolicy={"afterLoopSeconds": 5})

    assert job.wait_until_failed()["reason"] == "ScriptTimedOut"
    job.wait(lambda: job.worker(0) is None, failure=lambda: False)


@pytest.mark.full
@pytest.mark.allow_warnings("ProgramRefused")
def test_a_rejected_command_line_fails_the_job_at_once(ns: Namespace) -> None:
    job = ns.start("usage", program=script("--seconds", "$(HOME)"))

    failed = job.wait_until_failed()

    assert failed["reason"] == "ProgramRefused"
    assert "invalid float value: '$(HOME)'" in failed["message"]

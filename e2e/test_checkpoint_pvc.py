"""The PVC shared by successive jobs of the same name: which job may use it, and what stays on it."""

from contextlib import closing
from pathlib import Path

import pytest

from support.cli import Cli
from support.manifest import merged
from support.namespace import Namespace


@pytest.mark.full
@pytest.mark.allow_warnings("ClaimDiffers", "StillThere")
def test_a_later_job_gets_the_pvc_that_it_requests_and_can_clear_it(ns: Namespace, tmp_path: Path) -> None:
    claim = ns.volumes.template("model")
    first = ns.start("model", checkpoint={"everyIterations": 5, "volumeClaimTemplate": claim})
    first.wait_until_succeeded()
    old = first.uid
    first.delete()
    first.wait_until_gone()

    larger = merged(claim, {"spec": {"resources": {"requests": {"storage": "500Gi"}}}})
    job = ns.start("model", checkpoint={"everyIterations": 5, "volumeClaimTemplate": larger})
    job.wait(lambda: job.condition("Accepted")["reason"] == "ClaimDiffers")
    assert "64Mi, not 500Gi" in job.condition("Accepted")["message"]
    assert job.pods() == []
    job.patch(checkpoint={"volumeClaimTemplate": claim})
    job.wait_until_succeeded()

    with closing(Cli(ns, tmp_path)) as run:
        reported = run("checkpoints", "model", "-o", "json").json
        assert [(kept["uid"], kept["iteration"], kept["model"]) for kept in reported] == [
            (old, 20, True),
            (job.uid, 20, True),
        ]
        assert run("checkpoints", "model", "--remove", job.uid).code == 2
        assert run("checkpoints", "model", "--remove", "all").code == 0
        assert [kept["uid"] for kept in run("checkpoints", "model", "-o", "json").json] == [job.uid]

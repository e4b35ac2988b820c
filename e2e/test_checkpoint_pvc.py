"""The PVC shared by successive jobs of the same name: which job may use it, and what stays on it."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from backupsync.planner.kube.checkpoint_storage import requested_size
from cluster.storage import CLASS
from support.cli import Cli
from support.job import uids
from support.manifest import endless, merged
from support.namespace import Namespace


@pytest.mark.full
@pytest.mark.allow_warnings("ClaimDiffers", "StillThere", "VolumeNotExpanded")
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


@pytest.mark.exclusive
@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings("VolumeNotExpanded", "ExternalExpanding")
def test_a_larger_storage_expands_the_pvc_once_its_class_allows_that(ns: Namespace) -> None:
    def allow_expansion(allowed: bool) -> None:
        patch = json.dumps({"allowVolumeExpansion": allowed})
        ns.api.kubectl("patch", "storageclass", CLASS, "--patch", patch)

    def requested() -> str:
        return requested_size(ns.api.get("claim", ns.name, "growing-checkpoint"))

    job = ns.start("growing", **endless(), checkpoint={"storage": "1Gi"})
    job.wait_for_iteration(1)
    pods = uids(job.pods())

    job.patch(checkpoint={"storage": "1Ti"})
    job.wait(lambda: job.has_event("VolumeNotExpanded"))
    assert requested() == "1Gi"
    allow_expansion(True)
    try:
        job.wait(lambda: job.has_event("VolumeExpanding"))
    finally:
        allow_expansion(False)

    assert requested() == "1Ti"
    job.wait_for_more()
    assert uids(job.pods()) == pods

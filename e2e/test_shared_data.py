"""Jobs read and write volumes that belong to another group, and leave their owners and modes alone."""

import os
from pathlib import Path

import pytest

from backupsync.planner.kube import names
from backupsync.planner.kube.security_context import USER
from backupsync.planner.kube.shared_claims import CHANGE, PERMISSIONS_ANNOTATION
from support.api import Object
from support.cli import Cli
from support.manifest import PROGRAMS, job_manifest, merged, pod_template, worker_template
from support.namespace import Namespace

pytestmark = [pytest.mark.full, pytest.mark.needs_own_cluster]

COLLEAGUE = 1234
TEAM = 2000
IN_TEAM: Object = {"securityContext": {"supplementalGroups": [TEAM]}}
MODES = {".": 0o750, "rows": 0o640, "private": 0o600, "runs": 0o770}
SCRIPT = """
import pathlib, torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
for _ in range(5):
    model(torch.ones(2)).sum().backward()
pathlib.Path("result").write_text(pathlib.Path("/team/rows").read_text())
"""


def team_volume(ns: Namespace, claim: str) -> Path:
    """Create a claim with a colleague's files, which only the team may read, and return its directory."""
    directory = ns.volumes.local_claim(claim)
    (directory / "rows").write_text("1,2,3")
    (directory / "private").touch()
    (directory / "runs").mkdir()
    for name, mode in MODES.items():
        os.chown(directory / name, COLLEAGUE, TEAM)
        (directory / name).chmod(mode)
    return directory


def permissions(directory: Path) -> dict[str, tuple[int, int, str]]:
    """Return the owner, the group and the mode of each of the colleague's files."""
    stats = {name: (directory / name).stat() for name in MODES}
    return {name: (stat.st_uid, stat.st_gid, oct(stat.st_mode)) for name, stat in stats.items()}


def reading(claim: str, *, read_only: bool) -> Object:
    """Return the sections of a job whose workers read a file on a claim."""
    volumes = [
        {"name": PROGRAMS, "configMap": {"name": PROGRAMS}},
        {"name": "data", "persistentVolumeClaim": {"claimName": claim}},
    ]
    mounts = [
        {"name": PROGRAMS, "mountPath": names.PROGRAM_DIRECTORY},
        {"name": "data", "mountPath": "/data", "readOnly": read_only},
    ]
    return {
        "program": {"entrypoint": "linear:Reading", "args": {"file": "/data/rows"}},
        "worker": {"template": worker_template(IN_TEAM | {"volumes": volumes}, {"volumeMounts": mounts})},
    }


def test_a_job_reads_a_teams_volume_and_writes_its_checkpoints_to_another(ns: Namespace, cli: Cli) -> None:
    dataset = team_volume(ns, "dataset")
    results = team_volume(ns, "results")
    before = permissions(dataset)
    volume = {"name": "results", "persistentVolumeClaim": {"claimName": "results"}}
    mount = {"name": "results", "mountPath": "/results"}
    aggregator = pod_template("aggregator", IN_TEAM | {"volumes": [volume]}, {"volumeMounts": [mount]})
    manifest = job_manifest(
        "careful",
        checkpoint={"path": "/results/runs/careful"},
        aggregator={"template": aggregator},
        **reading("dataset", read_only=True),
    )

    job = ns.start("careful", manifest)
    job.wait_until_succeeded()
    fetched = cli("get-model", "careful", "--out", "model")

    assert fetched.code == 0, fetched.err
    assert list((results / "runs/careful").rglob("*.safetensors"))
    assert (permissions(dataset), permissions(results)) == (before, before)


def test_a_ddp_script_works_on_a_teams_volume(ns: Namespace, cli: Cli) -> None:
    team = team_volume(ns, "team")
    before = permissions(team)
    (cli.folder / "fit.py").write_text(SCRIPT)
    options = ["--ddp", "--workers", "2", "--cpus", "0.1", "--mount", "team:/team"]
    options += ["--set", "checkpoint.path=/team/runs/fit"]
    options += ["--set", f"worker.template.spec.securityContext.supplementalGroups=[{TEAM}]"]

    submitted = cli("submit", *options, script=("fit.py",))
    assert submitted.code == 0, submitted.err
    ns.job("fit").wait_until_succeeded()

    assert (team / "runs/fit/result").read_text() == "1,2,3"
    assert permissions(team) == before


def test_a_writable_mount_changes_the_volume_only_if_the_job_asks_for_that(ns: Namespace) -> None:
    dataset = team_volume(ns, "dataset")
    before = permissions(dataset)

    ns.start_durable("careful", **reading("dataset", read_only=False)).wait_until_succeeded()
    assert permissions(dataset) == before

    # The kubelet applies fsGroup to a local volume only if no other pod has it mounted.
    other = team_volume(ns, "other")
    manifest = job_manifest("asking", **reading("other", read_only=False))
    changes = {"metadata": {"annotations": {PERMISSIONS_ANNOTATION: CHANGE}}}
    ns.start("asking", merged(manifest, changes)).wait_until_succeeded()
    assert permissions(other)["private"] == (COLLEAGUE, USER, "0o100660")

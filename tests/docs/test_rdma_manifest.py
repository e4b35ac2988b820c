"""The manual's RDMA manifest gives the workers what NCCL needs."""

import re
from pathlib import Path

import pytest
import yaml
from kubernetes_fakes.pod_rendering import container, context_of, environment

from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.spec import parse_manifest
from backupsync_client.cli.validation import check_job
from backupsync_operator.render import pod

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "advanced" / "gpus.md").read_text(encoding="utf-8")
SECTION = PAGE.partition("\n## InfiniBand and RoCE\n")[2]
(MANIFEST,) = re.findall(r"```yaml\n(apiVersion.*?)```", SECTION, re.DOTALL)


@pytest.fixture
def spec():
    """The manifest's spec with its default volume, in place of all that `context_of` would add."""
    storage = expected_job(parse_manifest(MANIFEST)).spec.checkpoint.storage
    return yaml.safe_load(MANIFEST)["spec"] | {"training": {}, "checkpoint": {"storage": storage}}


def test_it_is_valid_without_a_warning_and_its_commands_provide_the_script():
    job = parse_manifest(MANIFEST)
    assert check_job(ROOT / "examples" / "rdma.yaml", job) == ([], [])
    config_map, file = re.findall(r"create configmap (\S+) .*--from-file=(\S+)", SECTION)[0]
    assert (job.spec.program.config_map, job.spec.program.script) == (config_map, Path(file).name)
    assert f'"{job.spec.program.argv[0]}"' in (ROOT / file).read_text(encoding="utf-8")


@pytest.mark.parametrize("rank", [0, 1])
def test_a_worker_has_the_devices_and_may_lock_memory(spec, rank):
    made = pod(context_of(spec), ReplicaId("worker", rank, 1))
    worker = container(made, "worker")
    security = made["spec"]["securityContext"] | worker["securityContext"]
    assert (security["runAsUser"], security.get("runAsNonRoot")) == (0, None)
    assert security["capabilities"] == {"drop": ["ALL"], "add": ["IPC_LOCK"]}
    assert worker["resources"]["limits"]["rdma/ib"] == 8
    assert worker["image"] == "worker:frozen"
    assert "/dev/shm" in [mount["mountPath"] for mount in worker["volumeMounts"]]
    launch = environment(made, WorkerLaunch)
    assert launch.gpus == launch.manifest["spec"]["worker"]["processes"] == 8


@pytest.mark.parametrize("role", ["worker", "aggregator"])
def test_the_pods_run_as_root_only_with_the_security_context(spec, role):
    def security():
        made = pod(context_of(spec), ReplicaId(role, 0, 1))
        return made["spec"]["securityContext"] | container(made, role)["securityContext"]

    assert (security()["runAsUser"], security().get("runAsNonRoot")) == (0, None)
    del spec["worker"]["template"]["spec"]["containers"][0]["securityContext"]
    assert (security()["runAsNonRoot"], security()["capabilities"]) == (True, {"drop": ["ALL"]})

"""A job names the ConfigMap, StorageClass or CSI driver that it lacks, and trains as soon as that exists."""

import json
import re
import shlex
from collections.abc import Iterator

import pytest

from cluster.storage import CLASS
from support.job import Job
from support.manifest import pod_template
from support.namespace import SOURCES, Namespace

pytestmark = pytest.mark.full

ONE = {"workers": 1}
IS_DEFAULT = "storageclass.kubernetes.io/is-default-class"


def ready_message(job: Job, part: str) -> str:
    """Wait until the message of the condition Ready contains `part`, and return the message."""

    def message() -> str:
        text = str(job.condition("Ready")["message"])
        return text if part in text else ""

    return job.wait(message)


def run_remedy(ns: Namespace, message: str, placeholder: str, value: str) -> None:
    """Run the first kubectl command of a message, as a user would."""
    command = re.findall(r"`kubectl ([^`]+)`", message)[0]
    ns.api.kubectl(*shlex.split(command.replace(placeholder, shlex.quote(value))))


@pytest.mark.allow_warnings("FailedMount")
def test_a_missing_config_map_is_named_until_it_is_created(ns: Namespace) -> None:
    worker = {"template": pod_template("worker", {"volumes": []})}
    job = ns.start("late", program={"configMap": "my-code"}, worker=worker, aggregation=ONE)

    message = ready_message(job, 'configmap "my-code" not found')
    assert "spec.program.configMap" in message
    run_remedy(ns, message, "PATH", str(SOURCES / "linear.py"))

    job.wait_until_succeeded()


@pytest.fixture
def without_default_class(ns: Namespace) -> Iterator[None]:
    annotate = ("annotate", "--overwrite", "storageclass", CLASS)
    ns.api.kubectl(*annotate, f"{IS_DEFAULT}=false")
    yield
    ns.api.kubectl(*annotate, f"{IS_DEFAULT}=true")


@pytest.mark.exclusive
@pytest.mark.needs_own_cluster
@pytest.mark.usefixtures("without_default_class")
@pytest.mark.allow_warnings("Unschedulable")
def test_a_missing_default_class_is_named_until_there_is_one(ns: Namespace) -> None:
    job = ns.start("late", checkpoint={"storage": "64Mi"}, aggregation=ONE)

    message = ready_message(job, "no default StorageClass")
    assert "spec.checkpoint.storage" in message
    run_remedy(ns, message, "CLASS", CLASS)

    job.wait_until_succeeded()


@pytest.fixture
def absent_class(ns: Namespace) -> Iterator[str]:
    yield ns.name
    ns.api.kubectl("delete", "storageclass", ns.name, "--ignore-not-found")


@pytest.mark.exclusive
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings("Unschedulable")
def test_a_missing_class_is_named_until_it_is_created(ns: Namespace, absent_class: str) -> None:
    size = {"requests": {"storage": "64Mi"}}
    claim = {"spec": {"storageClassName": absent_class, "accessModes": ["ReadWriteMany"], "resources": size}}
    job = ns.start("late", checkpoint={"volumeClaimTemplate": claim}, aggregation=ONE)

    message = ready_message(job, f'StorageClass "{absent_class}" does not exist')
    assert "spec.checkpoint.volumeClaimTemplate.spec.storageClassName" in message
    storage_class = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": absent_class},
        "provisioner": "kubernetes.io/no-provisioner",
    }
    ns.api.kubectl("create", "-f", "-", text=json.dumps(storage_class))
    job.wait(lambda: "does not exist" not in job.condition("Ready")["message"])
    ns.volumes.template("late")  # creates the claim's volume, because this cluster has no provisioner

    job.wait_until_succeeded()


@pytest.mark.exclusive
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings("ClaimNotBound")
def test_a_missing_driver_is_named_until_there_is_a_volume(ns: Namespace, absent_class: str) -> None:
    storage_class = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": absent_class},
        "provisioner": "absent.csi.example.com",
        "volumeBindingMode": "WaitForFirstConsumer",
    }
    ns.api.kubectl("create", "-f", "-", text=json.dumps(storage_class))
    size = {"requests": {"storage": "64Mi"}}
    claim = {"spec": {"storageClassName": absent_class, "accessModes": ["ReadWriteMany"], "resources": size}}
    job = ns.start("late", checkpoint={"volumeClaimTemplate": claim}, aggregation=ONE)

    message = ready_message(job, "CSI driver")
    assert f'absent.csi.example.com of StorageClass "{absent_class}"' in message
    ns.volumes.template("late")  # creates the claim's volume, as the driver would

    job.wait_until_succeeded()

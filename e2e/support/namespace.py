"""A namespace for one test, which enforces the `restricted` Pod Security level."""

import hashlib
import json
import re
from pathlib import Path
from typing import Any

from support.api import Api, Object, name_of
from support.job import Job
from support.manifest import PROGRAMS, job_manifest
from support.volumes import Disk, Volumes
from support.waiting import wait

SOURCES = Path(__file__).parents[1] / "programs"


class Namespace:
    """One namespace with e2e/programs/ in a ConfigMap, and the jobs in it."""

    def __init__(self, api: Api, name: str, disk: Disk | None) -> None:
        self.api, self.name = api, name
        self.jobs: list[Job] = []
        self.volumes = Volumes(api, name, disk)

    def make(self) -> "Namespace":
        """Create the namespace; returns when pods can be created in it."""
        labels = {"pod-security.kubernetes.io/enforce": "restricted", "backupsync.dev/e2e": "true"}
        body = {
            "apiVersion": "v1",
            "kind": "Namespace",
            "metadata": {"name": self.name, "labels": labels},
        }
        self.api.create("namespace", None, body)
        wait(lambda: self.api.find("serviceaccount", self.name, "default"))
        self.config(PROGRAMS, {path.name: path.read_text() for path in SOURCES.glob("*.py")})
        return self

    def config(self, name: str, data: dict[str, str]) -> None:
        """Create a ConfigMap."""
        body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data}
        self.api.create("configmap", self.name, body)

    def set_quota(self, hard: Object) -> None:
        """Apply a ResourceQuota, and wait until it is enforced."""
        quota = {
            "apiVersion": "v1",
            "kind": "ResourceQuota",
            "metadata": {"name": "team"},
            "spec": {"hard": hard},
        }
        self.api.kubectl("apply", "-n", self.name, "-f", "-", text=json.dumps(quota))
        get = ("get", "-n", self.name, "quota/team", "-ojson")
        wait(lambda: json.loads(self.api.kubectl(*get)).get("status", {}).get("hard") == hard)

    def job(self, name: str) -> Job:
        """Return a handle on a job, which need not exist."""
        job = Job(self.api, self.name, name)
        self.jobs.append(job)
        return job

    def start(self, name: str, manifest: Object | None = None, **sections: Any) -> Job:
        """Create a job; `sections` are merged into the defaults of the spec."""
        return self.job(name).create(manifest or job_manifest(name, **sections))

    def start_durable(self, name: str, **sections: Any) -> Job:
        """Create a job whose checkpoints outlive its pods."""
        claim = {"volumeClaimTemplate": self.volumes.template(name)}
        checkpoint = {"everyIterations": 5, **claim, **sections.pop("checkpoint", {})}
        return self.start(name, checkpoint=checkpoint, **sections)

    def clean(self) -> None:
        """Delete everything without waiting."""
        for job in self.jobs:
            job.delete()
        self.api.delete("namespace", None, self.name)
        self.volumes.clean()


class NodeLabel:
    """A label on every node, with which a test controls where its pods can be scheduled."""

    def __init__(self, api: Api, key: str) -> None:
        self.key = key
        self._api = api

    def set(self, value: str | None) -> None:
        """Label every node. None removes the label."""
        for node in self._api.list("node"):
            self._api.patch("node", None, name_of(node), {"metadata": {"labels": {self.key: value}}})


def name_for(test: str) -> str:
    """Return a short, readable and unique namespace name for a test."""
    slug = re.sub(r"[^a-z0-9]+", "-", test.lower()).strip("-")[:40].rstrip("-")
    return f"e2e-{slug}-{hashlib.sha256(test.encode()).hexdigest()[:4]}"

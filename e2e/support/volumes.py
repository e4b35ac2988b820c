"""Checkpoint volumes that outlive their pods and that every node can mount.

The nodes of the project's own cluster share one disk, so hostPath works like NFS. Other clusters use their
default StorageClass.
"""

import shutil
from pathlib import Path
from typing import NamedTuple

from backupsync.planner.kube import names
from support.api import Api, Object
from support.waiting import wait


class Disk(NamedTuple):
    """A directory that all nodes share."""

    here: Path
    """Its path on this machine."""
    there: Path
    """Its path on every node."""


class Volumes:
    """Creates volumes on a disk (None: the default StorageClass), and deletes them afterwards."""

    def __init__(self, api: Api, namespace: str, disk: Disk | None) -> None:
        self._api, self._namespace, self._disk = api, namespace, disk
        self._made: list[str] = []

    def template(self, job: str) -> Object:
        """Return the `volumeClaimTemplate` of a job."""
        size = {"requests": {"storage": "64Mi"}}
        if self._disk is None:
            return {"spec": {"accessModes": ["ReadWriteOnce"], "resources": size}}
        self.directory(job).mkdir(parents=True)
        self.directory(job).chmod(0o777)  # hostPath volumes ignore fsGroup
        source = {"hostPath": {"path": str(self._disk.there / self._namespace / job)}}
        name = self._bound(f"{self._namespace}-{job}", names.claim_name(job), source)
        spec = {
            "accessModes": ["ReadWriteMany"],
            "storageClassName": "",
            "volumeName": name,
            "resources": size,
        }
        return {"spec": spec}

    def local_claim(self, claim: str) -> Path:
        """Create a shared claim to which the kubelet applies fsGroup, and return its directory."""
        assert self._disk is not None, "the nodes' disks are not accessible"
        self.directory(claim).mkdir(parents=True)
        any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        source = {
            "local": {"path": str(self._disk.there / self._namespace / claim)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
        }
        spec = {
            "accessModes": ["ReadWriteMany"],
            "storageClassName": "",
            "volumeName": self._bound(f"{self._namespace}-{claim}", claim, source),
            "resources": {"requests": {"storage": "64Mi"}},
        }
        body = {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": claim},
            "spec": spec,
        }
        self._api.create("claim", self._namespace, body)
        return self.directory(claim)

    @property
    def reachable(self) -> bool:
        """Whether the volumes can be read from here."""
        return self._disk is not None

    def directory(self, job: str) -> Path:
        """The directory of a job's volume, on this machine."""
        assert self._disk is not None, "the nodes' disks are not accessible"
        return self._disk.here / self._namespace / job

    def clean(self) -> None:
        """Delete volumes and what is on them."""
        for name in self._made:
            self._api.delete("volume", None, name)
        if self._disk is not None:
            shutil.rmtree(self._disk.here / self._namespace, ignore_errors=True)

    def _bound(self, name: str, claim: str, source: Object) -> str:
        """Create a volume that is pre-bound to a PVC, and return its name."""
        body = {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": name},
            "spec": {
                "capacity": {"storage": "64Mi"},
                "accessModes": ["ReadWriteMany"],
                "persistentVolumeReclaimPolicy": "Retain",
                "claimRef": {"namespace": self._namespace, "name": claim},
                **source,
            },
        }
        self._api.create("volume", None, body)
        self._made.append(name)
        # A PVC that is created before the volume is known waits 15 seconds for the next sync.
        wait(lambda: self._api.get("volume", None, name)["status"].get("phase") == "Available")
        return name

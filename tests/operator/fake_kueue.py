"""A fake Kueue that reserves quota for, admits and evicts a Workload on a test's command."""

from typing import Any

from kubernetes_fakes.fake_api import FakeApi, Object

NAME = "digits-backupsync"
TIME = "2026-01-01T00:00:00Z"


class FakeKueue:
    """Sets the status of one Workload as Kueue would."""

    def __init__(self, api: FakeApi, job: str = "") -> None:
        self._api, self._name = api, f"{job}-backupsync" if job else NAME

    @property
    def workload(self) -> Object | None:
        return self._api.get("workloads", self._name)

    @property
    def status(self) -> Object:
        held = self.workload or {}
        return held.get("status") or {}

    def condition(self, kind: str, field: str = "status") -> str:
        """Return a condition's status or another of its fields, or "" if the condition is missing."""
        found = (c[field] for c in self.status.get("conditions") or () if c["type"] == kind)
        return next(found, "")

    def count(self, role: str) -> int:
        """Return the number of pods that the Workload requests for a role."""
        assert self.workload is not None
        return next(int(p["count"]) for p in self.workload["spec"]["podSets"] if p["name"] == role)

    async def wait(self, message: str) -> None:
        """Mark the Workload as pending, with a message."""
        await self._patch_status({}, QuotaReserved=("False", "Pending", message))

    async def reserve(self) -> None:
        """Reserve the job's quota, and wait for an admission check."""
        await self._patch_status({}, QuotaReserved=("True", "QuotaReserved", ""))

    async def admit(self, flavor: str = "spot") -> None:
        """Let the job run."""
        assert self.workload is not None
        assigned = [
            {"name": p["name"], "count": p["count"], "flavors": {"cpu": flavor}}
            for p in self.workload["spec"]["podSets"]
        ]
        admission = {"clusterQueue": "all", "podSetAssignments": assigned}
        text = {"QuotaReserved": ("True", "QuotaReserved", ""), "Admitted": ("True", "Admitted", "")}
        if self.condition("Evicted") == "True":
            text["Evicted"] = ("False", "QuotaReserved", "")
        await self._patch_status({"admission": admission}, **text)

    async def preempt(self) -> None:
        """Preempt the Workload."""
        await self._patch_status({}, Evicted=("True", "Preempted", "Preempted to accommodate a workload"))

    async def _patch_status(self, status: Object, **conditions: tuple[str, str, str]) -> None:
        known = {c["type"]: c for c in self.status.get("conditions") or ()}
        for kind, (value, reason, message) in conditions.items():
            text: dict[str, Any] = {"type": kind, "status": value, "reason": reason, "message": message}
            known[kind] = text | {"lastTransitionTime": TIME}
        status = {**status, "conditions": list(known.values())}
        await self._api.change("workloads", self._name, {"status": status})

"""Finds the pending claims of a job's unscheduled pods, and reads their events.

With the binding mode WaitForFirstConsumer, the scheduler reports nothing for ten minutes while it waits for a
volume, so only the claim's events give the cause.
"""

import logging
import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from backupsync.planner.kube import pod_status
from backupsync_operator.k8s import pod_observer
from backupsync_operator.k8s.api import Api, ApiError, Object
from backupsync_operator.k8s.kinds import CLAIMS
from backupsync_operator.k8s.nodes import seconds_of

MAX_CLAIMS_PER_READ: Final = 4
"""Limits the requests for a large job in which each pod has an ephemeral volume."""
SELECTED_NODE: Final = "volume.kubernetes.io/selected-node"
"""The scheduler sets it on a PVC once it has a node for the pod, which then waits only for the volume."""
ABOUT_BINDING: Final = re.compile(r"unbound immediate|VolumeBinding")
"""Matches the scheduler's messages for a pod whose PVC has no volume. They do not give the cause."""

_log = logging.getLogger(__name__)


class PendingClaim(NamedTuple):
    """A PVC that has no volume yet, with its events."""

    claim: Object
    events: list[Object]


class PendingClaims:
    """Tracks the unbound PVCs that one job's pods wait for, with their events."""

    def __init__(self) -> None:
        self.needs_refresh = False
        """Whether a pod may be waiting for an unbound PVC, so that `refresh` must be called again."""
        self._pending: dict[str, PendingClaim] = {}
        self._bound: set[str] = set()
        self._read_at: dict[str, float] = {}
        self._next_read_at = 0.0

    def of_pod(self, pod: Object) -> list[PendingClaim]:
        """Return the pending claims of a pod, as of the last read."""
        return [self._pending[name] for name in _needed_claims(pod) if name in self._pending]

    async def refresh(
        self, api: Api, pods: Iterable[Object], cached_claims: Mapping[str, Object], now: float
    ) -> None:
        """Read the PVCs, and their events, of pods that have been unscheduled for a while."""
        pod_by_claim = _waiting_pods(pods, cached_claims)
        self._bound &= pod_by_claim.keys()
        self._pending = {name: claim for name, claim in self._pending.items() if name in pod_by_claim}
        self._read_at = {name: self._read_at.get(name, 0.0) for name in pod_by_claim}
        unbound = [name for name in pod_by_claim if name not in self._bound]
        self.needs_refresh = bool(unbound)
        overdue = [name for name in unbound if _is_overdue(pod_by_claim[name], now)]
        if not overdue or now < self._next_read_at:
            return
        self._next_read_at = now + pod_observer.EVENT_READ_SECONDS
        for name in sorted(overdue, key=self._read_at.__getitem__)[:MAX_CLAIMS_PER_READ]:
            self._read_at[name] = now
            if not await self._read(api, name, pod_by_claim[name], cached_claims.get(name)):
                return

    async def _read(self, api: Api, name: str, pod: Object, cached: Object | None) -> bool:
        """Update whether `pod` waits for the PVC `name`, and its events; return whether the API answered."""
        try:
            claim = cached or await api.find(CLAIMS, pod["metadata"]["namespace"], name)
        except ApiError as error:
            _log.info("cannot read the PVC %s: %s", name, error)
            return False
        if _phase(claim) == "Bound":
            self._bound.add(name)
        if not _waits_for(pod, claim):
            self._pending.pop(name, None)
            return True
        events = await pod_observer.list_events(api, claim)
        if events is None:
            return False
        self._pending[name] = PendingClaim(claim, sorted(events, key=pod_observer.event_order))
        return True


def _waiting_pods(pods: Iterable[Object], cached_claims: Mapping[str, Object]) -> dict[str, Object]:
    """Return by PVC name one unscheduled pod that may be waiting for that PVC to be bound."""
    pod_by_claim: dict[str, Object] = {}
    for pod in pods:
        for name in _needed_claims(pod):
            if name not in cached_claims or _waits_for(pod, cached_claims[name]):
                pod_by_claim.setdefault(name, pod)
    return pod_by_claim


def _needed_claims(pod: Object) -> list[str]:
    """Return the names of a pod's PVCs; empty if the pod is already scheduled, or is being deleted."""
    if pod["spec"].get("nodeName") or pod["metadata"].get("deletionTimestamp"):
        return []
    claim_names = []
    for volume in pod["spec"].get("volumes") or ():
        if source := volume.get("persistentVolumeClaim"):
            claim_names.append(source["claimName"])
        elif volume.get("ephemeral"):
            claim_names.append(f"{pod['metadata']['name']}-{volume['name']}")
    return claim_names


def _waits_for(pod: Object, claim: Object) -> bool:
    """Whether a pod waits for this PVC. On a full cluster, the PVC waits for the pod to get a node."""
    if _phase(claim) != "Pending":
        return False
    if SELECTED_NODE in (claim["metadata"].get("annotations") or {}):
        return True
    message = pod_status.condition(pod["status"], "PodScheduled").get("message")
    return not message or ABOUT_BINDING.search(message) is not None


def _phase(claim: Object) -> str:
    return str((claim.get("status") or {}).get("phase") or "")


def _is_overdue(pod: Object, now: float) -> bool:
    created = seconds_of(pod["metadata"].get("creationTimestamp")) or 0.0
    return now >= created + pod_observer.EVENT_READ_SECONDS

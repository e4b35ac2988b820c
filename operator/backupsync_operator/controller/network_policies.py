"""Keeps a DDP job's NetworkPolicy up to date, or says why the job runs without one.

Policies are read from the API server and not watched, so that an operator without that permission still runs.
"""

from typing import Final

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.planner.kube.template_validation import pod_spec_of
from backupsync.spec.pods import list_at
from backupsync_operator.clock import loop_time
from backupsync_operator.k8s.api import Api, Invalid, Object
from backupsync_operator.k8s.event_recorder import EventRecorder
from backupsync_operator.k8s.informer_cache import InformerCache, owned_by
from backupsync_operator.k8s.kinds import NETWORK_POLICIES, PODS
from backupsync_operator.render import JobContext, network_policy
from backupsync_operator.status.writer import JobRecord

RECHECK_SECONDS: Final = 600.0
"""How often a policy is read again, in case it was deleted or the operator has gained the permission."""
_ISTIO_CONTAINER: Final = "istio-proxy"
_HOST_NETWORK: Final = "its workers use hostNetwork, to which NetworkPolicies do not apply"
_ISTIO: Final = "its workers have an Istio sidecar, whose own ports a NetworkPolicy would block"


class NetworkPolicies:
    """Creates, updates and deletes the NetworkPolicies of DDP jobs."""

    def __init__(self, api: Api, cache: InformerCache, events: EventRecorder) -> None:
        self._api = api
        self._cache = cache
        self._events = events

    async def sync(self, record: JobRecord, context: JobContext) -> None:
        """Give a DDP job the policy that it should have, if any. Raises ApiError, but not for a refusal."""
        if not context.job.spec.is_ddp:
            return
        obstacle = self._obstacle(record, context)
        wanted = network_policy(context) if context.network_policies and not obstacle else {}
        if wanted == record.policy and loop_time() < record.policy_check_at:
            return
        try:
            await self._apply(record, wanted)
        except Invalid as error:
            obstacle = obstacle or f"the API server refuses it: {error}"
        record.policy = wanted
        record.policy_check_at = loop_time() + RECHECK_SECONDS
        if context.network_policies and obstacle and obstacle != record.policy_obstacle:
            message = (
                "this job runs without a NetworkPolicy, so other pods may reach its workers' "
                f"unauthenticated ports: {obstacle}"
            )
            self._events.emit(record.key, record.uid, "Warning", reasons.NO_NETWORK_POLICY, message)
        record.policy_obstacle = obstacle

    def _obstacle(self, record: JobRecord, context: JobContext) -> str:
        if pod_spec_of(context.job, "worker").get("hostNetwork"):
            return _HOST_NETWORK
        # Only the pods tell, because a label on the namespace can inject the sidecar.
        containers = [
            container.get("name")
            for pod in self._cache.owned(PODS, record.key, record.uid).values()
            if pod["metadata"]["labels"].get(names.ROLE_LABEL) == "worker"
            for field in ("containerStatuses", "initContainerStatuses")
            for container in list_at(pod, "status", field)
        ]
        has_sidecar = _ISTIO_CONTAINER in containers if containers else record.policy_obstacle == _ISTIO
        return _ISTIO if has_sidecar else ""

    async def _apply(self, record: JobRecord, wanted: Object) -> None:
        namespace = record.key.namespace
        name = names.network_policy_name(record.key.name, record.uid)
        existing = await self._api.find(NETWORK_POLICIES, namespace, name)
        if not wanted:
            if existing and owned_by(existing, record.uid):
                await self._api.delete(NETWORK_POLICIES, namespace, name, uid=existing["metadata"]["uid"])
        elif not existing:
            await self._api.create(NETWORK_POLICIES, namespace, wanted)
        elif existing["spec"] != wanted["spec"]:
            await self._api.patch(NETWORK_POLICIES, namespace, name, {"spec": wanted["spec"]})

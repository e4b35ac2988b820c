"""Pods that cannot use their GPU, that use only one of several, or that split the GPUs of a node.

An unusable GPU is usually the fault of one node. It counts as a disruption, and the job's later pods avoid
that node. The job fails only when too many ranks have found no usable GPU in `backoffLimit` retries. A GPU
that the pod's user may not open is usually the fault of the template instead.
"""

from collections import Counter
from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle.state.descriptions import describe_exit, name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.replica_messages import Fact, facts_in
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import Exit
from backupsync.spec import suggestions
from backupsync.spec.pods import gpus_in

_MAX_NODES: Final = 32
"""The most nodes without a usable GPU that are remembered, to bound the size of the status and the pods."""


def has_unusable_gpu(replica: Replica) -> bool:
    """Whether a replica exited for its GPU. The message must say so too, as a script may use that code."""
    return replica.exit_code == Exit.NO_GPU and Fact.GPU_UNUSABLE in replica.facts


def may_lack_gpu_group(draft: PlanBuilder, replica: Replica) -> bool:
    """Whether a replica may have been denied its GPU because its pod template lacks a group ID."""
    return has_unusable_gpu(replica) and Fact.GPU_ACCESS_DENIED in replica.facts and not draft.status.begun


def record_unusable_gpu(draft: PlanBuilder, replica: Replica) -> None:
    """Record the node and the error of a replica that cannot use its GPU, and warn once for each node."""
    # The first denial is blamed on the node, which may have other group IDs than the rest.
    was_denied_before = Fact.GPU_ACCESS_DENIED in facts_in(draft.status.gpu_problem)
    is_template_fault = was_denied_before and may_lack_gpu_group(draft, replica)
    where = f"pod {replica.pod} on node {replica.node}"
    problem = f"{name_of(replica.id)} exited in {where}: {describe_exit(replica)}"
    draft.update(gpu_problem=problem)
    nodes = draft.status.nodes_without_gpu
    if replica.node not in nodes and not is_template_fault:
        if replica.node:
            draft.update(nodes_without_gpu=(*nodes, replica.node)[-_MAX_NODES:])
        draft.emit_event("Warning", reasons.GPU_UNUSABLE, problem)


def fail_if_too_few_gpus(draft: PlanBuilder) -> None:
    """Fail the job if too many ranks have found no usable GPU within `backoffLimit`."""
    aggregation = draft.spec.aggregation
    needed = draft.required_workers
    limit = draft.spec.run_policy.backoff_limit
    # A worker that runs now may have found one.
    stopped = (m for m in draft.status.members if not m.candidate and not draft.is_running(m.id))
    lacking = sum(draft.history(member.rank).gpu_failures > limit for member in stopped)
    if aggregation.total - lacking < needed:
        message = (
            f"the job needs {needed} workers, but {lacking} of its {aggregation.total} found no usable GPU "
            f"in {limit + 1} attempts (spec.runPolicy.backoffLimit is {limit}). Most recently, "
            f"{draft.status.gpu_problem}"
        )
        draft.fail(reasons.GPU_UNUSABLE, message)


def describe_missing_gpus(draft: PlanBuilder) -> str:
    """Return the latest error about an unusable GPU, until every rank that had one has trained."""
    histories = [draft.history(member.rank) for member in draft.status.members]
    return draft.status.gpu_problem if any(history.gpu_failures for history in histories) else ""


def warn_of_idle_gpus(draft: PlanBuilder) -> None:
    """Warn of settings that leave GPUs unused, in the workers' pods or on their nodes."""
    _warn_of_single_process(draft)
    _warn_of_spread_under_karpenter(draft)


def _warn_of_spread_under_karpenter(draft: PlanBuilder) -> None:
    # The warning stays while no worker is on such a node, or each lost node could repeat the event.
    if not draft.observed.spreads_gpu_workers:
        draft.remove_remark(reasons.SPREAD_ADDS_NODES)
    elif draft.observed.workers_on_karpenter:
        remark = Remark(
            reasons.SPREAD_ADDS_NODES,
            "Karpenter treats the workers' default spread over nodes as a requirement, so it can start a "
            "machine for each worker, however many GPUs that machine has",
            "if a machine has room for several workers, set spec.worker.template.spec."
            "topologySpreadConstraints to []; the job then depends on fewer machines",
        )
        draft.warn_once(remark)


def _warn_of_single_process(draft: PlanBuilder) -> None:
    gpus = gpus_in(draft.spec.worker.template)
    if draft.spec.worker.processes is not None or gpus < 2:
        draft.remove_remark(reasons.GPUS_IDLE)  # the job may have been edited while it was suspended
    elif pod := next((replica.pod for replica in draft.running_replicas("worker") if replica.pod), ""):
        fact = f"pod {pod} has {gpus} GPUs but only one process, and so does every other worker"
        draft.warn_once(Remark(reasons.GPUS_IDLE, fact, suggestions.idle_gpus_remedy(draft.spec)))


def warn_of_shared_nodes(draft: PlanBuilder) -> None:
    """Warn while GPU workers of a DDP job share a node, as NCCL then connects them through the network."""
    workers = [draft.replicas.get(member.id) for member in draft.status.members]
    nodes = Counter(worker.node if worker else "" for worker in workers)
    if not nodes or "" in nodes:
        return
    [(node, count)] = nodes.most_common(1)
    if count == 1 or not gpus_in(draft.spec.worker.template):
        draft.remove_remark(reasons.GPU_WORKERS_SHARE_NODE)
    else:
        remark = Remark(
            reasons.GPU_WORKERS_SHARE_NODE,
            f"{count} workers with GPUs share node {node}, and NCCL connects separate pods through the "
            "network instead of NVLink or shared memory, which can cost more time than a straggler",
            "run one worker per machine: give it all of the machine's GPUs, and set spec.worker.processes "
            "to Auto",
        )
        draft.warn_once(remark)

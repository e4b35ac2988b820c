"""What a termination notice means for the aggregator, and for the workers of a DDP job.

Each notice is reported once. `node_drain` and `shard_moves` handle the replicas that can run beside their
successors.
"""

from backupsync import reasons
from backupsync.planner.lifecycle.moves.aggregator_move import move_aggregator, why_aggregator_stays
from backupsync.planner.lifecycle.moves.ddp.leaving_nodes import move_workers, why_workers_stay
from backupsync.planner.lifecycle.moves.new_pods import MoveRequest, notice_text, on_terminating_node
from backupsync.planner.lifecycle.moves.slow_aggregator import handle_slow_aggregator
from backupsync.planner.lifecycle.roles.aggregator import durable
from backupsync.planner.lifecycle.roles.ddp.saving import saves_on_sigterm
from backupsync.planner.lifecycle.state.descriptions import name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types import Replica
from backupsync.runtime.formatting import name_workers


def evacuate_aggregator(draft: PlanBuilder) -> None:
    """Move the aggregator off a node that is slow or about to be removed, or report why it stays."""
    slowness = handle_slow_aggregator(draft)
    replica = on_terminating_node(draft, draft.aggregator_id)
    if replica is not None and draft.status.noticed_epoch != replica.id.attempt:
        if why := why_aggregator_stays(draft):
            _report_staying(draft, replica, why)
        else:
            message = f"{name_of(replica.id)} moves once a placeholder pod runs on another node"
            draft.emit_event("Normal", reasons.NODE_LEAVING, f"{notice_text(replica)}, so {message}")
    draft.update(noticed_epoch=0 if replica is None else replica.id.attempt)
    move_aggregator(draft, slowness if replica is None else notice_text(replica))


def _report_staying(draft: PlanBuilder, aggregator: Replica, why: str) -> None:
    name = name_of(aggregator.id)
    message = f"{notice_text(aggregator)}, and {name} runs there until it is evicted, because {why}"
    if not draft.kind.needs_aggregator:
        draft.emit_event("Normal", reasons.NODE_LEAVING, f"{message}; replacing it costs no step")
    elif durable(draft):
        draft.emit_event(
            "Normal", reasons.NODE_LEAVING, f"{message}; a new aggregator then resumes from its checkpoint"
        )
    else:
        lost = f"its checkpoints will be lost; run `{draft.get_model_command}` to save the model"
        draft.emit_event("Warning", reasons.NODE_LEAVING, f"{message}; {lost}")


def evacuate_ddp_workers(draft: PlanBuilder) -> None:
    """Report the DDP workers whose nodes are about to be removed, and move them if that is safe."""
    request = _workers_to_move(draft)
    if request is not None:
        _report_worker_notices(draft, request)
    move_workers(draft, request)
    # The move may have replaced the workers.
    remaining = _workers_to_move(draft)
    nodes = () if remaining is None else sorted({replica.node for replica in remaining.replicas})
    draft.update(noticed_nodes=tuple(nodes))


def _workers_to_move(draft: PlanBuilder) -> MoveRequest | None:
    noticed = (on_terminating_node(draft, member.id) for member in draft.status.members)
    replicas = tuple(replica for replica in noticed if replica is not None)
    if not replicas:
        return None
    return MoveRequest(replicas, " and ".join(dict.fromkeys(map(notice_text, replicas))))


def _report_worker_notices(draft: PlanBuilder, request: MoveRequest) -> None:
    unreported: dict[str, list[int]] = {}
    for replica in request.replicas:
        if replica.node not in draft.status.noticed_nodes:
            unreported.setdefault(notice_text(replica), []).append(replica.id.rank)
    why = why_workers_stay(draft, request)
    for notice, ranks in unreported.items():
        who = name_workers(ranks)
        if why:
            message = f"{notice}, and the job leaves {who} there, because {why}; {_describe_eviction(draft)}"
        else:
            message = f"{notice}, so all workers save and restart once another node has room for {who}"
        draft.emit_event("Normal" if durable(draft) else "Warning", reasons.NODE_LEAVING, message)


def _describe_eviction(draft: PlanBuilder) -> str:
    if not durable(draft):
        return "the job fails when it loses a worker, as it cannot resume from a checkpoint"
    if saves_on_sigterm(draft.spec, draft.status):
        return "the script saves when a worker is evicted"
    return "when the job loses a worker, it repeats the steps since the script's latest checkpoint"

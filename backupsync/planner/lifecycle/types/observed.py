"""The planner's input: what a backend observes of a job's replicas and of the cluster."""

from typing import Literal

from msgspec import Struct

from backupsync import reasons
from backupsync.analysis.memory_needs import ContainerMemory
from backupsync.planner.lifecycle.types import replica_messages
from backupsync.planner.lifecycle.types.quota_order import NamespaceJobs
from backupsync.planner.lifecycle.types.replica_messages import Fact
from backupsync.planner.rejections import QuotaRefusal, needs_an_edit, parse_quota_refusal
from backupsync.planner.stragglers.samples import Samples
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.runtime.exit_codes import ExitKind
from backupsync.runtime.termination_message import RankFailure, parse_rank_failure

Role = Literal["aggregator", "shard", "worker"]
NODE_RESTARTED = "NodeRestarted"
"""The `Replica.disruption` of a pod whose node went down without warning, and has come back."""


class ReplicaId(Struct, frozen=True, order=True):
    """Identifies one process or pod. A shard's rank is its index."""

    role: Role
    rank: int
    attempt: int


class Replica(Struct, frozen=True, kw_only=True):
    """The observed state of a replica. Decide by properties such as `facts`, never by `message`."""

    id: ReplicaId
    phase: Literal["Pending", "Running", "Exited"]
    exit: ExitKind | None = None
    exit_code: int | None = None
    message: str = ""
    """The termination message (such as the user's traceback), or why the replica is pending."""
    reason: str = ""
    """Why the replica is pending or has ended, such as Unschedulable, ImagePullBackOff or Evicted."""
    starts: int = 0
    stopping: bool = False
    """Whether the replica is already terminating, so that it need not be stopped again."""
    disruption: str = ""
    """The reason for an external termination, such as an eviction, a preemption or a node shutdown."""
    has_running_sidecars: bool = False
    """Whether the replica has exited, but sidecars keep its pod running."""
    ready: bool | None = None
    """Whether the pod passes its readiness probe; None if it has no probe."""
    node: str = ""
    """Empty for a process, and for a pod that is not scheduled yet."""
    node_ready: bool = True
    node_lost: bool = False
    """Whether the node was deleted, or has been unreachable for longer than nodeLostGraceSeconds."""
    node_deleted: bool = False
    notice: str = ""
    """The key of the taint that announces that the replica's node will be removed; empty if there is none."""
    frozen: bool = False
    """Whether a signal, such as SIGSTOP, has kept a local process stopped for at least 30 seconds."""
    final_status: AggregatorStatus | None = None
    """What an exited aggregator has left behind."""
    pod: str = ""
    created: float | None = None
    init_container: str = ""
    """The one that blocks the pod or has failed, such as `init container fetch`."""
    broken_sidecars: tuple[str, ...] = ()
    """Sidecars that are not running while the main container is, each with a reason."""
    cpu_limit: str = ""
    memory: ContainerMemory = ContainerMemory()
    """The container's memory request and limit, including the defaults of a LimitRange."""

    @property
    def facts(self) -> frozenset[Fact]:
        """The known situations, such as full nodes, that the termination or pending message reports."""
        return replica_messages.facts_in(self.message)

    @property
    def rank_failure(self) -> RankFailure | None:
        """The first failure among a DDP worker's ranks; None unless its termination message has one."""
        return parse_rank_failure(self.message)


class Rejection(Struct, frozen=True, kw_only=True):
    """The API server's refusal to create an object, which is retried and counts as pending.

    Decide by properties such as `quota`, never by `message`.
    """

    replica: ReplicaId | None = None
    """The refused pod; None for any other object, such as the job's PVC."""
    reason: reasons.Reason
    """The API server's reason, such as Invalid or Forbidden."""
    message: str

    @property
    def quota(self) -> QuotaRefusal | None:
        """How a ResourceQuota has refused the object; None if the rejection has another cause."""
        return parse_quota_refusal(self.message)

    @property
    def is_permanent(self) -> bool:
        """Whether only a change of the manifest, or of the cluster's rules, can resolve the rejection."""
        if self.reason == reasons.FORBIDDEN:
            return needs_an_edit(self.message)
        return self.reason in (reasons.INVALID, reasons.CLAIM_DIFFERS)

    @property
    def is_from_operator(self) -> bool:
        """Whether the operator has written the message, which then names what is wrong already."""
        return self.reason == reasons.CLAIM_DIFFERS or self.message.startswith("spec.")


class Placeholder(Struct, frozen=True, kw_only=True):
    """The observed state of a pod that holds room on a node for a replica that is about to move."""

    number: int
    node: str = ""
    running: bool = False
    """Whether the pod has started, so that its node has the replica's volumes and image."""
    problem: str = ""
    """Why the pod holds no room: it was rejected or has ended, or its node is unreachable or leaving."""
    message: str = ""
    rejection: Rejection | None = None


class Observed(Struct, frozen=True, kw_only=True):
    """The planner's input: everything that a backend observes of a job in one reconcile.

    A replica that has exited must stay listed until the planner no longer expects it, or it is taken to have
    disappeared.
    """

    replicas: tuple[Replica, ...] = ()
    removed: tuple[Replica, ...] = ()
    """The last state of replicas that were stopped and removed, perhaps before a reconcile saw them exit."""
    placeholders: tuple[Placeholder, ...] = ()
    aggregator: AggregatorStatus | None = None
    """The running aggregator's latest status; None if it does not respond."""
    last_answer: AggregatorStatus | None = None
    """The latest status from any of the job's aggregators, even one that has crashed since."""
    awaits_first_poll: bool = False
    """Whether polling has only just begun, so that a missing status does not mean an outage yet."""
    aggregator_overdue: bool = False
    """Whether `aggregator` is older than `overdue_seconds`. That alone causes no replacement."""
    stop_requested: bool = False
    why_queued: str = ""
    """Why the job's queue (Kueue) does not admit it; empty if the job may run."""
    evicted: bool = False
    """Whether Kueue has revoked the job's quota, so that it must stop even if it loses its progress."""
    has_queue_quota: bool = False
    """Whether Kueue has reserved quota for exactly the job's workers and shards."""
    term: int = 0
    """The operator's leader election term, from its Lease; always 0 in a local run."""
    uses_pods: bool = False
    """Whether the replicas are pods. A new aggregator then need not wait for the old one's address."""
    durable: bool | None = None
    """Whether the checkpoints survive the loss of their writer; None leaves that to the spec."""
    shared_storage: bool = False
    """Whether the aggregator writes to storage that is known to be reachable from other nodes."""
    storage_message: str = ""
    """Where checkpoints are stored, in words for the condition `Accepted`."""
    checkpoint_loss_cause: str = ""
    """Why the checkpoints will be lost despite durable storage, as when their PVC is being deleted."""
    gathers_files: bool = False
    """Whether the files of a DDP job's workers must be copied to the volume of worker 0."""
    resume_advice: str = ""
    """How to resume the job from its checkpoint, which is added to the message if it fails."""
    rejections: tuple[Rejection, ...] = ()
    """The job's objects that the API server refused when the operator last tried to create them."""
    namespace: NamespaceJobs = NamespaceJobs()
    """The jobs with which this one may share a ResourceQuota."""
    samples: Samples | None = None
    """The latest metrics for straggler detection; None without a source, such as Prometheus."""
    suspect_nodes: tuple[str, ...] = ()
    """The nodes that any job has recently found slow or faulty, most suspected first."""
    single_node: bool = False
    spreads_gpu_workers: bool = False
    """Whether the workers have GPUs, and the operator's default spreads them over several nodes."""
    workers_on_karpenter: bool = False
    shards_follow_workers: bool = False
    """Whether BackupSync places the shards, and no pod template, queue or gang scheduler does."""
    samples_interval: float = 0.0
    awaits_first_try: bool = False
    """Whether a new operator has yet to try to create the objects, so that `rejections` says nothing."""
    key_id: str = ""
    """An ID of the authentication key that the operator derives for the job; empty in a local run."""
    key_accepted: bool | None = None
    """Whether the current aggregator accepted the key in the latest request; None before the first."""

"""The planner's input: what a backend observes of a job's replicas and of the cluster."""

from typing import Literal

from msgspec import Struct

from backupsync import reasons
from backupsync.control_api import AggregatorStatus
from backupsync.lifecycle.types import replica_messages
from backupsync.lifecycle.types.quota_order import NamespaceJobs
from backupsync.lifecycle.types.replica_messages import Fact, SaveFailure
from backupsync.memory_needs import ContainerMemory, MemoryNeeds
from backupsync.rejections import QuotaRefusal, needs_an_edit, parse_quota_refusal
from backupsync.runtime.exit_codes import ExitKind
from backupsync.runtime.termination_message import RankFailure, parse_rank_failure
from backupsync.stragglers import Samples

Role = Literal["aggregator", "shard", "worker"]
NODE_RESTARTED = "NodeRestarted"
"""The value of `Replica.disruption` for a pod that has ended because its node went down without warning, and
has since come back."""


class ReplicaId(Struct, frozen=True, order=True):
    """Identifies one process or pod by role, rank and attempt.

    The attempt is a number that rises with each replacement. A shard's rank is its index.
    """

    role: Role
    rank: int
    attempt: int


class Replica(Struct, frozen=True, kw_only=True):
    """The observed state of one of a job's processes or pods.

    The code that decides what to start and stop may quote the termination or pending `message`, but never
    searches its text. It decides by the properties that classify the message, such as `facts`.
    """

    id: ReplicaId
    phase: Literal["Pending", "Running", "Exited"]
    exit: ExitKind | None = None
    exit_code: int | None = None
    message: str = ""
    """The termination message (such as the user's traceback), or why the replica is pending."""
    reason: str = ""
    """The CamelCase reason why the replica is pending or has ended, such as Unschedulable, ImagePullBackOff
    or Evicted."""
    starts: int = 0
    stopping: bool = False
    """Whether the replica is already terminating, so that it need not be stopped again."""
    disruption: str = ""
    """The CamelCase reason for an external termination, such as an eviction, a preemption or a node shutdown;
    empty if there was none."""
    lingers: bool = False
    """Whether the replica has exited, but sidecars keep its pod running."""
    ready: bool | None = None
    """Whether the pod passes its readiness probe; None if it has no probe."""
    node: str = ""
    """The node's name; empty for a process, and for a pod that is not scheduled yet."""
    node_ready: bool = True
    node_lost: bool = False
    """Whether the replica's node has been unreachable for longer than nodeLostGraceSeconds, or was
    deleted."""
    node_deleted: bool = False
    """Whether the Node object of the replica's node has been deleted since the operator saw it."""
    notice: str = ""
    """The key of the taint that announces that the replica's node will be removed; empty if there is none."""
    frozen: bool = False
    """Whether a signal, such as SIGSTOP, has kept the process stopped for at least 30 seconds (local
    processes only)."""
    final: AggregatorStatus | None = None
    """The final status that an exited aggregator left behind; None if it left none, and for any other
    replica."""
    pod: str = ""
    """The pod's name; empty for a process."""
    created: float | None = None
    container: str = ""
    """The init container that blocks the pod or has failed, such as `init container fetch`; empty if there is
    none."""
    broken_sidecars: tuple[str, ...] = ()
    """Sidecars that are not running while the main container is, each with a reason."""
    cpu_limit: str = ""
    """The CPU limit of an aggregator's container, such as `500m`; empty if it has none."""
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

    @property
    def save_failure(self) -> SaveFailure | None:
        """Why the replica's script may not have saved a checkpoint when it was stopped.

        It is None unless the termination message reports a failed save.
        """
        return replica_messages.parse_save_failure(self.message)

    @property
    def reported_memory_needs(self) -> MemoryNeeds | None:
        """The aggregator's estimate of the memory that it and the shards need.

        It is read from the replica's termination message, and is None if that has no estimate.
        """
        return MemoryNeeds.parse(self.message)

    @property
    def exceeded_memory_request(self) -> bool:
        """Whether the eviction message says that the main container used more than it requested."""
        return self.id.role in replica_messages.containers_over_request(self.message)

    @property
    def error_digest(self) -> str:
        """A digest of the termination message that is equal for two crashes with the same error."""
        return replica_messages.error_digest(self.message)


class Rejection(Struct, frozen=True, kw_only=True):
    """The API server's refusal to create one of a job's objects.

    The refusal is reported to the user, and the object is retried and counts as pending. `message` may be
    quoted, but decisions use only the properties that classify it, such as `quota`.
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
        """Whether the operator, not the API server, has written the rejection's message.

        The operator's messages already name the object or field that is wrong.
        """
        return self.reason == reasons.CLAIM_DIFFERS or self.message.startswith("spec.")


class Placeholder(Struct, frozen=True, kw_only=True):
    """The observed state of a pod that holds room on a node for a replica that is about to move."""

    number: int
    node: str = ""
    """The node on which the placeholder pod reserves room; empty until it is scheduled."""
    running: bool = False
    """Whether the placeholder pod has started. That shows that its node has mounted the volumes and pulled
    the image of the replica that is to move there."""
    problem: str = ""
    """Why the placeholder pod cannot reserve room on a node: it was rejected, it has ended, or its node is
    unreachable or about to be removed. Empty if there is no problem."""
    message: str = ""
    """Why the placeholder pod, which reserves room on a node, is still pending."""
    rejection: Rejection | None = None
    """The API server's refusal to create the placeholder pod, which `problem` then quotes; None if it was not
    refused."""


class Observed(Struct, frozen=True, kw_only=True):
    """Everything that the operator or `backupsync run` observes of a job in one reconcile.

    It is the input of the planner, the pure function that decides what to start and stop. A replica that has
    exited must stay listed until the planner no longer expects it, or it is taken to have disappeared.
    """

    replicas: tuple[Replica, ...] = ()
    removed: tuple[Replica, ...] = ()
    """The last state of replicas that were stopped and removed, perhaps before a reconcile saw them exit."""
    placeholders: tuple[Placeholder, ...] = ()
    aggregator: AggregatorStatus | None = None
    """The running aggregator's latest status; None if it does not respond."""
    last_answer: AggregatorStatus | None = None
    """The latest status that any of the job's aggregators has returned; None if there is none. It may have
    arrived after the last reconcile, from an aggregator that has crashed since."""
    awaits_first_poll: bool = False
    """Whether polling of the aggregator's status has only just begun, so that a missing status does not yet
    mean that the aggregator is down."""
    aggregator_overdue: bool = False
    """Whether the aggregator has left its status polls unanswered for `overdue_seconds`. The status in the
    field `aggregator`, if there is one, is then out of date. This does not cause the aggregator to be
    replaced."""
    stop_requested: bool = False
    """Whether the user has pressed Ctrl-C."""
    held: str = ""
    """Why the job's queue (Kueue) does not admit it; empty if the job may run."""
    evicted: bool = False
    """Whether the job's Kueue queue has revoked its quota, so that the job must stop even if it loses its
    progress."""
    quota: bool = False
    """Whether a Kueue queue has reserved quota for exactly the job's workers and shards. This is not about a
    ResourceQuota."""
    term: int = 0
    """The operator's leader election term, from its Lease; always 0 in a local run."""
    pods: bool = False
    """Whether the replicas are pods rather than local processes. With pods, cleanPodPolicy applies, and a new
    aggregator need not wait for the old one to release its address."""
    durable: bool | None = None
    """Whether the checkpoints survive the loss of the process that writes them. None means that this is
    derived from the spec."""
    shared_storage: bool = False
    """Whether the aggregator writes to storage that is known to be reachable from other nodes."""
    place: str = ""
    """A description of where checkpoints are stored, for the message of the condition `Accepted` in the job's
    status."""
    losing: str = ""
    """Why the job's existing checkpoints will be lost although its spec asks for durable storage, for example
    because its PVC is being deleted. Normally empty."""
    gathers_files: bool = False
    """Whether the files of a DDP job's workers must be copied to the volume of worker 0."""
    resume_advice: str = ""
    """Advice on how to resume the job from its checkpoint, which is added to the message if the job fails.
    Empty if the job cannot be resumed, and in a local run."""
    rejections: tuple[Rejection, ...] = ()
    """The job's objects that the API server refused when the operator last tried to create them."""
    namespace: NamespaceJobs = NamespaceJobs()
    """The jobs with which this one may share a ResourceQuota."""
    samples: Samples | None = None
    """The latest metrics on the workers' speed, for straggler detection; None without a source of metrics,
    such as Prometheus."""
    suspect_nodes: tuple[str, ...] = ()
    """The nodes that any of the operator's jobs has recently found slow or faulty, most suspected first. New
    pods avoid them."""
    single_node: bool = False
    """Whether the cluster has only one node for jobs."""
    spreads_gpu_workers: bool = False
    """Whether the workers have GPUs, and the operator's default spreads them over several nodes."""
    workers_on_karpenter: bool = False
    """Whether Karpenter has provisioned the node of some worker."""
    shards_follow_workers: bool = False
    """Whether BackupSync places the parameter server's shards on the workers' nodes. It does unless a pod
    template, a queue or a gang scheduler decides where they run."""
    samples_interval: float = 0.0
    """Seconds between two of the operator's queries to Prometheus for the workers' step times; 0 in a local
    run."""
    untried: bool = False
    """Whether the operator has just started, and has not yet tried to create any of the job's objects. The
    API server may then still refuse them, although `rejections` is empty."""
    key_id: str = ""
    """An ID of the authentication key that the operator derives for the job; empty in a local run."""
    key_accepted: bool | None = None
    """Whether the current aggregator accepted the job's authentication key in the operator's latest request;
    None before the first request."""

    # `pods`, `quota` and `losing` are arguments of a public class, so they keep their names.
    @property
    def uses_pods(self) -> bool:
        """Whether the replicas are pods rather than local processes."""
        return self.pods

    @property
    def has_queue_quota(self) -> bool:
        """Whether a Kueue queue has reserved quota for exactly the job's workers and shards."""
        return self.quota

    @property
    def checkpoint_loss_cause(self) -> str:
        """Why the job's checkpoints will be lost although its spec asks for durable storage.

        For example, its PVC is being deleted. The text is normally empty.
        """
        return self.losing

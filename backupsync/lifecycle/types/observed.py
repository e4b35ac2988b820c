"""The planner's input: what a backend observes of a job's replicas and of the cluster."""

from typing import Literal

from msgspec import Struct

from backupsync import reasons
from backupsync.control_api import AggregatorStatus
from backupsync.lifecycle.types.quota_order import NamespaceJobs
from backupsync.memory_needs import ContainerMemory
from backupsync.runtime.exit_codes import ExitKind
from backupsync.stragglers import Samples

Role = Literal["aggregator", "chief", "shard", "worker"]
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
    """As the pod has it, so with the defaults of a LimitRange."""


class Placeholder(Struct, frozen=True, kw_only=True):
    """The observed state of a pod that holds room on a node for a replica that is about to move."""

    number: int
    node: str = ""
    """Empty until it is scheduled."""
    running: bool = False
    """It has started, so its node has mounted the replica's volumes and pulled its image."""
    problem: str = ""
    """Why it is useless: it was rejected, it has ended, or its node has a notice or is unreachable."""
    message: str = ""
    """Why it is pending."""


class Rejection(Struct, frozen=True, kw_only=True):
    """An object that the API server refused to create. It is reported, retried and counted as pending."""

    replica: ReplicaId | None = None
    """None for an object other than a pod, such as the job's PVC."""
    reason: reasons.Reason
    """The API server's reason, such as Invalid or Forbidden."""
    message: str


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
    """Whether the checkpoints survive the loss of the process that writes them. That is the aggregator or,
    with `program.chief`, the copy of the script that runs the optimizer. None means that this is derived from
    the spec."""
    shared_storage: bool = False
    """Whether the aggregator writes to storage that is known to be reachable from other nodes."""
    place: str = ""
    """A description of where checkpoints are stored, for the message of the condition `Accepted` in the job's
    status."""
    losing: str = ""
    """Why the job's existing checkpoints will be lost although its spec asks for durable storage, for example
    because its PVC is being deleted. Normally empty."""
    resume_advice: str = ""
    """Advice on how to resume the job from its checkpoint, which is added to the message if the job fails.
    Empty if the job cannot be resumed, and in a local run."""
    rejections: tuple[Rejection, ...] = ()
    """The job's objects that the API server refused when the operator last tried to create them."""
    namespace: NamespaceJobs = NamespaceJobs()
    """The jobs with which this one may share a ResourceQuota."""
    samples: Samples | None = None
    """Metrics for straggler detection; None without a metrics source."""
    suspect_nodes: tuple[str, ...] = ()
    """Nodes from which stragglers of other jobs were recently moved, most suspected first."""
    single_node: bool = False
    """The cluster has only one node for jobs."""
    spreads_gpu_workers: bool = False
    """The workers have GPUs, and the operator's default spreads them over several nodes."""
    workers_on_karpenter: bool = False
    """Karpenter has provisioned the node of some worker."""
    shards_follow_workers: bool = False
    """The planner chooses the shards' nodes, because no template, queue or gang scheduler does."""
    samples_interval: float = 0.0
    """Seconds between two queries to Prometheus; 0 for the local backend."""
    untried: bool = False
    """The backend has just started and has created nothing yet, so earlier rejections may still apply."""
    key_id: str = ""
    """Identifies the key that the operator derives for the job; empty for the local backend."""
    key_accepted: bool | None = None
    """Whether the current aggregator accepted that key in the latest request; None before the first."""

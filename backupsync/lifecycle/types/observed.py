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
"""The `disruption` of a replica whose node went down without warning and is back."""


class ReplicaId(Struct, frozen=True, order=True):
    """Identifies one process or pod by role, rank and attempt. A shard's rank is its index."""

    role: Role
    rank: int
    attempt: int


class Replica(Struct, frozen=True, kw_only=True):
    """The observed state of a process or pod."""

    id: ReplicaId
    phase: Literal["Pending", "Running", "Exited"]
    exit: ExitKind | None = None
    exit_code: int | None = None
    message: str = ""
    """The termination message (such as the user's traceback), or why it is pending."""
    reason: str = ""
    """CamelCase reason for the message, such as Unschedulable, ImagePullBackOff or Evicted."""
    starts: int = 0
    stopping: bool = False
    """It is already terminating, so the planner does not stop it again."""
    disruption: str = ""
    """CamelCase reason for an external termination (eviction, preemption, node shutdown)."""
    lingers: bool = False
    """It has exited, but sidecars keep its pod running."""
    ready: bool | None = None
    """The result of the kubelet's probe; None without a probe."""
    node: str = ""
    """Empty for a process, and for a pod that is not scheduled yet."""
    node_ready: bool = True
    node_lost: bool = False
    """Its node has been unreachable for longer than nodeLostGraceSeconds, or was deleted."""
    node_deleted: bool = False
    """The backend has seen its Node, which has been deleted since."""
    notice: str = ""
    """Key of the taint that announces its node's termination, if any."""
    frozen: bool = False
    """A signal has kept its process stopped for a long time (local processes only)."""
    final: AggregatorStatus | None = None
    """The final status that an exited aggregator left behind."""
    pod: str = ""
    """The pod's name; empty for a process."""
    created: float | None = None
    container: str = ""
    """The init container that blocks it or has failed, such as `init container fetch`."""
    broken_sidecars: tuple[str, ...] = ()
    """Sidecars that are not running while it is, each with a reason."""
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
    """Everything that a backend observes in one reconcile.

    An exited replica must be reported until the plan drops it. Otherwise it counts as having disappeared.
    """

    replicas: tuple[Replica, ...] = ()
    removed: tuple[Replica, ...] = ()
    """The last state of replicas that were stopped and removed, perhaps before a plan saw their exit."""
    placeholders: tuple[Placeholder, ...] = ()
    aggregator: AggregatorStatus | None = None
    """The running aggregator's latest status, if it responds."""
    last_answer: AggregatorStatus | None = None
    """The latest status of any aggregator, which may have arrived since the last plan and before a crash."""
    awaits_first_poll: bool = False
    """The backend has only just begun to poll the aggregator, so a missing status says nothing yet."""
    aggregator_overdue: bool = False
    """It has not responded for `overdue_seconds`, so `aggregator` is old if it is set. Affects only Ready."""
    stop_requested: bool = False
    """The user pressed Ctrl-C."""
    held: str = ""
    """The queue's reason for holding the job back; empty if it may run."""
    evicted: bool = False
    """The queue has revoked the job's quota, so the job must stop even if it loses its progress."""
    quota: bool = False
    """A queue has reserved quota for exactly the job's workers and shards."""
    term: int = 0
    """Term of the operator's lease; always 0 for the local backend."""
    pods: bool = False
    """Replicas are pods: cleanPodPolicy applies, and a new aggregator need not wait for the old address."""
    durable: bool | None = None
    """Whether checkpoints outlive the aggregator, or the chief if any; None to derive it from the spec."""
    shared_storage: bool = False
    """The aggregator writes to storage that is known to be reachable from other nodes."""
    place: str = ""
    """A description of where checkpoints are stored, for the Accepted condition."""
    losing: str = ""
    """Why the existing checkpoints will be lost despite the spec; normally empty."""
    resume_advice: str = ""
    """How to continue the job if it fails; empty if that is impossible, and for the local backend."""
    rejections: tuple[Rejection, ...] = ()
    """Objects that could not be created on the last try."""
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

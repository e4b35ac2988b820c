"""`spec.aggregation`: the numbers of workers and backups, the mode, the quorum and the transport."""

from enum import StrEnum
from typing import Annotated, Any, Final, Literal, Self

from pydantic import Field, ValidationError, ValidatorFunctionWrapHandler, field_validator, model_validator

from backupsync.spec import features
from backupsync.spec.training import OptimizerSpec
from backupsync.spec.validation import SpecModel, number_or_auto

MAX_WORKERS: Final = 1000
"""Upper limit of N + b: every rank has an entry in the job's status, which is one Kubernetes object."""
MAX_SHARDS: Final = 128
DEFAULT_OUTER_OPTIMIZER: Final = {"name": "SGD", "lr": 1.0, "momentum": 0.5, "nesterov": True}
_ShardCount = Annotated[int, Field(ge=1, le=MAX_SHARDS)]


class Mode(StrEnum):
    """Which gradients go into an update (Chen et al., algorithms 1-4)."""

    BACKUP_SYNC = "BackupSync"
    SYNC = "Sync"
    ASYNC = "Async"


class BelowQuorum(StrEnum):
    """What the job does while fewer than N workers are live."""

    WAIT = "Wait"
    SHRINK = "Shrink"
    REDISTRIBUTE = "Redistribute"
    FAIL = "Fail"


class DroppedBatches(StrEnum):
    """What happens to the mini-batch of a dropped gradient."""

    DISCARD = "Discard"
    REQUEUE = "Requeue"


class SkipPolicy(StrEnum):
    """Which late workers of a DDP job may skip a backward pass."""

    THROUGHPUT = "Throughput"
    ITERATION_TIME = "IterationTime"


class Choose(StrEnum):
    """Whether the aggregator recommends or applies a better split into N and b."""

    NEVER = "Never"
    RECOMMEND = "Recommend"
    ADAPT = "Adapt"


class Transport(StrEnum):
    """The transport between the workers and the aggregator."""

    AUTO = "Auto"
    TCP = "Tcp"
    IPC = "Ipc"


class WireDtype(StrEnum):
    """The dtype in which gradients are sent. They are summed in float32, or in float64 if sent as such."""

    FLOAT64 = "float64"
    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"


class WireSpec(SpecModel):
    """Settings of the connection between the workers and the aggregator."""

    dtype: WireDtype = WireDtype.FLOAT32
    """Data type in which gradients are sent. Without compression, `float32` becomes `float64` if most of the
    model's parameter values are float64."""
    compression: Literal["None", "BFloat16", "Int8"] | None = None
    """BFloat16 cuts traffic to a half in both directions, and Int8 to a quarter: gradients are rounded, and
    parameters are sent as deltas. Both require dtype float32 and disable shared memory. Defaults to None."""
    chunk_bytes: int = Field(default=4 * 1024 * 1024, ge=4096, le=64 * 1024 * 1024, multiple_of=64)
    """Maximum payload of one message, in bytes. Gradients are sent in chunks of this size."""
    transport: Transport = Transport.AUTO
    """Auto uses shared memory if all processes run on one host, and TCP otherwise. Tcp and Ipc (a Unix
    socket, on one host only) never use shared memory."""
    port: int = Field(default=0, ge=0, le=65535)
    """TCP port of the aggregator. 0 means a free port in local runs, and 5555 on a cluster."""
    heartbeat_seconds: float = Field(default=1.0, gt=0, le=60)
    """Seconds between a worker's heartbeats."""
    timeout_seconds: float = Field(default=10.0, gt=0, le=600)
    """Seconds without a message after which a worker no longer counts as live."""
    stall_seconds: float = Field(default=600.0, gt=0)
    """Seconds without progress (sending a chunk, computing a micro-batch, or waiting for the aggregator)
    after which a worker counts as hung. Workers also wait this long for a silent aggregator, for example
    while it writes a checkpoint."""

    @property
    def packs(self) -> bool:
        """Whether Int8 compression is on."""
        return self.compression == "Int8"

    @property
    def compresses(self) -> bool:
        """Whether any compression is on, so that parameters are sent as deltas."""
        return self.compression not in (None, "None")

    @property
    def gradient_dtype(self) -> WireDtype:
        """The dtype to which a worker converts its gradient for sending, before any Int8 encoding."""
        return WireDtype.BFLOAT16 if self.compression == "BFloat16" else self.dtype

    @model_validator(mode="after")
    def _features_combine(self) -> Self:
        features.check_section("aggregation.wire", self)
        return self

    @model_validator(mode="after")
    def _timeout_exceeds_heartbeat(self) -> Self:
        if self.timeout_seconds < 2 * self.heartbeat_seconds:
            raise ValueError(
                f"timeoutSeconds {self.timeout_seconds:g} must be at least twice heartbeatSeconds "
                f"{self.heartbeat_seconds:g}, or a single late heartbeat would remove a healthy worker"
            )
        if self.stall_seconds < self.timeout_seconds:
            raise ValueError(
                f"stallSeconds {self.stall_seconds:g} must be at least timeoutSeconds "
                f"{self.timeout_seconds:g}, because workers report progress less often than they send "
                "heartbeats"
            )
        return self


class QuorumSpec(SpecModel):
    """What the job does while fewer than N workers are live."""

    # A factory is no default in the CRD.
    policy: BelowQuorum = Field(default_factory=lambda: BelowQuorum.WAIT)
    """Wait waits for replacements. Redistribute divides the N mini-batches of each update among the live
    workers. Shrink continues with one mini-batch per live worker. Fail fails the job at once. Defaults to
    Redistribute where the job allows it, but to Wait with `clipNorm` and for a script."""
    deadline_seconds: float = Field(default=600.0, gt=0)
    """With Wait, the job fails after this many seconds with fewer than N workers, also before training
    starts. With Redistribute, training starts with fewer after this long, and with Shrink, it shrinks after
    this long. With either, the job fails after this long with fewer than `minimum`."""
    minimum: int = Field(default=1, ge=1)
    """With Redistribute or Shrink, the smallest number of workers with which training continues."""


class AggregationSpec(SpecModel):
    """How many workers run, and how their gradients are combined into updates."""

    mode: Mode = Mode.BACKUP_SYNC
    """BackupSync averages the first N of the N + b gradients of each iteration. Sync waits for all N (b = 0).
    Async applies each gradient as it arrives, unless it is older than `maxStaleness`."""
    workers: int = Field(ge=1, le=MAX_WORKERS)
    """Number of gradients averaged in each iteration (N)."""
    backup_workers: int = Field(default=0, ge=0, le=MAX_WORKERS)
    """Number of extra workers (b). Gradients that arrive after the first N are dropped, unless
    `adaptiveWait` waits for them."""
    shards: Annotated[_ShardCount | Literal["Auto"], number_or_auto(MAX_SHARDS)] | None = None
    """Number of parameter server shards (S), from 1 to 128. Each holds an equal part of the parameters and of
    the optimizer state, and workers exchange tensors with all shards directly. On a cluster, Auto starts one
    mirrored shard per worker (N + b), counted when the job starts or resumes. It starts none in a local run,
    with a single worker, with program.ddp or in mode Async. With 1, the aggregator holds all. Defaults to
    Auto on a cluster, and the job gives those shards up if they would hold it up. It gets none by default in
    a Kueue queue, without durable checkpoints, or if the aggregator's template sets resources or placement
    and the shards' does not."""
    mirror_shards: bool | None = None
    """Whether each shard's parameters and optimizer state are also kept on a second shard, on another node,
    which takes over if the first is lost or slow. The job then loses no iteration. Each shard holds twice the
    state, or three times while a lost shard is replaced. Defaults to false. `shards: Auto` includes mirrors,
    unless this field is false."""
    adaptive_wait: bool | None = None
    """Whether an update may average up to N + b gradients. After the N-th, the aggregator waits for others
    while that lowers the time per trained example, and for mini-batches that are late because they are
    costly. Defaults to false, which averages exactly N."""
    overlap_forward: bool | None = None
    """Whether a worker starts its forward pass while the parameters are still arriving. Each worker first
    checks that the results are the same, and otherwise waits for all parameters. Defaults to true, except
    with shared memory, several processes per worker, or a script's own loader."""
    choose: Choose | None = None
    """Whether to look for a better split into workers and backups. After each window (`stragglers.window`),
    Recommend reports a split that would be at least 5 % faster. Adapt moves N toward it, by one per window
    and never below half of all workers. Defaults to Never."""
    local_steps: int | None = Field(default=None, ge=1, le=1000)
    """Number of optimizer steps (H) that each worker takes locally, with `training.optimizer`, between two
    synchronizations. An iteration then averages the parameter changes of N workers. Defaults to 1, which
    averages gradients."""
    local_state: Literal["Keep", "Reset"] | None = None
    """With localSteps, whether a worker keeps or resets its optimizer state at each synchronization. Reset
    makes every run replayable, but some models need far more steps with it. Defaults to Keep."""
    outer_optimizer: OptimizerSpec | None = None
    """With localSteps, the optimizer that the aggregator applies to the mean of received minus locally
    trained parameters. Defaults to SGD with lr 1 and Nesterov momentum 0.5."""
    max_staleness: int | None = Field(default=None, ge=0)
    """In mode Async, a gradient is dropped if its parameters are more than this many updates old."""
    below_quorum: QuorumSpec = QuorumSpec()
    """What the job does while fewer than N workers are live."""
    dropped_batches: DroppedBatches | None = None
    """Requeue assigns the mini-batch of a dropped gradient to another worker. Discard skips it, so up to b of
    every N + b mini-batches are never trained on. Defaults to Requeue."""
    max_requeues: int = Field(default=3, ge=1, le=100)
    """How many times a mini-batch is requeued after its worker was lost, before it is skipped. Requeues of
    late mini-batches do not count."""
    abandon_late: bool = True
    """Whether late workers stop computing their mini-batch at the next gradient bucket or micro-batch."""
    skip_policy: SkipPolicy | None = None
    """With program.ddp, which late workers may skip a backward pass. Throughput skips only for a slow
    machine, and only if that lowers the time per trained example. IterationTime lets any late worker skip,
    also one with a costly batch, which shortens iterations at any price. Defaults to Throughput."""
    non_finite_limit: int = Field(default=10, ge=1)
    """Number of consecutive gradients with NaN or infinity after which the job fails as Diverged."""
    wire: WireSpec = WireSpec()
    """Settings of the connection between the workers and the aggregator."""

    @property
    def requeues(self) -> bool:
        """Whether the mini-batch of a dropped gradient is given to another worker."""
        return self.dropped_batches is not DroppedBatches.DISCARD

    @property
    def steps(self) -> int:
        """The number of optimizer steps that a worker takes locally between two synchronizations (H)."""
        return self.local_steps or 1

    @property
    def shard_replicas(self) -> int:
        """The number of shard processes; 0 if the aggregator holds the parameters, and for Auto."""
        return self.shards if isinstance(self.shards, int) and self.shards > 1 else 0

    @property
    def keeps_state(self) -> bool:
        """Whether workers keep their local optimizer state, so that results depend on earlier batches."""
        return self.steps > 1 and self.local_state != "Reset"

    @property
    def redistributes(self) -> bool:
        """Whether the live workers share all N mini-batches of an update while fewer than N are live."""
        return self.below_quorum.policy is BelowQuorum.REDISTRIBUTE

    @property
    def chooses(self) -> bool:
        """Whether the aggregator looks for a faster split of the machines into N workers and b backups."""
        return self.choose not in (None, Choose.NEVER)

    @property
    def total(self) -> int:
        """The total number of workers, N + b."""
        return self.workers + self.backup_workers

    def in_force(self, required: int, backups: int) -> tuple[int, int]:
        """Return the N and b that the aggregator reports, or the spec's if it has none or in mode Async."""
        if self.mode is Mode.ASYNC or not required:
            return self.workers, self.backup_workers
        return required, backups

    @field_validator("shards", mode="wrap")
    @classmethod
    def _number_or_auto(cls, given: Any, validate: ValidatorFunctionWrapHandler) -> Any:
        try:
            return validate(given)
        except ValidationError:  # one message, instead of one for each member of the union
            raise ValueError(f"must be Auto, or a number from 1 to {MAX_SHARDS}") from None

    @model_validator(mode="after")
    def _within_worker_limit(self) -> Self:
        if self.total > MAX_WORKERS:
            raise ValueError(
                f"workers {self.workers} and backupWorkers {self.backup_workers} add up to {self.total}, "
                f"but a job runs at most {MAX_WORKERS} workers"
            )
        return self

    @model_validator(mode="after")
    def _features_combine(self) -> Self:
        features.check_section("aggregation", self)
        return self

    @model_validator(mode="after")
    def _minimum_fits(self) -> Self:
        if self.below_quorum.minimum > self.workers:
            raise ValueError(
                f"belowQuorum.minimum ({self.below_quorum.minimum}) must not exceed workers ({self.workers})"
            )
        return self

"""How gradients are gathered: N, b, the mode, what happens below N, and the wire they travel on."""

from enum import StrEnum
from typing import Final, Literal, Self

from pydantic import Field, model_validator

from backupsync.spec.base import SpecModel
from backupsync.spec.training import OptimizerSpec

MOST_WORKERS: Final = 1000
"""N + b at most: every rank has its place in the status of the job, which is one object on a cluster."""
OUTER: Final = {"name": "SGD", "lr": 1.0, "momentum": 0.5, "nesterov": True}
"""The outer optimizer of a job that names none."""


class Mode(StrEnum):
    """Which gradients make an update (Chen et al., algorithms 1-4)."""

    BACKUP_SYNC = "BackupSync"
    """The first N of N+b gradients of an iteration, averaged."""
    SYNC = "Sync"
    """All N gradients of an iteration (b = 0)."""
    ASYNC = "Async"
    """Every gradient at once, however stale, up to `maxStaleness`."""


class BelowQuorum(StrEnum):
    """What the job does while fewer than N workers are live."""

    WAIT = "Wait"
    SHRINK = "Shrink"
    FAIL = "Fail"


class DroppedBatches(StrEnum):
    """What becomes of the mini-batch of a dropped gradient."""

    DISCARD = "Discard"
    REQUEUE = "Requeue"


class Choose(StrEnum):
    """Who divides the workers into N and b."""

    NEVER = "Never"
    RECOMMEND = "Recommend"
    ADAPT = "Adapt"


class Transport(StrEnum):
    """The transport between workers and aggregator."""

    AUTO = "Auto"
    TCP = "Tcp"
    IPC = "Ipc"


class WireDtype(StrEnum):
    """The element type gradients travel in; they are summed in float32, or in float64 where they are that."""

    FLOAT64 = "float64"
    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"


class WireSpec(SpecModel):
    """The bytes between workers and aggregator."""

    dtype: WireDtype = WireDtype.FLOAT32
    """Element type of gradients on the wire. `float64` is for models in double precision."""
    compression: Literal["None", "Int8"] | None = None
    """Int8 sends a quarter of the bytes both ways: gradients rounded without bias, and parameters as their
    changes. It needs dtype float32, and shares no memory. Unset: None."""
    chunk_bytes: int = Field(default=4 * 1024 * 1024, ge=4096, le=64 * 1024 * 1024, multiple_of=64)
    """Largest payload of one message, in bytes: a gradient leaves in chunks of this size."""
    transport: Transport = Transport.AUTO
    """Auto shares memory where every process is on one host, and takes Tcp elsewhere. Tcp and Ipc (a Unix
    socket: one host only) send everything."""
    port: int = Field(default=0, ge=0, le=65535)
    """Tcp port of the aggregator; 0 lets the local engine choose a free one, and means 5555 on a cluster."""
    heartbeat_seconds: float = Field(default=1.0, gt=0, le=60)
    """How often a worker says that it lives."""
    timeout_seconds: float = Field(default=10.0, gt=0, le=600)
    """A worker silent for this long is no longer live."""
    stall_seconds: float = Field(default=600.0, gt=0)
    """A worker whose program passes no boundary (chunk, micro-batch, wait) for this long hangs: not live.
    For as long a worker waits for an aggregator that says nothing, as while it writes a checkpoint."""

    @property
    def packs(self) -> bool:
        """Whether numbers travel in 8 bits."""
        return self.compression == "Int8"

    @model_validator(mode="after")
    def _packs_float32(self) -> Self:
        if self.compression == "Int8" and self.dtype is not WireDtype.FLOAT32:
            raise ValueError(
                "compression Int8 rounds float32: set dtype to float32, or compression to None "
                f"(dtype is {self.dtype})"
            )
        return self

    @model_validator(mode="after")
    def _timeout_exceeds_heartbeat(self) -> Self:
        if self.timeout_seconds < 2 * self.heartbeat_seconds:
            raise ValueError(
                f"timeoutSeconds {self.timeout_seconds:g} must be at least twice heartbeatSeconds "
                f"{self.heartbeat_seconds:g}, or a single late heartbeat ends a healthy worker"
            )
        if self.stall_seconds < self.timeout_seconds:
            raise ValueError(
                f"stallSeconds {self.stall_seconds:g} must be at least timeoutSeconds "
                f"{self.timeout_seconds:g}: a worker that computes says less than one that lives"
            )
        return self


class QuorumSpec(SpecModel):
    """What the job does while fewer than N workers are live."""

    policy: BelowQuorum = BelowQuorum.WAIT
    """Wait for replacements, Shrink to the live ones, or Fail at once."""
    deadline_seconds: float = Field(default=600.0, gt=0)
    """With Wait, also before training begins: the job fails after this long below N. With Shrink: shrinks
    after this long, and fails after this long below `minimum`."""
    minimum: int = Field(default=1, ge=1)
    """With Shrink: fewest workers that may make an iteration."""


class AggregationSpec(SpecModel):
    """Which gradients make an update."""

    mode: Mode = Mode.BACKUP_SYNC
    """BackupSync averages the first N of N+b gradients of an iteration, Sync all N (b = 0); Async applies
    every gradient at once, however stale, up to `maxStaleness`."""
    workers: int = Field(ge=1, le=MOST_WORKERS)
    """N: gradients averaged in every iteration."""
    backup_workers: int = Field(default=0, ge=0, le=MOST_WORKERS)
    """b: workers beyond N, whose gradients are dropped when they come late."""
    choose: Choose | None = None
    """Recommend says at the close of a window (`stragglers.window`) which split of the same workers would
    be at least 5 % faster; Adapt moves N there, by one a window and never below half. Unset: Never."""
    local_steps: int | None = Field(default=None, ge=1, le=1000)
    """H: steps that each worker makes by itself, with `training.optimizer`, between two exchanges. An
    iteration then averages how far N workers have come. Unset: 1, which averages gradients."""
    local_state: Literal["Keep", "Reset"] | None = None
    """With localSteps: each worker keeps its optimizer's state from ticket to ticket, or resets it. Reset
    makes every run replayable, and some models need far more steps with it. Unset: Keep."""
    outer_optimizer: OptimizerSpec | None = None
    """With localSteps: steps by the mean of parameters received − parameters reached. Unset: SGD with lr 1
    and Nesterov momentum 0.5."""
    max_staleness: int | None = Field(default=None, ge=0)
    """Async only: gradients computed on parameters older than this many updates are dropped."""
    below_quorum: QuorumSpec = QuorumSpec()
    """What happens below N live workers."""
    dropped_batches: DroppedBatches | None = None
    """Requeue the mini-batch of a dropped gradient for another worker, or Discard it: up to b of N + b are
    never applied then. Unset: Requeue for `epochs` and for streams, whose every example counts, else Discard.
    """
    max_requeues: int = Field(default=3, ge=1, le=100)
    """How often a mini-batch comes back from a worker that was lost with it; then it is left out. Lateness
    does not count."""
    abandon_late: bool = True
    """Late workers stop computing a stale batch at the next bucket or micro-batch boundary."""
    non_finite_limit: int = Field(default=10, ge=1)
    """Consecutive gradients that are not finite after which the job fails as Diverged."""
    wire: WireSpec = WireSpec()
    """The bytes between workers and aggregator."""

    def requeues(self, *, every_example: bool) -> bool:
        """Whether mini-batches of dropped gradients come back, where every example counts or not."""
        if self.dropped_batches is None:
            return every_example
        return self.dropped_batches is DroppedBatches.REQUEUE

    @property
    def steps(self) -> int:
        """H: mini-batches of a ticket."""
        return self.local_steps or 1

    @property
    def keeps_state(self) -> bool:
        """Whether what a worker sends depends on the tickets that it had before."""
        return self.steps > 1 and self.local_state != "Reset"

    @property
    def chooses(self) -> bool:
        """Whether the aggregator looks for a better split."""
        return self.choose not in (None, Choose.NEVER)

    @property
    def total(self) -> int:
        """N + b: workers that run."""
        return self.workers + self.backup_workers

    def in_force(self, required: int, backups: int) -> tuple[int, int]:
        """Return N and b by what the aggregator answers; by the spec while it says 0 for `required`.

        So it is in Async, too: one gradient makes an update there, which says nothing of the job's size.
        """
        if self.mode is Mode.ASYNC or not required:
            return self.workers, self.backup_workers
        return required, backups

    @model_validator(mode="after")
    def _few_enough(self) -> Self:
        if self.total > MOST_WORKERS:
            raise ValueError(
                f"workers {self.workers} and backupWorkers {self.backup_workers} are {self.total} together: "
                f"a job runs at most {MOST_WORKERS}"
            )
        return self

    @model_validator(mode="after")
    def _mode_fits(self) -> Self:
        if self.mode is not Mode.BACKUP_SYNC and self.backup_workers:
            raise ValueError(
                f"mode {self.mode} takes no backup workers: set backupWorkers to 0, not "
                f"{self.backup_workers}, or mode to BackupSync"
            )
        return self

    @model_validator(mode="after")
    def _staleness_fits(self) -> Self:
        if self.max_staleness is not None and self.mode is not Mode.ASYNC:
            raise ValueError(
                f"maxStaleness is for mode Async; mode {self.mode} never applies a stale gradient"
            )
        return self

    @model_validator(mode="after")
    def _choice_fits(self) -> Self:
        if self.choose not in (None, Choose.NEVER) and self.mode is not Mode.BACKUP_SYNC:
            raise ValueError(
                f"choose {self.choose} makes backup workers, and mode {self.mode} takes none: set mode to "
                "BackupSync, or choose to Never"
            )
        return self

    @model_validator(mode="after")
    def _steps_fit(self) -> Self:
        if self.steps > 1 and self.mode is Mode.ASYNC:
            raise ValueError(
                "localSteps need iterations, and mode Async has none: set mode to BackupSync or Sync "
                f"(localSteps is {self.steps})"
            )
        return self

    @model_validator(mode="after")
    def _outer_fits(self) -> Self:
        if self.outer_optimizer is not None and self.steps == 1:
            raise ValueError(
                "outerOptimizer steps after local steps: set localSteps above 1, or leave it out"
            )
        return self

    @model_validator(mode="after")
    def _state_fits(self) -> Self:
        if self.local_state is not None and self.steps == 1:
            raise ValueError(
                "localState is for local steps: set localSteps above 1, or leave it out "
                f"(it is {self.local_state})"
            )
        return self

    @model_validator(mode="after")
    def _minimum_fits(self) -> Self:
        if self.below_quorum.minimum > self.workers:
            raise ValueError(
                f"belowQuorum.minimum {self.below_quorum.minimum} must not exceed workers {self.workers}"
            )
        return self

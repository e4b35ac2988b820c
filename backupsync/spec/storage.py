"""The `checkpoint` and `trace` sections: what a job stores, and what it warm-starts from."""

import re
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Final, Literal, Self

from pydantic import Field, StringConstraints, ValidationInfo, field_validator, model_validator

from backupsync.analysis.best_and_mean_metrics import Direction
from backupsync.spec.pods import check_template
from backupsync.spec.validation import SpecModel

# Leaves space for "-worker-999-99" within the 63 characters of a DNS label (RFC 1123).
JobName = Annotated[
    str, StringConstraints(pattern=r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", min_length=1, max_length=45)
]
SIZE_PATTERN: Final = "^(0*[1-9][0-9]*([.][0-9]+)?|0*[.]0*[1-9][0-9]*)([KMGTPE]i|[kMGTPE])$"
"""A positive quantity with a unit. Kubernetes would read 10 as ten bytes, and 10m as a hundredth of one."""
DEFAULT_EVERY_ITERATIONS: Final = 100
"""The interval of a job that has neither field, not even by default, as in a stored trace or status."""


class WarmStartSpec(SpecModel):
    """The checkpoint or model from which a new job starts."""

    job: JobName | None = None
    """Name of the job whose checkpoint is used.
    On a cluster, that job must be in this namespace and have its checkpoints on its own claim; it may have
    been deleted since. The new job waits while it is still training, unless `iteration` is set and that claim
    is ReadWriteMany."""
    claim: str | None = Field(default=None, min_length=1, max_length=253)
    """On a cluster, a PersistentVolumeClaim in this namespace that holds checkpoints or a model."""
    path: str | None = Field(default=None, min_length=1, max_length=4096)
    """A checkpoint directory, a model.safetensors file, or an object store URL. With `claim`, the path is
    inside that volume. On a cluster without `claim`, it must be absolute and on a volume of the aggregator's
    pod template."""
    iteration: int | None = Field(default=None, ge=0)
    """The iteration of the checkpoint to start from; by default the latest. `backupsync checkpoints` lists
    those that a job has kept."""
    continue_: bool | None = Field(default=None, alias="continue")
    """Makes the job a branch, which also takes over the iteration, the optimizer, the EMA, and the position
    in the schedule and in the data. It may change what a resumed job may, and its length includes the
    source's iterations. It writes its own checkpoints, and leaves the source untouched."""

    @property
    def needs_checkpoint(self) -> bool:
        """Whether a model file cannot be the source."""
        return bool(self.continue_) or self.iteration is not None

    @model_validator(mode="after")
    def _one_source(self) -> Self:
        has_location = self.claim is not None or self.path is not None
        if (self.job is not None) == has_location:
            raise ValueError("set either the field `job`, or at least one of the fields `claim` and `path`")
        return self


class BestSpec(SpecModel):
    """The metric that selects the parameters saved as model-best.safetensors."""

    metric: str = Field(min_length=1, max_length=512)
    """Name of a metric that the program's `evaluate` returns."""
    direction: Direction
    """Whether lower (Minimize) or higher (Maximize) values are better."""


class CheckpointSpec(SpecModel):
    """Where and how often checkpoints are written."""

    unit_hints: ClassVar[Mapping[str, str]] = {
        "everyMinutes": "did you mean everySeconds? Multiply the value by 60",
        "everyHours": "did you mean everySeconds? Multiply the value by 3600",
        "keepEveryMinutes": "did you mean keepEverySeconds? Multiply the value by 60",
        "keepEveryHours": "did you mean keepEverySeconds? Multiply the value by 3600",
        "everySteps": "did you mean everyIterations?",
        "everyEpochs": "did you mean everyIterations? Multiply the value by the iterations of an epoch",
    }

    path: str | None = Field(default=None, min_length=1, max_length=4096)
    """Directory or object store URL (`s3://bucket/run`) for checkpoints and models. Locally it is relative to
    the working directory of `backupsync run`, and defaults to the job's state directory. On a cluster it is
    relative to the checkpoint volume, or absolute and on a volume of the aggregator's pod template."""
    from_: WarmStartSpec | None = Field(default=None, alias="from")
    """Warm-starts the job from an earlier job's parameters, and from its optimizer state if that is
    compatible. The iteration count, the schedule and the data start at 0, unless `continue` is set."""
    resume_from: str | None = Field(default=None, max_length=63, pattern=r"^[a-z0-9][a-z0-9-]*$")
    """On a cluster, the UID of an earlier job to continue, which may have been deleted since. This job takes
    over its checkpoints, with the iteration, the schedule and the position in the data. It needs the same
    name if they are on the job's claim, and otherwise the same `path`. To continue such a job in turn, keep
    the first job's UID. `submit --resume` sets it, and a local run ignores it."""
    resume_iteration: int | None = Field(default=None, ge=0)
    """Makes a resumed job go back to the checkpoint of this iteration, with its optimizer state, schedule and
    position in the data. The later checkpoints are abandoned, and deleted once the job has written a new one.
    Each value applies only once, so a restart or a later resume continues from the latest checkpoint. On a
    cluster it needs `resumeFrom`. `backupsync checkpoints` lists the iterations."""
    changed_data: Literal["Refuse", "Restart"] | None = None
    """What a resumed job or a branch does if its stream has changed, or it has a stream in place of a dataset
    or the reverse. Refuse, the default, fails the job and leaves the checkpoint as it is. Restart reads the
    new data from its start, with the same weights, optimizer and schedule. It also begins the current epoch
    again if a dataset has another length."""
    every_seconds: float | None = Field(default=None, gt=0)
    """Seconds between checkpoints, counted from the end of the previous one; by default 300, unless
    `everyIterations` is set. The current iteration completes first. If the aggregator fails, at most about
    this much training is lost, plus the time to write two checkpoints in the background. It can be edited
    while the job runs."""
    every_iterations: int | None = Field(default=None, ge=1, validate_default=True)
    """Iterations between checkpoints. With `everySeconds` as well, whichever comes first applies. If the
    aggregator fails, at most this many are lost, or twice as many during a background write. It can be edited
    while the job runs."""
    keep: int = Field(default=3, ge=1)
    """Number of most recent checkpoints to keep."""
    keep_every_seconds: float | None = Field(default=None, gt=0)
    """Also keeps a second series of `keep` checkpoints that are at least this many seconds apart, so that the
    job can go back further. With `keep: 3` and 10800, the oldest is six to nine hours old. The volume then
    needs room for twice as many checkpoints."""
    best: BestSpec | None = None
    """Also saves the parameters of the best evaluation so far."""
    retention: Literal["Retain", "Delete"] = "Retain"
    """Whether the checkpoints are kept (Retain) or removed (Delete) when the job is deleted."""
    storage: str | None = Field(default=None, max_length=32)
    """On a cluster, the size of the volume that keeps the checkpoints and the model, such as `10Gi`. It is
    short for a volumeClaimTemplate in the default StorageClass, which is ReadWriteOnce, or ReadWriteMany with
    program.resumes. A job that has no other place for its results gets the chart's `jobs.checkpointStorage`,
    25Gi by default. It can be raised at any time, which expands the volume if its StorageClass allows that. A
    local run ignores it."""
    volume_claim_template: dict[str, Any] | None = None
    """On a cluster, the PersistentVolumeClaim (metadata and spec) to create for the checkpoints. Use it
    instead of `storage` to choose a StorageClass or access modes. In a DDP job, the claim holds the working
    directory of worker 0, to which the other workers' files are copied at the end, or with ReadWriteMany that
    of all workers."""
    run_directory: str | None = Field(default=None, max_length=63, pattern=r"^[a-z0-9][a-z0-9-]*$")
    """In a DDP job, the name of the working directory on the checkpoint volume; by default the job's UID, or
    `resumeFrom`. `submit --replace` sets it to the earlier job's, and `backupsync checkpoints` lists the
    other directories. An earlier job's directory provides only its files: to continue a job, use
    `resumeFrom`."""

    @property
    def is_branch(self) -> bool:
        """Whether the job continues another one's checkpoint, with `from.continue`."""
        return self.from_ is not None and bool(self.from_.continue_)

    @field_validator("every_iterations")
    @classmethod
    def _default_without_seconds(cls, given: int | None, info: ValidationInfo) -> int | None:
        if given is None and info.data.get("every_seconds") is None:
            return DEFAULT_EVERY_ITERATIONS
        return given

    @field_validator("storage", mode="before")
    @classmethod
    def _is_a_size(cls, given: Any) -> Any:
        if given is None or (isinstance(given, str) and re.fullmatch(SIZE_PATTERN, given)):
            return given
        raise ValueError("must be a positive size with a Kubernetes unit, such as 500Mi, 10Gi or 1Ti")

    @field_validator("volume_claim_template")
    @classmethod
    def _is_a_claim(cls, given: dict[str, Any] | None) -> dict[str, Any] | None:
        return check_template("claim", given)


class TraceSpec(SpecModel):
    """The trace records the outcome of every gradient. Reports, plots and replays are built from it."""

    limit_mebibytes: int = Field(default=64, ge=0, le=1024 * 1024)
    """Maximum size of the trace in MiB; it never takes more than a quarter of the available storage. At the
    limit, the oldest records are summarized: reports and plots still cover the whole run, but a replay starts
    at a later checkpoint. 0 disables the trace and the report."""

    @property
    def limit_bytes(self) -> int:
        """The maximum size of the trace (`limitMebibytes`), in bytes."""
        return self.limit_mebibytes << 20

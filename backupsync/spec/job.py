"""The `BackupSyncJob` model, with its run policy and the rules that span several sections."""

import json
from collections.abc import Collection
from typing import Any, Final, Literal, Self

from pydantic import (
    Field,
    SerializerFunctionWrapHandler,
    ValidationInfo,
    ValidatorFunctionWrapHandler,
    field_serializer,
    field_validator,
    model_validator,
)
from pydantic.alias_generators import to_camel, to_snake

from backupsync.protocol.batch_ranges import BatchRange
from backupsync.spec import features
from backupsync.spec.aggregation import DEFAULT_OUTER_OPTIMIZER, AggregationSpec, SkipPolicy, Transport
from backupsync.spec.ddp import (
    LEFT_TO_SCRIPT,
    SECTIONS,
    DdpTrainingSpec,
    ScriptTrainingSpec,
    refuse_unused_fields,
)
from backupsync.spec.pods import (
    PROGRAM_VOLUME,
    RoleSpec,
    WorkerSpec,
    has_program_volume,
    program_config_map_in,
    program_mount_in,
    value_at,
)
from backupsync.spec.program import ProgramSpec
from backupsync.spec.storage import CheckpointSpec, JobName, TraceSpec
from backupsync.spec.store_urls import is_store_url, store_url_problem
from backupsync.spec.stragglers import StragglerMode, StragglerSpec
from backupsync.spec.training import OptimizerSpec, TrainingSpec
from backupsync.spec.validation import SpecModel
from backupsync.spec.worker_minimum import minimum_workers, threshold_cause, too_few_for_threshold

API_VERSION = "backupsync.dev/v1alpha1"
KIND = "BackupSyncJob"
AUTO_SHARDS_LABEL: Final = "backupsync.dev/auto-shards"
"""Says that the operator has chosen the number of shards, so a small model may leave some empty."""
DEFAULT_LABEL_PREFIX: Final = "defaults.backupsync.dev/"
"""With a field's path, a label in the manifest of a job's processes that marks the value as a default."""
# Metadata that the API server adds. It is ignored, so that the output of `kubectl get -o yaml` is valid.
SERVER_METADATA: Final = frozenset(
    {
        "creationTimestamp", "deletionGracePeriodSeconds", "deletionTimestamp", "finalizers", "generateName",
        "generation", "managedFields", "ownerReferences", "resourceVersion", "selfLink", "uid",
    }
)  # fmt: skip
_OUTER: Final = OptimizerSpec.model_validate(DEFAULT_OUTER_OPTIMIZER)


class RunPolicy(SpecModel):
    """Suspension, retries, deadlines and cleanup, as in a `batch/v1` Job."""

    suspend: bool = False
    """Stops all workers while true. When set back to false, training resumes from the checkpoint. A job
    that would lose its progress refuses, such as a DDP job without `program.resumes`."""
    suspend_grace_seconds: float = Field(default=60.0, gt=0)
    """Seconds that a suspension waits for the current iteration, or for an aggregator that does not answer.
    A checkpoint that is being written gets up to an hour more. The workers of a DDP job have this long to
    exit in a suspension, and before a restart unless a rank has crashed or hangs."""
    backoff_limit: int = Field(default=6, ge=0)
    """Number of crashes of one rank, or of the aggregator, that the job tolerates before it fails. The count
    resets after 10 minutes and 10 gradients of training. In a DDP job, it limits the number of restarts, and
    the count falls by one for every six hours of training. Evictions, preemptions and lost nodes do not
    count, unless a DDP job has not trained since its previous restart."""
    active_deadline_seconds: float | None = Field(default=None, gt=0)
    """Seconds that the job may run before it fails. Time spent suspended does not count."""
    after_loop_seconds: float | None = Field(default=None, gt=0)
    """Seconds that a script may keep running after training has ended. After that the job fails, but the
    model is kept. If unset, there is no limit."""
    hang_timeout_seconds: float | None = Field(default=None, ge=10)
    """In a DDP job, seconds that ranks may wait for a rank that is alive but stuck. After that all workers
    restart if program.resumes is set, and otherwise the job fails. It must exceed the script's longest
    evaluation or save. If unset, only the timeout of the script's process group applies."""
    ttl_seconds_after_finished: int | None = Field(default=None, ge=0)
    """Seconds after which a finished job is deleted. If unset, it is never deleted automatically."""
    clean_pod_policy: Literal["None", "Running", "All"] = "Running"
    """Which pods are deleted when the job finishes. With Running, the workers of a DDP job are only
    terminated, so that their logs remain."""
    managed_by: str | None = Field(default=None, min_length=1, max_length=63)
    """Name of another controller that manages this job. The BackupSync operator then ignores it."""
    node_lost_grace_seconds: float = Field(default=30.0, gt=0)
    """On a cluster, seconds after which the pods on an unreachable node are force-deleted and replaced."""
    pending_deadline_seconds: float = Field(default=3600.0, gt=0)
    """On a cluster, seconds that training may wait for pods that cannot start (unschedulable, missing image)
    before the job fails."""


class SecuritySpec(SpecModel):
    """Security of the connections to the aggregator. Joining is always authenticated with an HMAC."""

    encryption: Literal["None", "Curve"] = "None"
    """Curve encrypts and authenticates every message (CurveZMQ)."""


class _DdpTraining(dict[str, Any]):
    """The raw `training` section of a DDP job.

    Its type tells the field's validator so, which cannot see `program` if that is invalid.
    """


def _is_ddp(document: Any) -> bool:
    program = value_at(document, "program")
    fields = vars(program) if isinstance(program, ProgramSpec) else program
    return value_at(fields, "ddp") is True


class JobSpec(SpecModel):
    """The specification of a BackupSyncJob."""

    program: ProgramSpec
    """The training code to run. On a cluster, `configMap` is the shortest way to bring it into the pods."""
    aggregation: AggregationSpec
    """How many workers run, and how their gradients are combined into updates."""
    training: TrainingSpec
    """Training length, batch size, optimizer, schedule and evaluation.
    It is optional with program.ddp, where only threads may be set."""
    checkpoint: CheckpointSpec = CheckpointSpec()
    """Where and how often checkpoints are written."""
    trace: TraceSpec = TraceSpec()
    """Size limit of the trace, from which reports, plots and replays are built."""
    stragglers: StragglerSpec = StragglerSpec()
    """Detection and remediation of persistently slow workers."""
    run_policy: RunPolicy = RunPolicy()
    """Suspension, retries, deadlines and cleanup."""
    security: SecuritySpec = SecuritySpec()
    """Encryption of the traffic between the workers and the aggregator."""
    worker: WorkerSpec = WorkerSpec()
    """Process count and pod template of the workers."""
    aggregator: RoleSpec = RoleSpec()
    """Pod template of the aggregator."""
    shard: RoleSpec | None = None
    """Pod template of the shards, if aggregation.shards is Auto or above 1."""
    chief: RoleSpec | None = None
    """No longer supported: a new job that sets it is refused, with the upgrade step."""

    @property
    def has_mirrors(self) -> bool:
        """Whether each shard's parameters and optimizer state have a second copy on another shard."""
        return bool(self.aggregation.mirror_shards)

    @property
    def is_ddp(self) -> bool:
        """Whether the workers run a DistributedDataParallel script, without a parameter server."""
        return bool(self.program.ddp)

    @property
    def trusts_data(self) -> bool:
        """Whether a DDP rank may skip backward passes without a sampler that shuffles across the ranks."""
        return bool(self.program.shuffles) or self.aggregation.skip_policy is SkipPolicy.ITERATION_TIME

    @property
    def program_config_map(self) -> str | None:
        """The name of the ConfigMap from which new pods read the program, however the job mounts it."""
        archive = self.program.archive
        in_archive = None if archive is None else archive.config_map
        return self.program.config_map or in_archive or program_config_map_in(self.worker.template)

    @property
    def claim_template(self) -> dict[str, Any] | None:
        """The PVC template for the checkpoints, from `checkpoint.storage` or `volumeClaimTemplate`."""
        size = self.checkpoint.storage
        if size is None:
            return self.checkpoint.volume_claim_template
        # Every worker of a script that resumes must read its checkpoints.
        mode = "ReadWriteMany" if self.program.resumes else "ReadWriteOnce"
        return {"spec": {"accessModes": [mode], "resources": {"requests": {"storage": size}}}}

    @property
    def needs_init_container(self) -> bool:
        """Whether the pods that run user code need an init container, to install packages or unpack code."""
        return self.installs_packages or self.program.archive is not None

    @property
    def installs_packages(self) -> bool:
        """Whether the pods that run the user's code install BackupSync when they start."""
        return bool(self.worker.install_backup_sync or self.program.requirements)

    @property
    def reference_workers(self) -> int:
        """The number of gradients per update that the learning rate was tuned for."""
        return self.training.reference_workers or self.aggregation.workers

    @property
    def ticket_size(self) -> int:
        """The number of examples behind one gradient message, over all its local steps."""
        return self.training.batch_size * self.aggregation.steps

    @property
    def batch_sizes(self) -> range:
        """The batch sizes that a worker may get, ascending from `minBatchSize`, if set, to `batchSize`."""
        training = self.training
        step = training.accumulate * self.worker.process_count
        return range(training.min_batch_size or training.batch_size, training.batch_size + 1, step)

    def share_of(self, ticket: int) -> float:
        """Return the size of a mini-batch as a fraction of `batchSize`; always 1 without `minBatchSize`."""
        full = self.training.batch_size
        return BatchRange.of(ticket, full).size / full if self.training.min_batch_size else 1

    @property
    def has_program_optimizer(self) -> bool:
        """Whether the job trains with what `Program.optimizer` returns, and not with `training.optimizer`."""
        return self.training.optimizer is None

    @property
    def central_optimizer(self) -> OptimizerSpec | None:
        """The aggregator's optimizer, which with local steps is the outer one; None for the program's."""
        if self.aggregation.steps == 1:
            return self.training.optimizer
        return self.aggregation.outer_optimizer or _OUTER

    @property
    def may_share_memory(self) -> bool:
        """Whether processes on one host may exchange tensors through shared memory."""
        wire = self.aggregation.wire
        plain = not wire.compresses and self.security.encryption != "Curve"
        return wire.transport is Transport.AUTO and plain and not self.aggregation.shard_replicas

    @property
    def watched_metrics(self) -> dict[str, str]:
        """The metrics that the evaluation must return for `stopWhen` and `checkpoint.best`, by field."""
        rules = {"training.stopWhen": self.training.stop_when, "checkpoint.best": self.checkpoint.best}
        return {field: rule.metric for field, rule in rules.items() if rule is not None}

    @property
    def store_urls(self) -> dict[str, str]:
        """The object store URLs in the spec, keyed by field."""
        places = {
            "checkpoint.path": self.checkpoint.path,
            "checkpoint.from.path": self.checkpoint.from_.path if self.checkpoint.from_ else None,
            "training.initFrom": self.training.init_from,
        }
        return {field: place for field, place in places.items() if is_store_url(place)}

    @classmethod
    def optional_sections(cls, document: Any) -> tuple[str, ...]:
        """Return the sections, otherwise required, that the spec `document` may omit."""
        return ("training",) if _is_ddp(document) else ()

    @model_validator(mode="before")
    @classmethod
    def _add_optional_sections(cls, given: Any) -> Any:
        if not _is_ddp(given):
            return given
        fields = given.get("training", {})
        return given | {"training": _DdpTraining(fields)} if isinstance(fields, dict) else given

    @field_validator(*SECTIONS)
    @classmethod
    def _used_with_ddp(cls, section: Any, info: ValidationInfo) -> Any:
        program = info.data.get("program", section)
        if isinstance(program, ProgramSpec) and program.ddp:
            refuse_unused_fields(to_camel(info.field_name or ""), section)
        return section

    @field_validator("training", mode="wrap")
    @classmethod
    def _training_of_script(
        cls, given: Any, validate: ValidatorFunctionWrapHandler, info: ValidationInfo
    ) -> Any:
        is_ddp = isinstance(given, _DdpTraining) or _is_ddp(info.data)
        if not is_ddp or isinstance(given, DdpTrainingSpec):
            return validate(given)
        fields = given.model_dump(mode="json") if isinstance(given, TrainingSpec) else given
        return DdpTrainingSpec.model_validate_json(json.dumps(fields), strict=True)

    @field_serializer("training", mode="wrap")
    def _dump_training(self, training: TrainingSpec, dump: SerializerFunctionWrapHandler) -> Any:
        fields = dump(training)
        if not isinstance(training, ScriptTrainingSpec):
            return fields
        defaults = ScriptTrainingSpec()
        unused = {name for name in LEFT_TO_SCRIPT if getattr(training, name) == getattr(defaults, name)}
        return {name: value for name, value in fields.items() if to_snake(name) not in unused}

    @model_validator(mode="after")
    def _features_combine(self) -> Self:
        features.check_section("", self)
        return self

    @model_validator(mode="after")
    def _script_has_optimizer(self) -> Self:
        if self.program.script is not None and self.training.optimizer is None:
            raise ValueError(
                "training.optimizer is required for a script that calls backupsync.join(): set it, such as "
                "to {name: AdamW, lr: 0.001}, or write a Program with the method `optimizer`"
            )
        return self

    @model_validator(mode="after")
    def _min_batch_divides_evenly(self) -> Self:
        if (self.training.min_batch_size or 0) % self.batch_sizes.step:
            raise ValueError(
                f"training.minBatchSize ({self.training.min_batch_size}) must be a multiple of "
                f"worker.processes times training.accumulate ({self.batch_sizes.step}), because a worker "
                "splits each mini-batch evenly among its processes and accumulation steps"
            )
        return self

    @model_validator(mode="after")
    def _has_evaluations(self) -> Self:
        evaluation = self.training.evaluation
        if self.watched_metrics and not (evaluation.every_iterations or evaluation.every_epochs):
            raise ValueError(
                "training.stopWhen and checkpoint.best need evaluations: set "
                "training.evaluation.everyIterations or everyEpochs"
            )
        return self

    @model_validator(mode="after")
    def _batch_divides_evenly(self) -> Self:
        processes = self.worker.process_count
        training = self.training
        splits = processes > 1 and not isinstance(training, ScriptTrainingSpec)
        if splits and training.batch_size % (processes * training.accumulate):
            raise ValueError(
                f"worker.processes ({processes}) times training.accumulate ({training.accumulate}) must "
                f"divide training.batchSize ({training.batch_size}), because a worker splits each "
                "mini-batch evenly among its processes and accumulation steps"
            )
        return self

    @model_validator(mode="after")
    def _device_per_process(self) -> Self:
        if self.worker.processes not in (None, 1) and ":" in self.training.device:
            raise ValueError(
                "training.device names a single GPU, but each process of a worker (worker.processes) needs "
                f"its own: set device to auto (it is {self.training.device})"
            )
        return self

    @model_validator(mode="after")
    def _one_program_volume(self) -> Self:
        name = self.program.config_map
        if name is None:
            return self
        if path := program_mount_in(self.worker.template):
            raise ValueError(
                f"program.configMap ({name}) is short for a volume at /program, but worker.template also has "
                f"a volumeMount at {path}: remove configMap, or that mount and its volume"
            )
        if has_program_volume(self.worker.template):
            raise ValueError(
                f"program.configMap ({name}) is short for a volume named {PROGRAM_VOLUME}, which "
                "worker.template also has: remove configMap, or remove or rename that volume"
            )
        return self

    @model_validator(mode="after")
    def _one_warm_start(self) -> Self:
        if self.training.init_from is not None and self.checkpoint.from_ is not None:
            raise ValueError("training.initFrom and checkpoint.from both name initial weights: set only one")
        return self


class Metadata(SpecModel):
    """The Kubernetes object metadata that the job uses. Fields added by the API server are ignored."""

    name: JobName
    """Name of the job: at most 45 lower-case letters, digits and dashes."""
    namespace: str | None = None
    """Namespace of the job on a cluster."""
    labels: dict[str, str] = {}
    """Labels, which are copied to every pod."""
    annotations: dict[str, str] = {}
    """Annotations, which are copied to every pod."""

    @model_validator(mode="before")
    @classmethod
    def _drop_server_metadata(cls, given: Any) -> Any:
        return _without(given, SERVER_METADATA)


class BackupSyncJob(SpecModel):
    """A training job with N workers and b backup workers."""

    api_version: Literal["backupsync.dev/v1alpha1"]
    """Always `backupsync.dev/v1alpha1`."""
    kind: Literal["BackupSyncJob"]
    """Always `BackupSyncJob`."""
    metadata: Metadata
    """Name, namespace, labels and annotations of the job."""
    spec: JobSpec
    """The desired state of the job."""

    @model_validator(mode="before")
    @classmethod
    def _drop_status(cls, given: Any) -> Any:
        return _without(given, {"status"})

    def is_default(self, path: str) -> bool:
        """Whether the value of the field at `path` below `spec` was chosen by `defaults.resolve`."""
        return DEFAULT_LABEL_PREFIX + path in self.metadata.labels

    @property
    def has_auto_shards(self) -> bool:
        """Whether the manifest says `shards: Auto`, even if the operator has replaced that by a number."""
        return self.spec.aggregation.shards == "Auto" or self.metadata.labels.get(AUTO_SHARDS_LABEL) == "true"


class NewJobSpec(JobSpec):
    """The specification of a job that is being created."""

    @model_validator(mode="after")
    def _enough_peers(self) -> Self:
        mode = self.stragglers.mode
        total = self.aggregation.total
        needed = minimum_workers(self.stragglers, self.program, self.aggregation)
        if mode is StragglerMode.OBSERVE or total >= needed:
            return self
        cause = threshold_cause(self.stragglers, self.program, self.aggregation)
        if cause is None or total == 1:  # any manifest may be tried with one worker, and the planner warns
            return self
        raise ValueError(too_few_for_threshold(cause) % (mode, self.stragglers.minimum_peers, needed, total))

    @model_validator(mode="after")
    def _valid_store_urls(self) -> Self:
        for field, address in self.store_urls.items():
            if problem := store_url_problem(address):
                raise ValueError(f"{field} {problem}")
        return self


class NewJob(BackupSyncJob):
    """A job that is being created, for which settings that can never take effect are errors.

    An existing job may reach such a state, for example by `kubectl scale`. It keeps training, and the health
    of its workers reports what is missing. The CRD makes the same distinction.
    """

    spec: NewJobSpec
    """The desired state of the job."""


def _without(given: Any, names: Collection[str]) -> Any:
    """Return the dict `given` without the keys `names`; anything else is left for validation to reject."""
    if not isinstance(given, dict):
        return given
    return {name: value for name, value in given.items() if name not in names}

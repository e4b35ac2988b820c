"""The `BackupSyncJob` model, with the sections for program, checkpoints, run policy and pods."""

import json
import re
from collections.abc import Collection
from typing import Annotated, Any, Final, Literal, Self

from pydantic import (
    Field,
    SerializerFunctionWrapHandler,
    StringConstraints,
    ValidationInfo,
    ValidatorFunctionWrapHandler,
    WithJsonSchema,
    field_serializer,
    field_validator,
    model_validator,
)
from pydantic.alias_generators import to_camel, to_snake

from backupsync.best_and_mean_metrics import Direction
from backupsync.checkpoints.object_store import is_store_url, store_url_problem
from backupsync.spec.aggregation import DEFAULT_OUTER_OPTIMIZER, AggregationSpec, Choose, Mode, Transport
from backupsync.spec.ddp import SECTIONS, DdpTrainingSpec, refuse_unused_fields
from backupsync.spec.stragglers import StragglerMode, StragglerSpec
from backupsync.spec.training import OWNED_BY_SCRIPT, ChiefTrainingSpec, OptimizerSpec, Scaling, TrainingSpec
from backupsync.spec.validation import SpecModel

GPU_RESOURCES: Final = ("nvidia.com/gpu", "amd.com/gpu")
API_VERSION = "backupsync.dev/v1alpha1"
KIND = "BackupSyncJob"
_VERSION = r"(===?|[<>]=?|[~!]=) *[\w.*+-]+"
_REQUIREMENT = re.compile(
    rf"[A-Za-z0-9][\w.-]*(\[[\w, .-]+\])? *({_VERSION}( *, *{_VERSION})*|@ *[^\s;]+)?( *;.+)?"
    r"|(\.{0,2}/|[a-z][a-z+]*://)\S+"
)
"""A name with extras, versions or a URL, and markers; or a path or URL alone."""
# Leaves space for "-worker-999-99" within the 63 characters of a DNS label (RFC 1123).
JobName = Annotated[
    str, StringConstraints(pattern=r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", min_length=1, max_length=45)
]
# Metadata that the API server adds. It is ignored, so that the output of `kubectl get -o yaml` is valid.
SERVER_METADATA: Final = frozenset(
    {
        "creationTimestamp", "deletionGracePeriodSeconds", "deletionTimestamp", "finalizers", "generateName",
        "generation", "managedFields", "ownerReferences", "resourceVersion", "selfLink", "uid",
    }
)  # fmt: skip
_MAX_PROCESSES: Final = 64
_NUMBER_OR_AUTO: Final = WithJsonSchema(
    {
        "oneOf": [{"type": "integer", "minimum": 1, "maximum": _MAX_PROCESSES}, {"const": "Auto"}],
        "x-kubernetes-int-or-string": True,  # the only union that a CRD allows
    }
)
_OUTER: Final = OptimizerSpec.model_validate(DEFAULT_OUTER_OPTIMIZER)


def gpus_in(template: dict[str, Any] | None) -> int:
    """Return the GPU limit of the `worker` container; 0 if it has none or the template is malformed."""
    containers = _at(template, "spec", "containers")
    for container in containers if isinstance(containers, list) else ():
        if _at(container, "name") == "worker":
            limits = (str(_at(container, "resources", "limits", name)) for name in GPU_RESOURCES)
            return sum(int(limit) for limit in limits if limit.isdecimal())
    return 0


def _at(found: Any, *keys: str) -> Any:
    for key in keys:
        found = found.get(key) if isinstance(found, dict) else None
    return found


class ProgramSpec(SpecModel):
    """The training code: a Program class that workers import, or a script with its own training loop."""

    entrypoint: str | None = Field(
        default=None, max_length=512, pattern=r"^[A-Za-z_][A-Za-z0-9_.]*:[A-Za-z_][A-Za-z0-9_]*$"
    )
    """A Program as `module:Class`, importable from the manifest's directory or from the image."""
    script: str | None = Field(default=None, min_length=1, max_length=4096)
    """Path of a Python script with its own training loop. It is relative to the manifest or, on a cluster, to
    the worker's working directory."""
    module: str | None = Field(default=None, max_length=512, pattern=r"^\w[\w-]*(\.\w[\w-]*)*$")
    """With ddp, a module such as `package.train` to run instead of a script, as `python -m` does."""
    ddp: bool | None = None
    """Runs a DistributedDataParallel script unchanged, as torchrun would on N + b nodes. Up to b late workers
    skip their backward pass, and there is no parameter server."""
    resumes: bool | None = None
    """With ddp, declares that the script resumes from its own checkpoints when it is started again. A lost or
    slow worker can then be replaced, which restarts all workers. On a cluster, they must share a volume."""
    chief: bool | None = None
    """Runs one more copy of the script, the chief, which receives the mean gradient and runs the script's own
    optimizer, scheduler, evaluation and saving. Use it with Transformers, Lightning or
    `backupsync.backward()`. Without it or ddp, the script calls `backupsync.join()` and `training` is
    required."""
    args: dict[str, Any] = {}
    """Keyword arguments for the Program class. A script reads them from `session.args`."""
    argv: list[str] | None = None
    """Command-line arguments (`sys.argv[1:]`) for the script or the Program's module, such as `["--lr",
    "0.1"]`. They do not pass through a shell."""
    requirements: list[str] | None = None
    """On a cluster, packages that pip installs when the pod of a worker or chief starts, such as
    `["transformers==4.57.1", "peft"]`. The image's torch is kept. A local run installs nothing."""

    @field_validator("requirements", mode="before")
    @classmethod
    def _pip_requirements(cls, given: Any) -> Any:
        if isinstance(given, str):
            raise ValueError('must be a list with one string for each package, such as ["timm", "peft"]')  # noqa: TRY004 -- pydantic's
        for item in given if isinstance(given, list) else ():
            if not (isinstance(item, str) and _REQUIREMENT.fullmatch(item)):
                raise ValueError(
                    f'{item!r} is not a requirement such as "peft>=0.15"; list each package by itself, and '
                    "set pip's options as variables, such as PIP_INDEX_URL, in the worker's template"
                )
        return given

    @field_validator("argv", mode="before")
    @classmethod
    def _strings(cls, given: Any) -> Any:
        if isinstance(given, str):
            raise ValueError('must be a list with one string for each argument, such as ["--lr", "0.1"]')  # noqa: TRY004 -- pydantic's
        for item in given if isinstance(given, list) else ():
            if not isinstance(item, str):
                raise ValueError(f"every argument must be a string, and {item!r} is not: put it in quotes")  # noqa: TRY004
        return given

    @model_validator(mode="after")
    def _entrypoint_or_script(self) -> Self:
        if not self.ddp and self.module is None and (self.entrypoint is None) == (self.script is None):
            raise ValueError("set exactly one of entrypoint (module:Class) and script (path)")
        return self

    @model_validator(mode="after")
    def _script_or_module(self) -> Self:
        if self.ddp and (self.entrypoint is not None or (self.script is None) == (self.module is None)):
            raise ValueError("with ddp, set exactly one of script (path) and module, and no entrypoint")
        return self

    @model_validator(mode="after")
    def _module_needs_ddp(self) -> Self:
        if self.module is not None and not self.ddp:
            raise ValueError("module requires ddp: set ddp to true, or set script instead of module")
        return self

    @model_validator(mode="after")
    def _resumes_needs_ddp(self) -> Self:
        if self.resumes and not self.ddp:
            raise ValueError("resumes requires ddp: set ddp to true, or remove resumes")
        return self

    @model_validator(mode="after")
    def _chief_runs_a_script(self) -> Self:
        if self.chief and self.entrypoint is not None:
            raise ValueError("a chief runs a script: set script instead of entrypoint, or remove chief")
        return self

    @model_validator(mode="after")
    def _chief_has_no_args(self) -> Self:
        if self.chief and self.args:
            raise ValueError("a script with a chief cannot read args: pass its command line in argv instead")
        return self


class WarmStartSpec(SpecModel):
    """The checkpoint or model from which a new job warm-starts."""

    job: JobName | None = None
    """Name of a job whose last checkpoint is used.
    On a cluster, that job must be in this namespace and have a volumeClaimTemplate; it may have been deleted
    since. The new job waits while it is still training."""
    claim: str | None = Field(default=None, min_length=1, max_length=253)
    """On a cluster, a PersistentVolumeClaim in this namespace that holds checkpoints or a model."""
    path: str | None = Field(default=None, min_length=1, max_length=4096)
    """A checkpoint directory, a model.safetensors file, or an object store URL. With `claim`, the path is
    inside that volume. On a cluster without `claim`, it must be absolute and on a volume of the aggregator's
    pod template."""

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

    path: str | None = Field(default=None, min_length=1, max_length=4096)
    """Directory or object store URL (`s3://bucket/run`) for checkpoints and models. Locally it is relative to
    the working directory of `backupsync run`, and defaults to the job's state directory. On a cluster it is
    relative to the checkpoint volume, or absolute and on a volume of the aggregator's pod template."""
    from_: WarmStartSpec | None = Field(default=None, alias="from")
    """Warm-starts the job from an earlier job's parameters, and from its optimizer state if that is
    compatible. The iteration count and the schedule start at 0."""
    every_iterations: int = Field(default=100, ge=1)
    """Iterations between checkpoints. At most this many are lost if the aggregator fails."""
    keep: int = Field(default=3, ge=1)
    """Number of most recent checkpoints to keep."""
    best: BestSpec | None = None
    """Also saves the parameters of the best evaluation so far."""
    retention: Literal["Retain", "Delete"] = "Retain"
    """Whether the checkpoints are kept (Retain) or removed (Delete) when the job is deleted."""
    volume_claim_template: dict[str, Any] | None = None
    """On a cluster, the PersistentVolumeClaim (metadata and spec) to create for the checkpoints. Without it
    or a volume at `path`, checkpoints are lost with the aggregator's pod. In a job with a chief, it holds the
    chief's working directory. In a DDP job it holds that of worker 0, or with ReadWriteMany of all workers.
    """

    @field_validator("volume_claim_template")
    @classmethod
    def _is_a_claim(cls, given: dict[str, Any] | None) -> dict[str, Any] | None:
        return _check_template("claim", given)


class TraceSpec(SpecModel):
    """The trace records the outcome of every gradient. Reports, plots and replays are built from it."""

    limit_mebibytes: int = Field(default=64, ge=0, le=1024 * 1024)
    """Maximum size of the trace in MiB; it never takes more than a quarter of the available storage. At the
    limit, the oldest records are summarized: reports and plots still cover the whole run, but a replay starts
    at a later checkpoint. 0 disables the trace and the report."""

    @property
    def limit_bytes(self) -> int:
        """The limit in bytes."""
        return self.limit_mebibytes << 20


class RunPolicy(SpecModel):
    """Suspension, retries, deadlines and cleanup, as in a `batch/v1` Job."""

    suspend: bool = False
    """Stops all workers while true. When set back to false, training resumes from the checkpoint."""
    suspend_grace_seconds: float = Field(default=60.0, gt=0)
    """Seconds to wait for the checkpoint when the job is suspended. The workers of a DDP job always have
    this long to exit after SIGTERM."""
    backoff_limit: int = Field(default=6, ge=0)
    """Number of crashes of one rank, or of the aggregator, that the job tolerates before it fails. The count
    resets after 10 minutes and 10 gradients of training. In a DDP job, it limits the total number of
    restarts, whatever their cause."""
    active_deadline_seconds: float | None = Field(default=None, gt=0)
    """Seconds that the job may run before it fails. Time spent suspended does not count."""
    after_loop_seconds: float | None = Field(default=None, gt=0)
    """Seconds that a script may keep running after training has ended. After that the job fails, but the
    model is kept. If unset, there is no limit."""
    ttl_seconds_after_finished: int | None = Field(default=None, ge=0)
    """Seconds after which a finished job is deleted. If unset, it is never deleted automatically."""
    clean_pod_policy: Literal["None", "Running", "All"] = "Running"
    """Which pods are deleted when the job finishes."""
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


class RoleSpec(SpecModel):
    """The pod template of one role. BackupSync runs in the container named after the role."""

    template: dict[str, Any] | None = None
    """A PodTemplateSpec (metadata and spec), all of which is passed on to the pods."""

    @field_validator("template")
    @classmethod
    def _is_a_pod_template(cls, given: dict[str, Any] | None) -> dict[str, Any] | None:
        return _check_template("pod", given)


class WorkerSpec(RoleSpec):
    """The workers' process count and pod template. BackupSync runs in the container named `worker`."""

    processes: Annotated[int | Literal["Auto"], _NUMBER_OR_AUTO] | None = None
    """Number of processes per worker, from 1 to 64. They share its mini-batch and use one GPU each. Auto
    starts one for each GPU that the template requests. Defaults to 1, whatever the number of GPUs."""
    install_backup_sync: bool | None = None
    """Installs BackupSync when the pod of a worker or chief starts, so that the template can name any image
    with Python 3.11 to 3.13 and torch 2.6 or newer. An init container brings the packages, so no network is
    needed. program.requirements implies it."""

    @property
    def process_count(self) -> int:
        """The number of processes, with Auto resolved."""
        return (gpus_in(self.template) if self.processes == "Auto" else self.processes) or 1

    @model_validator(mode="before")
    @classmethod
    def _accept_role_spec(cls, given: Any) -> Any:
        """Accept a plain `RoleSpec` from programs that build a job in Python."""
        return given.model_dump(exclude_unset=True) if type(given) is RoleSpec else given

    @field_validator("processes", mode="before")
    @classmethod
    def _number_or_auto(cls, given: Any) -> Any:
        if given in (None, "Auto") or (type(given) is int and 1 <= given <= _MAX_PROCESSES):
            return given
        raise ValueError(f"must be Auto, or a number from 1 to {_MAX_PROCESSES}")


class _Optional(dict[str, Any]):
    """Marks an optional section, whose validator cannot see `program` if that is invalid."""

    model: type[TrainingSpec]


def _training_model(document: Any) -> type[TrainingSpec] | None:
    """Return the model of `training` if this spec leaves the optimizer to its script."""
    program = _at(document, "program")
    fields = vars(program) if isinstance(program, ProgramSpec) else program
    if _at(fields, "ddp") is True:
        return DdpTrainingSpec
    return ChiefTrainingSpec if _at(fields, "chief") is True else None


class JobSpec(SpecModel):
    """The specification of a BackupSyncJob."""

    program: ProgramSpec
    """The training code to run."""
    aggregation: AggregationSpec
    """How many workers run, and how their gradients are combined into updates."""
    training: TrainingSpec
    """Training length, batch size, optimizer, schedule and evaluation.
    It is optional with program.chief, where only seed, threads, clipNorm, deterministic and frozenParameters
    may be set, and with program.ddp, where only threads may."""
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
    """Pod template of the shards, if aggregation.shards is above 1."""
    chief: RoleSpec | None = None
    """Pod template of the chief, if program.chief is true. It is merged over the workers' template."""

    @property
    def has_chief(self) -> bool:
        """Whether the script's own optimizer, in a chief, applies the updates."""
        return bool(self.program.chief)

    @property
    def is_ddp(self) -> bool:
        """Whether the workers run a DistributedDataParallel script, without a parameter server."""
        return bool(self.program.ddp)

    @property
    def script_owns_state(self) -> bool:
        """Whether the script runs its own optimizer and writes its own checkpoints."""
        return self.has_chief or self.is_ddp

    @property
    def installs_packages(self) -> bool:
        """Whether the pods of workers and the chief install BackupSync when they start."""
        return bool(self.worker.install_backup_sync or self.program.requirements)

    @property
    def reference_workers(self) -> int:
        """The N that the learning rate was tuned for."""
        return self.training.reference_workers or self.aggregation.workers

    @property
    def ticket_size(self) -> int:
        """The number of examples per ticket."""
        return self.training.batch_size * self.aggregation.steps

    @property
    def central_optimizer(self) -> OptimizerSpec:
        """The optimizer that the aggregator runs."""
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
    def watched(self) -> dict[str, str]:
        """The metrics that evaluations must return, keyed by the field that needs each."""
        rules = {"training.stopWhen": self.training.stop_when, "checkpoint.best": self.checkpoint.best}
        return {field: rule.metric for field, rule in rules.items() if rule is not None}

    @property
    def addresses(self) -> dict[str, str]:
        """The object store URLs in the spec, keyed by field."""
        places = {
            "checkpoint.path": self.checkpoint.path,
            "checkpoint.from.path": self.checkpoint.from_.path if self.checkpoint.from_ else None,
            "training.initFrom": self.training.init_from,
        }
        return {field: place for field, place in places.items() if is_store_url(place)}

    @classmethod
    def optional_sections(cls, document: Any) -> tuple[str, ...]:
        """Return the required sections that this document may omit or fill in only partly."""
        return ("training",) if _training_model(document) else ()

    @model_validator(mode="before")
    @classmethod
    def _add_optional_sections(cls, given: Any) -> Any:
        model = _training_model(given)
        if model is None or not isinstance(fields := given.get("training", {}), dict):
            return given
        training = _Optional(fields)
        training.model = model
        return given | {"training": training}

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
        model = given.model if isinstance(given, _Optional) else _training_model(info.data)
        if model is None or isinstance(given, model):
            return validate(given)
        fields = given.model_dump(mode="json") if isinstance(given, TrainingSpec) else given
        return model.model_validate_json(json.dumps(fields), strict=True)

    @field_serializer("training", mode="wrap")
    def _dump_training(self, training: TrainingSpec, dump: SerializerFunctionWrapHandler) -> Any:
        fields = dump(training)
        if not self.script_owns_state:
            return fields
        return {name: value for name, value in fields.items() if to_snake(name) not in OWNED_BY_SCRIPT}

    @model_validator(mode="after")
    def _chief_is_synchronous(self) -> Self:
        if self.has_chief and self.aggregation.mode is Mode.ASYNC:
            raise ValueError(
                "program.chief cannot be used with mode Async, because the script steps once per mean "
                "gradient: set aggregation.mode to BackupSync or Sync"
            )
        return self

    @model_validator(mode="after")
    def _chief_takes_every_step(self) -> Self:
        if self.has_chief and self.aggregation.steps > 1:
            raise ValueError(
                "program.chief cannot be used with local steps, because only the chief has an optimizer: "
                f"remove aggregation.localSteps (it is {self.aggregation.steps})"
            )
        return self

    @model_validator(mode="after")
    def _chief_keeps_its_batch(self) -> Self:
        if self.has_chief and self.aggregation.choose is Choose.ADAPT:
            raise ValueError(
                "program.chief cannot be used with `choose: Adapt`, because the script's epochs and schedule "
                "depend on the number of workers: set aggregation.choose to Recommend"
            )
        return self

    @model_validator(mode="after")
    def _chief_writes_checkpoints(self) -> Self:
        own, default = self.checkpoint, CheckpointSpec()
        settings = (own.from_, own.best, own.every_iterations, own.keep)
        if self.has_chief and settings != (None, None, default.every_iterations, default.keep):
            raise ValueError(
                "with program.chief, the script loads and saves its own checkpoints: remove checkpoint.from, "
                "checkpoint.best, checkpoint.everyIterations and checkpoint.keep"
            )
        return self

    @model_validator(mode="after")
    def _has_evaluations(self) -> Self:
        evaluation = self.training.evaluation
        if self.watched and not (evaluation.every_iterations or evaluation.every_epochs):
            raise ValueError(
                "training.stopWhen and checkpoint.best need evaluations: set "
                "training.evaluation.everyIterations or everyEpochs"
            )
        return self

    @model_validator(mode="after")
    def _no_scaling_with_local_steps(self) -> Self:
        if self.aggregation.steps > 1 and self.training.scaling is not Scaling.NONE:
            raise ValueError(
                "training.scaling cannot be used with localSteps, where each step uses one worker's "
                f"mini-batch: set training.scaling to None (it is {self.training.scaling})"
            )
        return self

    @model_validator(mode="after")
    def _batch_divides_evenly(self) -> Self:
        processes, training = self.worker.process_count, self.training
        splits = processes > 1 and not self.script_owns_state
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


class NewJobSpec(JobSpec):
    """The specification of a job that is being created."""

    @model_validator(mode="after")
    def _enough_peers(self) -> Self:
        mode, peers = self.stragglers.mode, self.stragglers.minimum_peers
        if mode is not StragglerMode.OBSERVE and self.aggregation.total <= peers:
            raise ValueError(
                f"stragglers.mode {mode} can never act: comparing a worker with minimumPeers ({peers}) "
                f"others needs {peers + 1} workers, but workers + backupWorkers is "
                f"{self.aggregation.total}; lower minimumPeers (the minimum is 2), or set mode to Observe"
            )
        return self

    @model_validator(mode="after")
    def _valid_addresses(self) -> Self:
        for field, address in self.addresses.items():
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


def _check_template(kind: str, given: dict[str, Any] | None) -> dict[str, Any] | None:
    """Check the top-level shape of a template; the API server validates the contents."""
    if stray := sorted(str(key) for key in (given or {}).keys() - {"metadata", "spec"}):
        raise ValueError(f"a {kind} template may only contain metadata and spec, not {', '.join(stray)}")
    for part, inside in (given or {}).items():
        if not isinstance(inside, dict):
            raise ValueError(f"{part} of a {kind} template must be a mapping")  # noqa: TRY004 -- pydantic's
    return given


def _without(given: Any, names: Collection[str]) -> Any:
    """Remove keys from a mapping; leave other values for validation to reject."""
    return {k: v for k, v in given.items() if k not in names} if isinstance(given, dict) else given

"""`spec.training`: training length, batch size, optimizer, schedule, evaluation and device."""

from enum import StrEnum
from typing import Annotated, Any, Final, Literal, Self

from pydantic import ConfigDict, Field, model_validator

from backupsync.analysis.best_and_mean_metrics import Direction
from backupsync.protocol.batch_ranges import MAX_BATCH_SIZE
from backupsync.spec.validation import SpecModel

ELEMENTWISE: Final = frozenset(
    {"ASGD", "Adadelta", "Adagrad", "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Rprop", "SGD"}
)
"""Optimizers that update each element independently, so that a tensor can be stepped in slices."""


class Scaling(StrEnum):
    """How the learning rate scales with k, the number of accepted gradients in an update."""

    NONE = "None"
    LINEAR = "Linear"  # 0.045·N in Chen et al.
    SQRT = "Sqrt"
    ADAPTIVE = "Adaptive"


class ParameterGroup(SpecModel):
    """Optimizer arguments for the parameters whose names match. The first matching group applies."""

    model_config = ConfigDict(extra="allow")
    __pydantic_extra__: dict[str, Any]

    match: list[Annotated[str, Field(max_length=1024)]] = Field(min_length=1, max_length=1000)
    """Glob patterns for parameter names, such as `*.bias` or `norm*`."""
    name: str | None = Field(default=None, max_length=128)
    """A different `torch.optim` class for this group, such as AdamW alongside Muon, which only trains
    matrices. It inherits only the learning rate."""

    @property
    def overrides(self) -> dict[str, Any]:
        """The optimizer's keyword arguments for this group."""
        return dict(self.__pydantic_extra__)


class OptimizerSpec(SpecModel):
    """The name of a `torch.optim` class, and its keyword arguments."""

    model_config = ConfigDict(extra="allow")
    __pydantic_extra__: dict[str, Any]

    name: str = Field(default="SGD", max_length=128)
    """Class name in `torch.optim`, such as SGD, AdamW or RMSprop."""
    lr: float = Field(gt=0)
    """Learning rate. In `training.optimizer`, it is the rate for referenceWorkers workers."""
    groups: list[ParameterGroup] = Field(default=[], max_length=1000)
    """Parameter groups with different arguments, such as no weight decay for norms and biases."""

    @property
    def keywords(self) -> dict[str, Any]:
        """The optimizer's keyword arguments other than `lr`."""
        return dict(self.__pydantic_extra__)


def steps_elementwise(spec: OptimizerSpec) -> bool:
    """Whether every group's optimizer updates each element alone, so that slices can be stepped apart."""
    return {spec.name, *(group.name or spec.name for group in spec.groups)} <= ELEMENTWISE


class ScheduleSpec(SpecModel):
    """The name of a `torch.optim.lr_scheduler` class, and its keyword arguments.

    `T_max`, `total_steps` and the `total_iters` of a decaying schedule default to the length of the job, and
    follow it if the job resumes with a different length. One scheduler step is one update with
    referenceWorkers gradients. Scaling a job keeps its schedule: if the job ends by iterations, each
    iteration advances it equally; otherwise it advances by the gradients applied. `SequentialLR` and
    `ChainedScheduler` take a list of schedules in `schedulers`.

    These schedules of Transformers also work: `get_constant_schedule_with_warmup`,
    `get_linear_schedule_with_warmup`, `get_cosine_schedule_with_warmup`,
    `get_cosine_with_min_lr_schedule_with_warmup`, `get_cosine_with_hard_restarts_schedule_with_warmup`,
    `get_polynomial_decay_schedule_with_warmup`, `get_inverse_sqrt_schedule`, and `get_wsd_schedule` for
    warm-up/stable/decay. Their `num_warmup_steps` and `num_decay_steps` are fractions of the job if they are
    below 1. All other numbers of steps must be whole.

    A list in `max_lr`, `base_lr`, `max_momentum` or `base_momentum` begins with the parameters that match
    no group, and continues with `optimizer.groups`. To confirm that order, one of the lists must repeat the
    groups' own rates or momenta.
    """

    model_config = ConfigDict(extra="allow")
    __pydantic_extra__: dict[str, Any]

    name: str = Field(max_length=128)
    """Scheduler name, such as CosineAnnealingLR, OneCycleLR, StepLR or get_linear_schedule_with_warmup."""

    @property
    def keywords(self) -> dict[str, Any]:
        """The scheduler's keyword arguments."""
        return dict(self.__pydantic_extra__)


class WarmupSpec(SpecModel):
    """Linear warm-up of the learning rate at the start of training."""

    unit_hints = dict.fromkeys(
        ("iterations", "steps", "epochs"),
        "did you mean examples? One iteration has training.batchSize × aggregation.workers examples",
    )

    examples: int = Field(ge=1)
    """Number of training examples over which the learning rate rises to its full value."""
    start_factor: float = Field(default=0.0, ge=0, lt=1)
    """Initial learning rate, as a fraction of the full rate."""


class EvaluationSpec(SpecModel):
    """When one worker evaluates a copy of the parameters, or of their moving average."""

    every_iterations: int = Field(default=0, ge=0)
    """Iterations between evaluations; 0 evaluates only at the end."""
    every_epochs: int | None = Field(default=None, ge=1)
    """Epochs between evaluations. The dataset must have a length."""
    deadline_seconds: float | None = Field(default=None, gt=0)
    """Seconds after which an evaluation is aborted. It then has no result for `stopWhen` or
    `checkpoint.best`. If unset, there is no limit."""


class StopSpec(SpecModel):
    """Early stopping: the job succeeds as soon as an evaluation meets one of these conditions."""

    metric: str = Field(min_length=1, max_length=512)
    """Name of a metric that the program's `evaluate` returns."""
    below: float | None = None
    """Stop when the metric is below this value."""
    above: float | None = None
    """Stop when the metric is above this value."""
    no_better_for: int | None = Field(default=None, ge=1)
    """Stop after this many consecutive evaluations without an improvement."""
    direction: Direction | None = None
    """With noBetterFor, whether lower (Minimize) or higher (Maximize) values are better."""
    by: float | None = Field(default=None, ge=0)
    """With noBetterFor, the amount that an improvement must exceed to count."""

    @model_validator(mode="after")
    def _one_condition(self) -> Self:
        if (self.below, self.above, self.no_better_for) == (None, None, None):
            raise ValueError("set at least one of the fields `below`, `above` and `noBetterFor`")
        return self

    @model_validator(mode="after")
    def _has_direction(self) -> Self:
        if self.no_better_for is not None and self.direction is None:
            raise ValueError(
                "noBetterFor needs the field `direction`: set it to Minimize for a loss, or to Maximize "
                "for an accuracy"
            )
        return self


PREFETCH_FACTOR: Final = 2
"""How many mini-batches a worker reads ahead for each of its loader processes, as a `DataLoader` does."""


class LoaderSpec(SpecModel):
    """Data loader settings of each worker."""

    workers: int = Field(default=0, ge=0, le=64)
    """Number of loader processes. Each prefetches two batches. 0 loads them in the worker process."""
    pin_memory: bool = True
    """Whether to use pinned memory for batches when the device is a GPU."""
    drop_last: bool = False
    """Whether to drop the last mini-batch of an epoch if it has fewer than batchSize examples. Batch
    normalization cannot train on a single example."""
    group_by_length: bool | None = None
    """Whether examples of similar length are trained together, which saves padding and waiting. The program's
    method `lengths(dataset)` must return the length of each example, so the data cannot be a stream. Late
    mini-batches are requeued. A resumed job must keep the value."""


class TrainingSpec(SpecModel):
    """How the model is trained. Set exactly one of iterations, examples and epochs."""

    iterations: int | None = Field(default=None, ge=1)
    """Number of updates after which the job ends."""
    examples: int | None = Field(default=None, ge=1)
    """Number of training examples after which the job ends. Only those of accepted gradients count."""
    epochs: int | None = Field(default=None, ge=1)
    """Number of passes over the dataset or stream after which the job ends. Each pass trains on every
    example, unless `droppedBatches` is Discard."""
    stop_when: StopSpec | None = None
    """Stops the job early, based on an evaluation metric."""
    init_from: str | None = Field(default=None, min_length=1, max_length=4096)
    """Path or object store URL (`s3://…`) of the initial weights: a safetensors file, a `state_dict` saved by
    torch, or a directory with a checkpoint or a model, which may be sharded. They are loaded with the model's
    `load_state_dict`, and the optimizer starts fresh. On a cluster, a path must be absolute and on a volume
    of the aggregator's pod template.
    A torch file may hold the weights under the key `state_dict`, `model_state_dict` or `model`; its other
    objects are skipped, and no code in it is run. In a directory, the job takes the latest checkpoint, or
    else the first of model.safetensors, its shards, model-best.safetensors, pytorch_model.bin and its shards.
    If a directory on a disk has none of these, the job takes the only one up to four levels below it.
    The prefixes `module.` and `_orig_mod.` are added or removed as needed, and tied weights may be saved
    under one name. Any other mismatch fails the job. The job copies the weights to
    backupsync-initial.safetensors beside its checkpoints, and stops reading the source after its first
    checkpoint."""
    frozen_parameters: Literal["Synchronized", "Local"] | None = None
    """Where the parameters that are frozen at the start are kept. Synchronized, the default, sends them to
    the aggregator, and saves them in checkpoints and model files. With Local, every worker loads them itself
    and only random ones are sent and saved, as suits the base model of LoRA; the program must not change
    them."""
    batch_size: int = Field(ge=1)
    """Number of examples in the mini-batch of one worker."""
    min_batch_size: int | None = Field(default=None, ge=1)
    """Gives slower workers smaller mini-batches, down to this size, so that all finish at the same time.
    The fastest workers keep batchSize. The dataset must have a length. If unset, all sizes are equal. Half of
    batchSize or less also lets workers divide the examples of missing ones evenly."""
    accumulate: int = Field(default=1, ge=1)
    """Number of micro-batches per mini-batch (gradient accumulation). It must divide batchSize."""
    max_left_out: float | None = Field(default=None, ge=0, le=1)
    """Largest fraction of the job's examples that may be lost to unreadable examples, and to mini-batches
    that crash their workers or give NaN or infinity; 0.01 by default. All examples of such a mini-batch
    count. Beyond it the job fails with a checkpoint, and can be resumed with a higher value."""
    seed: int = Field(default=0, ge=0, lt=2**63)
    """Random seed. Together with the mini-batch's index, it determines every random number in the job."""
    optimizer: OptimizerSpec | None = None
    """The optimizer. It runs in the aggregator or, with `aggregation.localSteps`, in each worker. If unset,
    the job uses the one that the Program's method `optimizer` returns."""
    schedule: ScheduleSpec | None = None
    """The learning-rate schedule. By default it spans the whole job."""
    warmup: WarmupSpec | None = None
    """Linear warm-up of the learning rate."""
    scaling: Scaling = Scaling.NONE
    """How the learning rate scales with the number of gradients (k) in an update. Linear multiplies it by k /
    referenceWorkers, and Sqrt by the square root of that. Adaptive multiplies it by AdaScale's gain ratio,
    estimated from gradient noise (the square root for a class without SGD in its name), and advances
    step-based schedules by the same ratio."""
    reference_workers: int | None = Field(default=None, ge=1)
    """Number of workers that `optimizer.lr` was tuned for; defaults to `aggregation.workers`."""
    clip_norm: float | None = Field(default=None, gt=0)
    """Clips each worker's gradient to this global norm, before averaging."""
    clip_mean_norm: float | None = Field(default=None, gt=0)
    """Clips the averaged gradient to this global norm, like `clip_grad_norm_` under DDP."""
    clip_mean_value: float | None = Field(default=None, gt=0)
    """Clips each element of the averaged gradient to ± this value, like `clip_grad_value_`."""
    ema_decay: float | None = Field(default=None, gt=0, lt=1)
    """Decay of the exponential moving average of the parameters. If unset, no average is kept. After t
    updates the decay is at most (1 + t) / (10 + t), so that the initial parameters fade quickly."""
    evaluation: EvaluationSpec = EvaluationSpec()
    """When the model is evaluated."""
    device: str = Field(default="auto", pattern=r"^(auto|cpu|cuda(:[0-9]{1,4})?)$")
    """Device to train on: auto, cpu, cuda or cuda:INDEX. Unless it is cpu, a pod with a GPU must use it."""
    deterministic: bool | None = None
    """Whether torch may use only deterministic algorithms, which a bit-exact replay needs on a GPU. Steps may
    be slower, and an operation without such an algorithm raises an error. Defaults to false."""
    autocast: Literal["None", "bfloat16", "float16"] = "None"
    """Data type for `torch.autocast` in the forward pass and the loss, and in `evaluate` if the model has
    half-precision parameters."""
    threads: int | None = Field(default=None, ge=1, le=1024)
    """Number of intra-op threads per worker process. Defaults to its share of the machine's or pod's CPUs."""
    loader: LoaderSpec = LoaderSpec()
    """Data loader settings of each worker."""

    @model_validator(mode="after")
    def _one_end(self) -> Self:
        ends = {"iterations": self.iterations, "examples": self.examples, "epochs": self.epochs}
        set_ends = [f"{name}: {count}" for name, count in ends.items() if count is not None]
        if len(set_ends) != 1:
            given = ", ".join(set_ends) or "none"
            raise ValueError(f"set exactly one of iterations, examples, epochs (given: {given})")
        return self

    @model_validator(mode="after")
    def _accumulate_divides_batch(self) -> Self:
        if self.batch_size % self.accumulate:
            raise ValueError(f"accumulate {self.accumulate} must divide batchSize {self.batch_size}")
        return self

    @model_validator(mode="after")
    def _batch_limits_agree(self) -> Self:
        if self.min_batch_size and not self.min_batch_size <= self.batch_size <= MAX_BATCH_SIZE:
            raise ValueError(
                f"batchSize ({self.batch_size}) must be between minBatchSize ({self.min_batch_size}) and "
                f"{MAX_BATCH_SIZE}: change one of them, or remove minBatchSize"
            )
        return self

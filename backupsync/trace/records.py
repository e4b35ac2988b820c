"""The record types of a trace."""

from typing import Any

from msgspec import UNSET, Struct, UnsetType

from backupsync import reasons
from backupsync.best_and_mean_metrics import Best
from backupsync.busy_threads import ThreadLoad
from backupsync.gradient_noise import NoiseSample

TRACE_VERSION = 2
"""The version of a new trace."""
SUMMED_VERSION = 3
"""The version of a trace that has a summary."""
REDISTRIBUTED_NOTE = "Redistributed"
"""The `note` of an update whose N mini-batches were computed by fewer workers."""
HANDOVER_EVENT = "took-over-data-shard"
"""The `event` of a worker that continues a data shard which another rank has read."""
INEXACT_HANDOVER_EVENT = "inexact-data-shard"
"""The `event` that follows if the data shard's state has left something out, such as a shuffle buffer."""


class _Line(Struct, frozen=True, kw_only=True, tag_field="kind", forbid_unknown_fields=True):
    """Base class of all lines, which are tagged by `kind`."""


class Pace(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How the learning-rate schedule advances, starting at the line that carries it."""

    steps: int | None = None
    """Total number of scheduler steps in the job; None if unknown."""
    gradients: int | None = None
    """Gradients that each update counts as, if the job ends by iterations; None: those applied."""
    by_examples: bool | UnsetType = UNSET
    """True if a short mini-batch counts as its fraction of a full one, as in a job that ends by examples."""


class Header(_Line, tag="header", frozen=True, kw_only=True):
    """The first line: the settings that a replay must match."""

    trace_version: int = TRACE_VERSION
    """Format version. Readers reject versions that they do not know."""
    job: str
    """Name of the job."""
    uid: str
    """UID of the job."""
    manifest: dict[str, Any]
    """The complete manifest, with defaults filled in."""
    started: float
    """Unix time of the first start."""
    initial_digest: str
    """SHA-256 (hex) of the initial parameters and buffers, including frozen ones."""
    batches_per_epoch: int | None = None
    """Mini-batches per epoch; None if the dataset has no length."""
    versions: dict[str, str] = {}
    """Versions of backupsync, Python, torch and numpy, and the CPU capability, for bit-exact replay.
    `data_loading` is the version of the rules by which workers read their data; it is 1 if omitted."""
    threads: int
    """Intra-op threads of every worker."""
    aggregator_threads: int = 1
    """Intra-op threads of the aggregator."""
    injection: dict[str, Any] | None = None
    """The injection profile, with defaults filled in."""
    pace: Pace | None = None
    """How the schedule advances. None in version 1, where it advances by examples."""
    virtual: bool | UnsetType = UNSET
    """True if all times are virtual and come from `injection`; omitted otherwise."""
    groups_tensors: bool | UnsetType = UNSET
    """True if the job has 16 or more shards, and divides groups of tensors among them. If omitted, a replay
    divides each tensor by itself."""


class Gradient(_Line, tag="gradient", frozen=True, kw_only=True):
    """The outcome of one gradient."""

    at: float
    """When the outcome was decided."""
    iteration: int
    """Iteration whose parameters it was computed on."""
    rank: int
    attempt: int
    ticket: int
    """Index of the mini-batch. It also determines all random numbers in the computation. With
    `minBatchSize`, 2³² × (offset × batchSize + batchSize - size) is added for `size` examples that start
    `offset` examples into that mini-batch."""
    outcome: str
    """accepted | dropped | refused."""
    place: int | None = None
    """Position among its iteration's accepted gradients, from 0. They are summed in this order."""
    reason: str | None = None
    """Why it was dropped or refused (late, abandoned, not-finite, ...)."""
    applied_at: int | None = None
    """Iteration in which it was applied. In mode Async, the difference from `iteration` is its staleness."""
    examples: int = 0
    """Number of examples in the mini-batch, which is its default weight in the mean."""
    weight: float | UnsetType = UNSET
    """Its weight in the mean, if the program sets one in place of `examples`."""
    batch_size: int | UnsetType = UNSET
    """In a job that balances its batches, the worker's current batch size; in a DDP job, that of its passes
    on average. A single mini-batch may differ, as at the end of an epoch."""
    share: float | UnsetType = UNSET
    """In such a job, the size of this mini-batch over the size that it would have without balancing. With
    `batches`, their size in full mini-batches."""
    ranges: tuple[tuple[int, int], ...] | UnsetType = UNSET
    """After a line `regrouped`, the examples that it read in place of those of its ticket. Each range is a
    start and a stop, in examples since the start of the first shuffled epoch."""
    keyed: bool | UnsetType = UNSET
    """True if its examples were chosen by the keyed permutation of a large dataset; omitted otherwise."""
    batches: tuple[tuple[int, tuple[tuple[int, int], ...]], ...] | UnsetType = UNSET
    """While workers are missing, the batches that it accumulated, unless that was one whole mini-batch. Each
    has its ticket, of which `ticket` is the first, and its `ranges`, or none for its usual examples."""
    pieces: tuple[tuple[int, float], ...] | UnsetType = UNSET
    """The same examples by the ticket of their mini-batch, each with their size in full mini-batches."""
    data_shards: tuple[tuple[int, int, int], ...] | UnsetType = UNSET
    """For a sharded stream, what it read for its ticket, or for each of its `batches`: the index of a data
    shard, the number of data shards, and the number of the mini-batch in that data shard."""
    scale: float = 1.0
    """Factor by which norm clipping scaled it."""
    loss: float | None = None
    """Mean loss of its mini-batch."""
    protocol: int | UnsetType = UNSET
    """With compression, the protocol version whose rounding the worker used, so that a replay can too."""
    arrival_seconds: float | None = None
    """Time from the previous update to its arrival."""
    busy_seconds: float | None = None
    """Time from sending the parameters to receiving the gradient, on the aggregator's clock. Time that the
    gradient waited for a busy aggregator does not count."""
    compute_seconds: float | None = None
    """Time in forward and backward, on the worker's clock, including injected slowness."""
    data_seconds: float | None = None
    """Time spent waiting for the mini-batch."""
    push_seconds: float | None = None
    """Time spent passing the gradient to ZeroMQ."""
    cpu_seconds: float | None = None
    """CPU time of the worker process during the step."""
    run_queue_seconds: float | None = None
    """Time that its threads were runnable but waited for a CPU; 0 if the kernel does not report it."""
    throttled_seconds: float | None = None
    """Time that its container was throttled by the CFS quota; 0 without a quota."""
    injected_seconds: float | None = None
    """Step time that the injection profile requested."""
    to_the_end: bool = False
    """Whether it was selected in advance to run to completion, so that its compute time is uncensored."""
    passes: int | UnsetType = UNSET
    """In a DDP job, the worker's backward passes in this iteration: its micro-batches times its processes."""
    skipped: int | UnsetType = UNSET
    """How many of `passes` it skipped. If it skipped all, the outcome is dropped. The times include an
    estimate for the skipped passes."""
    can_balance: bool | UnsetType = UNSET
    """In a DDP job, whether `backupsync.ddp.balance` accepts the `DataLoader` of its training data."""
    threads: tuple[ThreadLoad, ...] | UnsetType = UNSET
    """The program's other threads that were not idle, the busiest first. Each has the `share` of the time for
    which it was busy, and its `line`."""


class Iteration(_Line, tag="iteration", frozen=True, kw_only=True):
    """One update."""

    at: float
    """When it was applied."""
    iteration: int
    """Number of the update, from 0."""
    required: int
    """The current N."""
    accepted: int
    """Number of gradients averaged: N, unless `note` explains why there was another number. In a DDP job
    and with `adaptiveWait`, up to N + b."""
    live: int
    """Number of live workers."""
    seconds: float
    """Time since the previous update: the wait for the N-th gradient plus this update."""
    apply_seconds: float = 0.0
    """The part of `seconds` that the aggregator spent on averaging and the optimizer step. Shards do both
    while the workers wait for the parameters, so their time is part of the next gradients' `busy_seconds`."""
    chief_seconds: float | UnsetType = UNSET
    """The part of `seconds` in which the workers waited for the chief's previous step, and for any evaluation
    or checkpoint after it; omitted in a job without a chief."""
    examples: int
    """Examples applied so far, including this update."""
    loss: float | None = None
    """Mean loss of the accepted gradients, weighted by examples."""
    learning_rate: float | None = None
    """Learning rate of the first parameter group."""
    note: str | None = None
    """EndOfData | Redistributed | Shrunk | Resized | None."""
    left_out: float | UnsetType = UNSET
    """In a job with `epochs` and a schedule, the full mini-batches that were left out since the last update.
    They advance a schedule that ends with the job. Omitted if there were none."""
    scale: float | UnsetType = UNSET
    """Factor by which the mean gradient was clipped; omitted if it was not."""
    logged: dict[str, float] | UnsetType = UNSET
    """The program's logged metrics, averaged over the accepted gradients; omitted if there are none."""
    noise: NoiseSample | UnsetType = UNSET
    """Estimate of the gradient noise, which is sampled in some updates."""
    gradient_norm: float | UnsetType = UNSET
    """Mean norm of its gradients, before clipping."""
    normalized: bool | UnsetType = UNSET
    """True if averaged buffers, such as the vectors of `spectral_norm`, were scaled back to length 1."""
    saved_seconds: float | UnsetType = UNSET
    """In a DDP job, the estimated time that skipping saved; with b = 0, that one backup worker would have."""
    work_seconds: float | UnsetType = UNSET
    """In a DDP job, the estimated time of all ranks' forward and backward passes on machines that are not
    slow, including the skipped passes."""
    skipped_work_seconds: float | UnsetType = UNSET
    """The part of `work_seconds` that was skipped; with b = 0, that one backup worker would have skipped."""

    @property
    def figures(self) -> dict[str, float]:
        """The loss, learning rate and gradient norm, where known."""
        values = {"loss": self.loss, "learning_rate": self.learning_rate, "gradient_norm": self.gradient_norm}
        return {name: value for name, value in values.items() if isinstance(value, int | float)}


class Excess(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """By how much a late rank's times and counts exceeded those of the faster ranks."""

    iterations: int = 0
    """The number of iterations in which it was late. The times are sums over these."""
    compute_seconds: float = 0.0
    """In forward and backward."""
    forward_seconds: float = 0.0
    """In forward alone; 0 in a parameter server job."""
    backward_seconds: float = 0.0
    """In backward alone; 0 in a parameter server job."""
    other_seconds: float = 0.0
    """Outside forward and backward."""
    cpu_wait_seconds: float = 0.0
    """Waiting for a CPU, during any of these."""
    loader_start_seconds: float = 0.0
    """Starting its data loader, up to the first batch."""
    worker_start_seconds: float = 0.0
    """The part of that in which it started the loader's processes."""
    compilations: int = 0
    """Graphs that `torch.compile` compiled."""
    hooks: int = 0
    """Hooks on the modules and parameters of its model."""
    modules: int = 0
    """Modules in its model."""
    threads: int = 0
    """Busy threads in its script."""
    thread_line: str = ""
    """The script's line at which one of these was seen."""


class Delay(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The waiting that one rank has caused for one reason."""

    cause: str
    """compute | contention | throttling | push | data | batches | gc | extra | unknown."""
    seconds: float
    """How long the other ranks waited, on average."""
    rank: int | None = None
    """In a DDP job, its rank in the script's process group. Omitted if no rank stands out."""
    node: str = ""
    slowdown: float = 1.0
    """For a slow machine, its time over that of the others on equal inputs."""
    line: str = ""
    """The line of the script at which it spent the time, if known."""
    excess: Excess | UnsetType = UNSET
    """What was different in that rank; only for a slow machine, data loading and unexplained waiting."""
    hidden_seconds: float = 0.0
    """The capacity that it has cost without making anyone wait, as seconds of the whole job."""


class Loss(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The time that the job has lost to a worker whose slowness a new pod may cure."""

    rank: int
    """The worker's rank, also in a DDP job with several processes per worker."""
    attempt: int = 1
    cause: str
    """compute | contention | throttling | push | data."""
    slowdown: float
    """Its time over that of the faster workers: that of computing for a slow machine, else the whole step."""
    seconds: float
    """Its part of the time by which the iterations would have been shorter without slow workers."""
    hidden_seconds: float = 0.0
    """The further capacity that it has cost behind a backup worker, a skipped pass or a smaller batch."""
    is_absent: bool = False
    """It was evaluating or disconnected in all of these iterations, so they do not count."""


class Waiting(_Line, tag="waiting", frozen=True, kw_only=True):
    """Where the time of the last 20 iterations or fewer went."""

    at: float
    iteration: int
    """Number of updates applied."""
    seconds: float
    """The duration of these iterations."""
    communication_seconds: float
    """The part of it that communication took after the last rank was ready."""
    loading_seconds: float
    """The part for which a typical rank waited for its own data."""
    delays: tuple[Delay, ...] = ()
    """The part for which ranks waited for other ranks, by `cause`, `rank` and `node`."""
    loader_start_seconds: float = 0.0
    """The part of `loading_seconds` from the start of a data loader to its first batch."""
    worker_start_seconds: float = 0.0
    """The part of that in which the loader's processes started."""
    losses: tuple[Loss, ...] = ()
    """What each worker that is slow now has cost in these iterations."""
    elapsed_seconds: float | UnsetType = UNSET
    """The duration of all iterations since the last such line, if some of them were not analyzed."""
    gc_seconds: float | UnsetType = UNSET
    """The part of `seconds` in which even the faster ranks collected garbage; omitted if there is none."""
    checkpoint_seconds: float | UnsetType = UNSET
    """The part in which the workers waited for the aggregator's checkpoints; omitted if there is none."""
    evaluation_seconds: float | UnsetType = UNSET
    """The part in which training paused for an evaluation; omitted if there is none."""
    missing_workers_seconds: float | UnsetType = UNSET
    """The part in which the live workers computed the mini-batches of missing ones; omitted if none did."""


class LeftOut(_Line, tag="left-out", frozen=True, kw_only=True):
    """A mini-batch was skipped because no worker could finish it."""

    at: float
    iteration: int
    ticket: int
    examples: int = 0
    """Examples per mini-batch; the last one of an epoch may have fewer."""
    error: str = ""
    """The error of the last worker that tried it."""


class Noticed(_Line, tag="noticed", frozen=True, kw_only=True):
    """A warning. It is recorded once per reason; a DDP job repeats it at the end if its totals have grown."""

    at: float
    iteration: int
    reason: reasons.Reason
    """A CamelCase identifier."""
    fact: str
    """What happened, with numbers."""
    remedy: str
    """What to do about it."""


class Unsaved(_Line, tag="unsaved", frozen=True, kw_only=True):
    """A checkpoint could not be written, and training continued."""

    at: float
    iteration: int
    error: str


class Resized(_Line, tag="resized", frozen=True, kw_only=True):
    """N or b changed between iterations."""

    at: float
    iteration: int
    """First iteration with the new sizes."""
    required: int
    """The new N."""
    backups: int
    """The new b."""


class Membership(_Line, tag="membership", frozen=True, kw_only=True):
    """A worker joined, took over a data shard, or was lost, promoted, fenced or released."""

    at: float
    iteration: int
    rank: int
    attempt: int
    start: int = 0
    """Number of earlier in-place restarts of this attempt."""
    event: str
    """What happened to the worker."""
    detail: str = ""


class Resumed(_Line, tag="resumed", frozen=True, kw_only=True):
    """A new aggregator resumed from a checkpoint."""

    at: float
    epoch: int
    """Attempt number of the new aggregator."""
    iteration: int
    """The checkpoint's iteration, which is the next update."""
    next_ticket: int
    """The next mini-batch to be assigned."""
    pace: Pace | None = None
    """How the schedule advances from now on, since the length of the job may have changed."""


class Regrouped(_Line, tag="regrouped", frozen=True, kw_only=True):
    """A job resumed with other batch sizes or data, and cut its remaining examples into new tickets."""

    at: float
    iteration: int
    batch_size: int
    """The `batchSize` from now on."""
    batch_size_before: int
    finished: float
    """The job's position, in the new mini-batches."""
    finished_before: float
    """The same position in the previous ones."""
    batches_per_epoch: int | None = None
    """The new mini-batches per epoch; None if the dataset has no length or has changed."""


class Traffic(_Line, tag="traffic", frozen=True, kw_only=True):
    """What workers exchange in an iteration. Each aggregator records it when it starts to train."""

    at: float
    iteration: int
    gradient_bytes: int
    """Size of one gradient as it is sent, after any compression."""
    parameter_bytes: int
    """Size of one copy of the trainable parameters and the buffers as it is sent."""
    shards: int = 1
    """The current S."""
    one_host: bool = False
    """Whether all processes run on one host, so that the times say nothing about a network."""

    @property
    def worker_bytes(self) -> int:
        """The bytes that one worker sends and receives in an iteration."""
        return self.gradient_bytes + self.parameter_bytes


class Summary(_Line, tag="summary", frozen=True, kw_only=True):
    """A summary that replaces all earlier lines, to keep the trace small."""

    at: float
    """Time of the last summarized line."""
    iteration: int
    """Number of summarized updates, which is the first iteration still recorded in full."""
    accepted: int
    """Number of gradients in the summarized updates."""
    sums: dict[str, Any]
    """The counts, distributions and curves needed for a report of the whole run."""


class Evaluation(_Line, tag="evaluation", frozen=True, kw_only=True):
    """The result of evaluating a copy of the parameters, or its `error`."""

    at: float
    iteration: int
    """Number of updates applied to the evaluated parameters."""
    rank: int
    """Rank of the worker that evaluated; 0 for a chief."""
    metrics: dict[str, float] = {}
    """The metrics that the program returned."""
    averaged: bool = False
    """Whether the parameters were the moving average."""
    seconds: float = 0.0
    error: str | None = None
    """Why there is no result."""


class Ended(_Line, tag="ended", frozen=True, kw_only=True):
    """The job finished or was suspended."""

    at: float
    iteration: int
    """Number of updates applied."""
    outcome: str
    """Succeeded | Failed | Suspended."""
    reason: str
    """A CamelCase reason, such as Completed or Diverged."""
    message: str = ""
    parameter_digest: str | None = None
    """SHA-256 (hex) of the final trainable parameters and buffers."""
    wall_seconds: float = 0.0
    """Time since this aggregator started training."""
    best: Best | UnsetType = UNSET
    """The evaluation whose parameters are in model-best.safetensors; omitted if there is none."""


Line = (
    Header
    | Gradient
    | Iteration
    | Waiting
    | Resized
    | Membership
    | Resumed
    | Regrouped
    | Traffic
    | Summary
    | Evaluation
    | LeftOut
    | Unsaved
    | Noticed
    | Ended
)

"""The record types of a trace."""

from typing import Any, Self

from msgspec import UNSET, Struct, UnsetType

from backupsync import reasons
from backupsync.analysis.best_and_mean_metrics import Best
from backupsync.analysis.busy_threads import ThreadLoad
from backupsync.analysis.gradient_noise import NoiseSample

TRACE_VERSION = 2
"""The format version with which a new trace is written."""
SUMMED_VERSION = 3
"""The format version of a trace whose older lines were replaced by a `summary` line to limit its size."""
REDISTRIBUTED_NOTE = "Redistributed"
"""The `note` of an update that has its usual number of mini-batches, although workers were missing: the
remaining workers computed the rest."""
HANDOVER_EVENT = "took-over-data-shard"
"""The `event` of the membership line that is written when a worker continues to read a part of a streaming
dataset (a data shard) where another rank has stopped."""
INEXACT_HANDOVER_EVENT = "inexact-data-shard"
"""The `event` of the membership line that is added when a worker takes over a data shard whose saved state
has left something out, such as a shuffle buffer."""


class _Line(Struct, frozen=True, kw_only=True, tag_field="kind", forbid_unknown_fields=True):
    """Base class of all JSON lines in a trace, whose field `kind` tells their type."""


class Pace(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How the learning-rate schedule advances, from the trace line that has this value onward."""

    steps: int | None = None
    """Total number of scheduler steps in the job; None if unknown."""
    gradients: int | None = None
    """In a job with `training.iterations`, the number of gradients that each update counts as for the
    learning-rate schedule. If None, the schedule advances by the gradients actually applied."""
    by_examples: bool | UnsetType = UNSET
    """True if a short mini-batch advances the learning-rate schedule only by its fraction of a full one, as
    in a job with `training.examples`."""


class Header(_Line, tag="header", frozen=True, kw_only=True):
    """The first line of a trace: the job's settings, which a replay must match."""

    trace_version: int = TRACE_VERSION
    """Format version. Readers reject versions that they do not know."""
    job: str
    """Name of the job."""
    uid: str
    """UID of the job."""
    manifest: dict[str, Any]
    """The complete manifest, with defaults filled in."""
    started: float
    """Unix time at which the job first started."""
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
    """The profile of the artificial slowdowns and faults that were injected into the workers, with defaults
    filled in; None if there were none."""
    pace: Pace | None = None
    """How the learning-rate schedule advances. None in trace version 1, where it advances by examples."""
    virtual: bool | UnsetType = UNSET
    """True if the job ran on a simulated clock, with step times from the slowdown profile `injection`;
    omitted otherwise."""
    groups_tensors: bool | UnsetType = UNSET
    """No longer written, and ignored."""
    grouping: tuple[int, int] | UnsetType = UNSET
    """With `groupByLength`, the most examples that are sorted by length together, and the batch size of which
    each such group is a multiple."""


class Gradient(_Line, tag="gradient", frozen=True, kw_only=True):
    """What became of one worker's gradient (accepted, dropped or refused), and how long it took."""

    at: float
    """When the gradient's outcome was decided, in seconds since the job first started."""
    iteration: int
    """Iteration whose parameters the gradient was computed on."""
    rank: int
    attempt: int
    ticket: int
    """Index of the mini-batch. It also determines all random numbers in the computation. With `minBatchSize`,
    a slow worker may get only `size` examples, starting `offset` examples into that mini-batch; the value is
    then index + 2³² × (offset × batchSize + batchSize - size)."""
    outcome: str
    """accepted (used in an update), dropped (too late) or refused (invalid)."""
    place: int | None = None
    """Position among its iteration's accepted gradients, from 0; None if it was not accepted. They are summed
    in this order."""
    reason: str | None = None
    """Why the gradient was dropped or refused (late, abandoned, not-finite, ...); None if it was accepted."""
    applied_at: int | None = None
    """Iteration in which the gradient was applied; None if it was not. In mode Async, the difference from
    `iteration` is its staleness."""
    examples: int = 0
    """Number of examples in the mini-batch, which is its default weight in the mean."""
    weight: float | UnsetType = UNSET
    """The gradient's weight in the mean, if the program sets one in place of `examples`."""
    batch_size: int | UnsetType = UNSET
    """In a job that gives slower workers smaller batches, the worker's current batch size; in a DDP job, the
    mean over its processes. A single mini-batch may differ, as at the end of an epoch."""
    share: float | UnsetType = UNSET
    """In a job that gives slower workers smaller batches, the size of this mini-batch over the size that it
    would have otherwise. If the gradient covers several `batches`, their total size in full mini-batches."""
    ranges: tuple[tuple[int, int], ...] | UnsetType = UNSET
    """After a resume with another batch size (a line `regrouped`), the examples that the worker read in place
    of those of mini-batch `ticket`. Each range is a start and a stop, in examples since the start of the
    first shuffled epoch."""
    keyed: bool | UnsetType = UNSET
    """True if the dataset is so large that the worker computed its shuffled indices on demand (a keyed
    permutation), instead of shuffling a list of them; omitted otherwise."""
    size: float | UnsetType = UNSET
    """The amount of input data in the gradient's mini-batch, including padding, where 1 is the amount per
    example in the first gradient that the aggregator received. Without `groupByLength`, it is omitted if it
    equals `examples`, or if the gradient has a `weight`."""
    batches: tuple[tuple[int, tuple[tuple[int, int], ...]], ...] | UnsetType = UNSET
    """While the worker also computes for missing workers, the batches that its gradient accumulated; omitted
    if that was one whole mini-batch. Each is a mini-batch index, the first being `ticket`, and the (start,
    stop) ranges of the examples that were read. No ranges means that the index alone determines the
    examples."""
    pieces: tuple[tuple[int, float], ...] | UnsetType = UNSET
    """If the gradient accumulated several `batches` for missing workers, a pair for each mini-batch that it
    has examples of: the mini-batch's index, and the number of those examples as a fraction of a full
    mini-batch."""
    data_shards: tuple[tuple[int, int, int], ...] | UnsetType = UNSET
    """For a sharded stream, where each of the gradient's mini-batches was read: the index of a data shard,
    the number of data shards, and the number of the mini-batch in that data shard."""
    own_data: bool | UnsetType = UNSET
    """Whether the script has read the gradient's data itself, and not with `session.batch()`."""
    scale: float = 1.0
    """Factor by which norm clipping scaled the gradient; 1 if it was not clipped."""
    loss: float | None = None
    """Mean loss of the gradient's mini-batch."""
    protocol: int | UnsetType = UNSET
    """If the gradient was compressed, the worker's protocol version. Below 6, values were rounded
    differently."""
    arrival_seconds: float | None = None
    """Time from the previous update to the gradient's arrival."""
    busy_seconds: float | None = None
    """Time from sending the parameters to receiving the gradient, on the aggregator's clock. Time that the
    gradient waited for a busy aggregator does not count."""
    compute_seconds: float | None = None
    """Time in forward and backward, on the worker's clock, including injected slowness."""
    data_seconds: float | None = None
    """Time that the worker waited for its mini-batch to load."""
    push_seconds: float | None = None
    """Time spent passing the gradient to ZeroMQ."""
    cpu_seconds: float | None = None
    """CPU time of the worker process during the step."""
    run_queue_seconds: float | None = None
    """Time that the worker's threads were runnable but waited for a CPU; 0 if the kernel does not report
    it."""
    throttled_seconds: float | None = None
    """Time that the worker's container was throttled by the CFS quota; 0 without a quota."""
    injected_seconds: float | None = None
    """Step time that an artificial slowdown (`injection` in the header) prescribed, if any."""
    to_the_end: bool = False
    """Whether the mini-batch was selected in advance to be finished even if late, so that its compute time is
    an unbiased sample."""
    passes: int | UnsetType = UNSET
    """In a DDP job, the worker's backward passes in this iteration: its micro-batches times its processes."""
    skipped: int | UnsetType = UNSET
    """In a DDP job, how many backward passes the worker skipped in this iteration because it was late. If it
    skipped all, the outcome is dropped. This line's times include an estimate for the skipped passes."""
    skipped_examples: int | UnsetType = UNSET
    """In a DDP job, the examples in the worker's skipped backward passes. It is omitted if the model's input
    does not show the number of examples."""
    can_balance: bool | UnsetType = UNSET
    """In a DDP job, whether the training `DataLoader` is one that `backupsync.ddp.balance` accepts, which
    gives slower ranks smaller batches."""
    threads: tuple[ThreadLoad, ...] | UnsetType = UNSET
    """The program's background threads that were not idle, the busiest first. Each has the `share` of the
    time for which it was busy, and the source `line` at which it was seen."""


class Iteration(_Line, tag="iteration", frozen=True, kw_only=True):
    """One update of the parameters."""

    at: float
    """When the update was applied, in seconds since the job first started."""
    iteration: int
    """Number of the update, from 0."""
    required: int
    """N at this update: the number of gradients that an update needs."""
    accepted: int
    """Number of gradients averaged: `required` (N), unless `note` explains why there was another number. In a
    DDP job, or with `adaptiveWait`, those of backup workers may be included too, up to N + b."""
    live: int
    """Number of workers that had joined the job and were not lost or dismissed at this update."""
    seconds: float
    """Time since the previous update: the wait for enough gradients, plus applying this update."""
    apply_seconds: float = 0.0
    """The part of `seconds` that the aggregator spent on averaging and the optimizer step. Parameter server
    shards, if any, do both while the workers wait for the parameters, so their time is part of the next
    gradients' `busy_seconds`."""
    chief_seconds: float | UnsetType = UNSET
    """Only in the trace of a job with a chief, which an earlier version ran: the part of `seconds` in which
    the workers waited for the script's optimizer, evaluation and saving."""
    examples: int
    """Number of examples that the job has trained on so far, including this update."""
    loss: float | None = None
    """Mean of the accepted gradients' finite losses, weighted by their `weight`, or else their `examples`."""
    learning_rate: float | None = None
    """Learning rate of the first parameter group that has a trainable tensor."""
    scheduled: tuple[dict[str, Any], ...] | UnsetType = UNSET
    """For each parameter group, the settings that the program's `schedule` method has changed, before
    `warmup` and `scaling`. They are those of the first accepted gradient. Omitted if it has changed none."""
    note: str | None = None
    """Why the update did not simply average `required` gradients: EndOfData (the data ran out), Redistributed
    (workers also computed for missing ones), Shrunk (the job continued without missing workers) or Resized
    (it was being scaled down). None for a usual update."""
    left_out: float | UnsetType = UNSET
    """In a job with `epochs`, the mini-batches that were left out of training since the last update, in units
    of full ones. They still advance the job's progress, and a learning-rate schedule that ends with the job.
    Omitted if there were none."""
    scale: float | UnsetType = UNSET
    """Factor by which the mean gradient was clipped; omitted if it was not."""
    logged: dict[str, float] | UnsetType = UNSET
    """The program's logged metrics, averaged over the accepted gradients; omitted if there are none."""
    noise: NoiseSample | UnsetType = UNSET
    """Estimates of the variance of one mini-batch's gradient and of the true gradient's squared norm, for the
    gradient noise scale. Only some updates have them."""
    gradient_norm: float | UnsetType = UNSET
    """Mean norm of the update's gradients, before clipping."""
    normalized: bool | UnsetType = UNSET
    """True if averaged buffers, such as the vectors of `spectral_norm`, were scaled back to length 1."""
    saved_seconds: float | UnsetType = UNSET
    """In a DDP job, the estimated time that skipping backward passes saved; without backup workers, the time
    that one would have saved."""
    work_seconds: float | UnsetType = UNSET
    """In a DDP job, the estimated time of all ranks' forward and backward passes on machines that are not
    slow, including the skipped passes."""
    skipped_work_seconds: float | UnsetType = UNSET
    """In a DDP job, the part of `work_seconds` (forward and backward time) that belongs to skipped passes;
    without backup workers, what would have been skipped with one."""

    @property
    def figures(self) -> dict[str, float]:
        """The loss, learning rate and gradient norm, where known."""
        values = {"loss": self.loss, "learning_rate": self.learning_rate, "gradient_norm": self.gradient_norm}
        return {name: value for name, value in values.items() if isinstance(value, int | float)}


class Excess(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """By how much a late rank's times and counts exceeded those of the faster ranks."""

    iterations: int = 0
    """The number of iterations in which the rank was late. The other fields' times are sums over these."""
    compute_seconds: float = 0.0
    """How much longer the late rank spent in forward and backward than the faster ranks."""
    forward_seconds: float = 0.0
    """How much longer the late rank spent in forward than the faster ranks; 0 in a parameter server job."""
    backward_seconds: float = 0.0
    """How much longer the late rank spent in backward than the faster ranks; 0 in a parameter server job."""
    other_seconds: float = 0.0
    """How much longer the late rank spent outside forward and backward than the faster ranks."""
    cpu_wait_seconds: float = 0.0
    """How much longer the late rank waited for a CPU than the faster ranks, in any part of its step."""
    loader_start_seconds: float = 0.0
    """How much longer the late rank took than the faster ranks from starting its data loader to the first
    batch."""
    worker_start_seconds: float = 0.0
    """The part of `loader_start_seconds` that the late rank spent starting the data loader's processes."""
    compilations: int = 0
    """How many more graphs `torch.compile` compiled in the late rank than in the faster ranks."""
    hooks: int = 0
    """How many more hooks the late rank has on its model's modules and parameters than the faster ranks."""
    modules: int = 0
    """How many more modules the late rank's model has than those of the faster ranks."""
    threads: int = 0
    """How many more busy threads the script runs in the late rank than in the faster ranks."""
    thread_line: str = ""
    """The script's line at which one of the late rank's extra busy threads was seen."""


class Delay(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The time that the other ranks have waited for one late rank, for one cause."""

    cause: str
    """Why the rank was late: compute (a slow machine), contention (for CPUs), throttling (by its CPU limit),
    push (network), data (loading), batches (of uneven size), gc, extra (work of only that rank) or
    unknown."""
    seconds: float
    """How long the other ranks waited for the late rank, averaged over those ranks."""
    rank: int | None = None
    """The rank that was waited for; in a DDP job, its rank in the script's process group. Omitted if no rank
    stands out."""
    node: str = ""
    slowdown: float = 1.0
    """If the cause is a slow machine, the late rank's time divided by that of the other ranks on equal
    inputs."""
    line: str = ""
    """The line of the script at which the late rank spent its extra time, if known."""
    excess: Excess | UnsetType = UNSET
    """What was different in the late rank; only for a slow machine, data loading and unexplained waiting."""
    hidden_seconds: float = 0.0
    """The work lost to the slow rank without making others wait, as when a backup worker covered for it. It
    is the rank's lost time divided by the number of ranks."""


class LostTime(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The time that the job has lost to a worker whose slowness a new pod may cure."""

    rank: int
    """The worker's rank, also in a DDP job with several processes per worker."""
    attempt: int = 1
    cause: str
    """Why the worker is slow: compute, contention (for CPUs), throttling (by its CPU limit), push (network)
    or data (loading)."""
    slowdown: float
    """The slow worker's time divided by that of the faster workers. If the cause is a slow machine, compute
    times are compared, and otherwise whole steps."""
    seconds: float
    """The worker's part of the time by which the iterations would have been shorter without slow workers."""
    hidden_seconds: float = 0.0
    """The work lost to the slow worker without delaying the job, thanks to a backup worker, a skipped
    backward pass or a smaller batch. It is the worker's lost time divided by the number of ranks."""
    is_absent: bool = False
    """Whether the worker was evaluating or disconnected in all iterations that this record covers, so that
    they say nothing about its speed."""


class Waiting(_Line, tag="waiting", frozen=True, kw_only=True):
    """A trace line that divides the time of the last 20 iterations or fewer by what the ranks waited for."""

    at: float
    iteration: int
    """Number of updates that the job had applied when this line was written."""
    seconds: float
    """The total duration of the iterations that this line analyzes."""
    communication_seconds: float
    """The part of `seconds` that communication took after the last rank was ready."""
    loading_seconds: float
    """The part of `seconds` for which a typical rank waited for its own data."""
    delays: tuple[Delay, ...] = ()
    """The part of `seconds` for which ranks waited for other ranks, by `cause`, `rank` and `node`."""
    loader_start_seconds: float = 0.0
    """The part of `loading_seconds` from the start of a data loader to its first batch."""
    worker_start_seconds: float = 0.0
    """The part of `loader_start_seconds` spent starting the DataLoader's worker processes."""
    losses: tuple[LostTime, ...] = ()
    """The time that the job has lost to each currently slow worker, in the iterations that this line
    analyzes."""
    elapsed_seconds: float | UnsetType = UNSET
    """The duration of all iterations since the previous `waiting` line, if `seconds` covers only some of
    them."""
    gc_seconds: float | UnsetType = UNSET
    """The part of `seconds` in which even the faster ranks collected garbage; omitted if there is none."""
    checkpoint_seconds: float | UnsetType = UNSET
    """The part of `seconds` in which the workers waited for the aggregator's checkpoints; omitted if there is
    none."""
    evaluation_seconds: float | UnsetType = UNSET
    """The part of `seconds` in which training paused for an evaluation; omitted if there is none."""
    missing_workers_seconds: float | UnsetType = UNSET
    """The part of `seconds` in which the live workers computed the mini-batches of missing ones; omitted if
    none did."""


class LeftOut(_Line, tag="left-out", frozen=True, kw_only=True):
    """A mini-batch was skipped: no worker could finish it, it was too short, or its loss was None.

    With a `position`, only one of its examples was.
    """

    at: float
    iteration: int
    ticket: int
    examples: int = 0
    """The nominal number of examples in the skipped mini-batch; the last one of an epoch may have fewer."""
    error: str = ""
    """Why the mini-batch was skipped, such as the error of the last worker that tried it."""
    position: int | UnsetType = UNSET
    """If only one unreadable example was left out, its position in the shuffled order of all epochs. The
    gradient of the mini-batch then has the `ranges` of the others."""


class Noticed(_Line, tag="noticed", frozen=True, kw_only=True):
    """A warning that the job reported while training continued.

    It is recorded once per reason; a DDP job repeats it at the end if its totals have grown.
    """

    at: float
    iteration: int
    reason: reasons.Reason
    """The warning's reason, in CamelCase."""
    fact: str
    """The warning's message: what happened, with numbers."""
    remedy: str
    """What the user can do about the warning."""

    @classmethod
    def of(cls, warning: reasons.Remark, at: float, iteration: int) -> Self:
        """Return the line that records `warning`."""
        return cls(
            at=at, iteration=iteration, reason=warning.reason, fact=warning.fact, remedy=warning.remedy
        )


class Unsaved(_Line, tag="unsaved", frozen=True, kw_only=True):
    """A checkpoint could not be written, and training continued."""

    at: float
    iteration: int
    error: str


class Resized(_Line, tag="resized", frozen=True, kw_only=True):
    """The number of workers (N) or of backup workers (b) changed between iterations."""

    at: float
    iteration: int
    """First iteration with the new numbers of workers and backup workers."""
    required: int
    """The new N, the number of gradients that an update needs."""
    backups: int
    """The new b, the number of backup workers."""


class Membership(_Line, tag="membership", frozen=True, kw_only=True):
    """A change in the job's set of workers.

    A worker joined, took over a data shard or a rank, was lost, was locked out after being replaced (fenced),
    or was no longer needed (released).
    """

    at: float
    iteration: int
    rank: int
    attempt: int
    start: int = 0
    """How often the worker had been restarted in place, which keeps its pod and is not a replacement."""
    event: str
    """What happened to the worker, such as `joined` or `lost`."""
    detail: str = ""


class Resumed(_Line, tag="resumed", frozen=True, kw_only=True):
    """A new aggregator resumed from a checkpoint."""

    at: float
    epoch: int
    """Attempt number of the new aggregator: 1 for the job's first, and higher with each replacement."""
    iteration: int
    """The checkpoint's iteration, which is the next update."""
    next_ticket: int
    """Index of the next mini-batch to be assigned."""
    pace: Pace | None = None
    """How the learning-rate schedule advances from now on, since the length of the job may have changed."""
    examples: int | UnsetType = UNSET
    """In a branch, the examples that the checkpoint was trained on. Its first such line thus says what the
    source has done."""
    finished: int | UnsetType = UNSET
    """In a branch, the number of mini-batches that the checkpoint has left behind."""


class Regrouped(_Line, tag="regrouped", frozen=True, kw_only=True):
    """A job resumed with other batch sizes or data, and cut its remaining examples into new mini-batches."""

    at: float
    iteration: int
    batch_size: int
    """The `batchSize` from now on."""
    batch_size_before: int
    finished: float
    """How far the job has got through its data, counted in mini-batches of the size that it has resumed
    with."""
    finished_before: float
    """How far the job has got through its data, counted in mini-batches of the previous size."""
    batches_per_epoch: int | None = None
    """The new mini-batches per epoch; None if the dataset has no length or has changed."""


class Traffic(_Line, tag="traffic", frozen=True, kw_only=True):
    """The bytes that each worker exchanges per iteration.

    Each aggregator records them when it starts to train, and again if the gradients' size changes, as when
    they turn out to be bfloat16 values.
    """

    at: float
    iteration: int
    gradient_bytes: int
    """Size of one gradient as it is sent, after any compression."""
    parameter_bytes: int
    """Size of one copy of the trainable parameters and the buffers as it is sent."""
    shards: int = 1
    """The current number of parameter server shards (S)."""
    one_host: bool = False
    """Whether all of the job's processes run on one host, so that the trace's communication times say nothing
    about a network."""

    @property
    def worker_bytes(self) -> int:
        """The bytes that one worker sends and receives in an iteration."""
        return self.gradient_bytes + self.parameter_bytes


class Summary(_Line, tag="summary", frozen=True, kw_only=True):
    """A summary that replaces the trace's older lines, to keep the file small."""

    at: float
    """Time of the last trace line that this summary replaces, in seconds since the job first started."""
    iteration: int
    """Number of summarized updates, which is the first iteration still recorded in full."""
    accepted: int
    """Number of accepted gradients in the updates that this summary replaces."""
    sums: dict[str, Any]
    """The counts, distributions and curves of the replaced trace lines, from which a report of the whole run
    can still be built."""


class Evaluation(_Line, tag="evaluation", frozen=True, kw_only=True):
    """The result of evaluating a copy of the parameters, or its `error`."""

    at: float
    iteration: int
    """Number of updates applied to the evaluated parameters."""
    rank: int
    """Rank of the worker that evaluated."""
    metrics: dict[str, float] = {}
    """The metrics that the program's evaluation returned, by name."""
    averaged: bool = False
    """Whether the moving average (EMA) of the parameters was evaluated, instead of the parameters."""
    seconds: float = 0.0
    error: str | None = None
    """Why the evaluation has no result; None if it has one."""


class Ended(_Line, tag="ended", frozen=True, kw_only=True):
    """The job finished or was suspended."""

    at: float
    iteration: int
    """Number of updates that the job had applied when it ended."""
    outcome: str
    """How the job ended: Succeeded, Failed or Suspended."""
    reason: str
    """Why the job ended, in CamelCase, such as Completed or Diverged."""
    message: str = ""
    parameter_digest: str | None = None
    """SHA-256 (hex) of the final trainable parameters and persistent buffers."""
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

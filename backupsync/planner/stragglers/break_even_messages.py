"""The sentences and events with which the break-even rule explains a worker."""

from msgspec import structs

from backupsync import reasons
from backupsync.analysis.waiting.causes import CAUSES
from backupsync.analysis.waiting.lost_time import BLOCK
from backupsync.analysis.waiting.slow_workers import LASTING_SECONDS, SlowWorker
from backupsync.planner.stragglers import break_even
from backupsync.planner.stragglers.follow_ups import is_new_process
from backupsync.planner.stragglers.types import Event, FollowUp, JobView, MemberView, State, WorkerHealth


def name_worker(member: MemberView) -> str:
    """Name a worker, with its node if that is known."""
    return f"worker {member.rank} on {member.node}" if member.node else f"worker {member.rank}"


def describe_cost(worker: SlowWorker, price: float) -> str:
    """Return words such as `is 2 times slower and has cost the job 90 s; a new pod costs 30 s`."""
    return (
        f"is {worker.slowdown:.3g} times slower and has cost the job {worker.lost_seconds:,.0f} s; a new pod "
        f"costs {price:,.0f} s"
    )


def describe_slow(
    job: JobView, worker: SlowWorker, price: float, *, shared_lost_seconds: float, misses_saving: bool
) -> str:
    """Explain a slow worker: its slowdown, its cost, the cause and the fix.

    `shared_lost_seconds` includes the workers that would be replaced with it.
    """
    title, remedy = CAUSES[worker.cause]
    text = f"it {describe_cost(worker, price)}"
    if shared_lost_seconds > worker.lost_seconds:
        others = "the other slow workers" if job.restarts_all else "the other slow workers on its node"
        text += f"; together with {others}, it has cost {shared_lost_seconds:,.0f} s"
        worker = structs.replace(worker, lost_seconds=shared_lost_seconds)
    saving = break_even.missed_saving(job, [worker], price)
    if saving >= 1 and misses_saving:
        text += f", so mode Enforce would have saved about {saving:,.0f} s so far"
    elif not any(break_even.due_groups(job, [worker], price)):
        text += f", so {_when_replacement_pays(price)}"
    return f"{text}; cause: {title}; remedy: {remedy}"


def _when_replacement_pays(price: float) -> str:
    return (
        f"a replacement pays once it has cost {break_even.PRICE_MULTIPLE * price:,.0f} s and "
        f"has been slow for {LASTING_SECONDS / 60:g} min"
    )


def describe_not_slow(
    member: MemberView, follow_up: FollowUp | None, *, is_alone: bool, is_compared: bool
) -> tuple[State, str]:
    """Return the state of a worker that is not known to be slow, and a sentence that explains it."""
    if is_alone:
        return "Uncertain", "there is no other worker to compare it with"
    if not is_compared:
        return "WarmingUp", f"the workers are first compared after at most {BLOCK} iterations"
    if not member.ready:
        return "Uncertain", member.why_not_ready
    if follow_up is not None and is_new_process(follow_up, member):
        return "Recovering", "it has taken over from a slow worker, and its speed is being measured"
    return "Healthy", "it is not slow, or not for a cause that a new pod could cure"


def detected_event(member: MemberView, verdict: WorkerHealth, price: float) -> Event:
    """Return the warning event for a new straggler."""
    if verdict.lost_seconds is None:  # only the thresholds have found it
        message = f"{name_worker(member)}: {verdict.reason}"
    else:
        title, remedy = CAUSES[verdict.cause]
        message = (
            f"{name_worker(member)}: {title}, {verdict.ratio:.3g} times slower, "
            f"{verdict.lost_seconds:,.0f} s lost ({_when_replacement_pays(price)}); {remedy}"
        )
    return Event(kind="Warning", reason=reasons.STRAGGLER_DETECTED, message=message)


def too_many_slow_event(slow_count: int, worker_count: int) -> Event:
    """Return the warning that too many workers are slow at once for all of them to be replaced."""
    message = (
        f"{slow_count} of {worker_count} workers are slow at the same time, so only "
        "one that is clearly slower than the rest is replaced; if the job runs on two kinds of "
        "machine, balance its batches"
    )
    return Event(kind="Warning", reason=reasons.STRAGGLERS_JOB_WIDE, message=message)

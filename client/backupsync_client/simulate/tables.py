"""Simulation results as aligned Markdown tables."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import fmean

from backupsync.runtime.formatting import format_count
from backupsync.runtime.markdown import markdown_table
from backupsync.spec import RunPolicy
from backupsync_client.simulate.backup_sweep import Sweep
from backupsync_client.simulate.cluster.scenarios import ScenarioResult
from backupsync_client.simulate.cluster.spot_scenarios import SpotResult
from backupsync_client.simulate.comparison import Comparison, RuleResult
from backupsync_client.simulate.straggler_rules import NEVER, ORACLE

NONE = "-"


def render(result: Comparison) -> Iterator[str]:
    """Yield the lines of a comparison of straggler rules."""
    jobs = f"{result.jobs} job{'s' * (result.jobs > 1)}"
    yield (
        f"Simulated {jobs} of {result.iterations} iterations per scenario, with "
        f"{format_count(result.workers, 'worker')}, {format_count(result.backup_workers, 'backup worker')} "
        f"and {result.step_seconds:g} s per step (first random seed: {result.first_seed}). Worker speed is "
        f"measured in windows of at least {result.window_iterations} iterations and "
        f"{result.window_seconds:g} s."
    )
    yield ""
    ranked = sorted(result.totals, key=lambda line: line.time_ratio)
    yield from _table_of([_total(line) for line in ranked])
    yield from ("", *_LEGEND, "")
    if len(result.scenarios) > 1:
        yield from _job_times(result)
        yield (
            "False positives (restarts or replacements of workers that were not permanently slow) per "
            "10,000 worker-iterations:"
        )
        yield ""
        yield from _matrix(result, _false)
        yield ""
        yield (
            "Stragglers detected out of all, median time until detection in measurement windows, and time "
            "saved:"
        )
        yield ""
        yield from _matrix(result, _found)
        yield ""
    yield from (*_described(result.scenarios), "", *_described(result.rules))


def _job_times(result: Comparison) -> Iterator[str]:
    yield "Job time over that on healthy machines, and in parentheses the actions per job:"
    yield ""
    yield from _matrix(result, lambda line: f"{line.time_ratio:.3f} ({line.steps / result.jobs:.1f})")
    yield ""
    slowed = {line.scenario for line in result.lines if line.rule == NEVER.name and line.time_ratio > 1}
    incurable = slowed & {
        line.scenario for line in result.lines if line.rule == ORACLE.name and line.saved <= 0
    }
    if incurable:
        yield "Job time over that of never acting, where the oracle's replacements save nothing:"
        yield ""
        yield from _matrix(
            result, lambda line: f"{1 - line.saved:.3f}" if line.scenario in incurable else NONE
        )
        yield ""


def render_cluster(results: Sequence[ScenarioResult]) -> list[str]:
    """Return the results of the scenarios on a simulated cluster with limited nodes, as text tables."""
    jobs = format_count(len(results[0].jobs), "job")
    lines = [f"Simulated {jobs} per row in mode Enforce (first random seed: {results[0].first_seed}).", ""]
    for is_ddp, title in ((False, "With a parameter server:"), (True, "In DDP mode:")):
        if rows := [_cluster_row(result) for result in results if result.ddp == is_ddp]:
            lines += [title, "", *_table_of(rows), ""]
    lines += [*_CLUSTER_LEGEND, ""]
    return lines + _described({result.scenario: result.description for result in results})


def _described(descriptions: Mapping[str, str]) -> list[str]:
    width = max(map(len, descriptions))
    return [f"{name:{width}}  {what}" for name, what in descriptions.items()]


def _cluster_row(result: ScenarioResult) -> dict[str, str]:
    failures = [job.failure for job in result.jobs if job.failure]
    return {
        "scenario": result.scenario,
        "over healthy": _ratio(result.time_ratio),
        "over never acting": _ratio(result.time_over_never_acting),
        "replacements": f"{fmean(job.replacements for job in result.jobs):.1f}",
        "withdrawals": f"{fmean(job.withdrawals for job in result.jobs):.1f}",
        "repeated steps": str(sum(job.repeated_steps for job in result.jobs)),
        "failures": f"{len(failures)} ({', '.join(sorted(set(failures)))})" if failures else "0",
    }


_CLUSTER_LEGEND = (
    "The time of the jobs that finished is given over their time on healthy machines, and over their time if",
    "no worker is replaced. Replacements are new pods that trained, and withdrawals are those deleted before",
    "that, both per job. Repeated steps and failures are totals. `-o json` adds each job's events.",
)


def render_spot(results: Sequence[SpotResult]) -> list[str]:
    """Return the results of the simulated jobs on spot machines, as a text table with a legend."""
    first = results[0]
    jobs = format_count(len(first.jobs), "job")
    lines = [f"Simulated {jobs} of {first.hours:g} h per row (first random seed: {first.first_seed}).", ""]
    lines += [*_table_of([_spot_row(result) for result in results]), "", *_SPOT_LEGEND, ""]
    return lines + _described({result.scenario: result.description for result in results})


def _spot_row(result: SpotResult) -> dict[str, str]:
    default_deadline = RunPolicy().pending_deadline_seconds
    return {
        "scenario": result.scenario,
        "policy": result.policy,
        "N + b": f"{result.workers} + {result.backup_workers}",
        "with minBatchSize": f"{result.trained_share:.3f}",
        "without": f"{result.trained_share_fixed_pass:.3f}",
        "losses": f"{fmean(job.lost_machines for job in result.jobs):.1f}",
        "returns": f"{fmean(job.returns_to_checkpoint for job in result.jobs):.1f}",
        "long waits": str(sum(job.longest_standstill_seconds > default_deadline for job in result.jobs)),
        "failures": str(sum(job.failure is not None for job in result.jobs)),
    }


_SPOT_LEGEND = (
    "Both figures are the share of the paid machine time whose steps are kept. With minBatchSize, a pass",
    "takes a time proportional to its examples; without it, workers take whole mini-batches. Lost machines",
    "and returns to the checkpoint are per job. Long waits counts the jobs that stood still for longer than",
    "the default of runPolicy.pendingDeadlineSeconds, which is a day here.",
)


def render_sweep(swept: Sequence[Sweep]) -> list[str]:
    """Return the simulated speedups for each number of backup workers, as text tables."""
    lines = [line for result in swept for line in _choices(result)]
    return [*lines, *SWEEP_LEGEND]


def _choices(result: Sweep) -> Iterator[str]:
    yield f"Ways to split {result.machines} machines into N workers and b backup workers ({result.source}):"
    yield ""
    gains = ("iterations_gain", "equal_gain", "fourfold_gain", "gradients_gain")
    best = [result.best(gain) for gain in gains]
    rows = []
    for choice in result.choices:
        b = choice.backup_workers
        marked = [
            f"{getattr(choice, gain):.3f}{'*' if b == best_b else ' '}"
            for gain, best_b in zip(gains, best, strict=True)
        ]
        rows.append((str(b), str(choice.workers), f"{choice.iteration_seconds:.3g}", *marked))
    noise = ("no noise", f"noise {result.machines}", f"noise {4 * result.machines}", "very noisy")
    yield from _table(("b", "N", "s / iteration", *noise), rows)
    yield ""


SWEEP_LEGEND = (
    "The last four columns show how much faster training reaches the same quality than without backup",
    "workers; * marks the best. The noisier the gradients, the more it costs to drop some. Use the column",
    "closest to your job's gradient noise scale, which `backupsync status` shows.",
)
_LEGEND = (
    "The rules are ranked by job time: the time that the jobs took, over their time on healthy machines.",
    "Actions are restarts and replacements. False positives are actions on workers that were not permanently",
    "slow, per 10,000 worker-iterations; ineffective actions left a straggler just as slow. The delay is",
    "the time until a straggler is detected, in measurement windows unless the column says otherwise.",
)


def _total(line: RuleResult) -> dict[str, str]:
    return {
        "rule": line.rule,
        "false positives": f"{line.false_per_10000:.2f}",
        "detected": f"{line.found} of {line.stragglers}",
        "median delay": _number(line.delay_windows_median),
        "max delay": _number(line.delay_windows_max),
        "median delay (iterations)": _number(line.delay_iterations_median),
        "actions": str(line.steps),
        "ineffective": str(line.futile_steps),
        "time saved": f"{line.saved:.1%}",
        "job time": f"{line.time_ratio:.3f}",
    }


def _false(line: RuleResult) -> str:
    return f"{line.false_per_10000:.2f}" if line.false_steps else NONE


def _found(line: RuleResult) -> str:
    if not line.stragglers:
        return NONE
    delay = "" if line.delay_windows_median is None else f" in {line.delay_windows_median:g}"
    return f"{line.found}/{line.stragglers}{delay}, {line.saved:.1%}"


def _matrix(result: Comparison, cell: Callable[[RuleResult], str]) -> Iterator[str]:
    cells = {(line.scenario, line.rule): cell(line) for line in result.lines}
    rows = [(name, *(cells[name, rule] for rule in result.rules)) for name in result.scenarios]
    yield from _table(("scenario", *result.rules), [row for row in rows if set(row[1:]) != {NONE}])


def _table_of(rows: Sequence[Mapping[str, str]]) -> list[str]:
    return _table(list(rows[0]), [list(row.values()) for row in rows])


def _table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    return markdown_table(headings, rows, right=range(1, len(headings)), pad=True).splitlines()


def _ratio(value: float | None) -> str:
    return NONE if value is None else f"{value:.3f}"


def _number(value: float | None) -> str:
    return NONE if value is None else f"{value:g}"

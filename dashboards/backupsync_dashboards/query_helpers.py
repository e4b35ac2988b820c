"""Shared PromQL selectors and helpers for building queries and panels."""

from typing import Final

from backupsync_dashboards.model import Panel, Query, Threshold, Unit

JOB: Final = 'namespace="$namespace", job_name="$job_name"'
"""The labels of a job's series, set by the scrape config for its pods and by the operator for its own."""
AGGREGATOR: Final = f'{JOB}, role="aggregator"'
WORKER: Final = f'{JOB}, role="worker"'
JOBS: Final = 'namespace=~"$namespace"'
"""All jobs that the platform dashboard shows."""
AGGREGATORS: Final = f'{JOBS}, role="aggregator"'
ANY_JOB: Final = '__name__=~"backupsync_iteration|backupsync_job_info"'
"""Local runs and observed jobs have only the first metric, and a job without an aggregator only the second.

At each refresh, Grafana replaces a chosen job that the variable does not list with the first that it does.
"""
RATE: Final = "$__rate_interval"
"""Grafana's rate interval: at least four scrapes and at least one pixel."""
MEMBER: Final = "worker {{rank}}-{{attempt}}"
"""Includes the attempt, like the pod name, because a rank has two workers during a replacement."""

NEVER_DROPPED: Final = "no gradient was dropped"
NEVER_REFUSED: Final = "nothing was refused"
NEVER_SLOW: Final = "no worker has been slow"
NEVER_DONE: Final = "no remediation has happened"
NO_OPERATOR: Final = "exported only by an operator that has checked for stragglers"
NO_WINDOW: Final = "no window has closed yet"


def one(metric: str, labels: str = "", of: str = AGGREGATOR) -> str:
    """Query one value for the job; the maximum, because two aggregators overlap during a replacement."""
    return f"max({select(metric, labels, of)})"


def total(metric: str, labels: str = "", of: str = AGGREGATOR) -> str:
    """Query the sum of the job's series."""
    return f"sum({select(metric, labels, of)})"


def largest(by: str, metric: str, labels: str = "", of: str = AGGREGATOR) -> str:
    """Query the maximum for each value of the labels `by`."""
    return f"max by ({by}) ({select(metric, labels, of)})"


def per_worker(metric: str, labels: str = "", of: str = AGGREGATOR) -> str:
    """Query one value per worker, by rank and attempt."""
    return largest("rank, attempt", metric, labels, of)


def rate(metric: str, labels: str = "", of: str = AGGREGATOR, by: str = "") -> str:
    """Query the per-second rate of one of the job's counters."""
    grouping = f" by ({by}) " if by else ""
    return f"sum{grouping}(rate({select(metric, labels, of)}[{RATE}]))"


def increase(metric: str, span: str, of: str) -> str:
    """Query a counter's increase over the last `span`, including its first event.

    A labelled counter starts at 1, which increase() misses, so a new series also contributes its first value.
    """
    series = select(metric, of=of)
    grown = f"increase({series}[{span}])"
    return f"({grown} + (min_over_time({series}[{span}]) unless {series} offset {span}) or {grown})"


def select(metric: str, labels: str = "", of: str = AGGREGATOR) -> str:
    """Build a series selector."""
    inside = ", ".join(part for part in (of, labels) if part)
    return f"{metric}{{{inside}}}" if inside else metric


def number(
    title: str,
    description: str,
    unit: Unit,
    expr: str,
    *,
    legend: str = "",
    optional: str = "",
    decimals: int | None = None,
    steps: tuple[Threshold, ...] = (),
    width: int = 4,
) -> Panel:
    """Build a panel that shows one current value."""
    return Panel(
        title=title,
        description=description,
        unit=unit,
        queries=(Query(expr=expr, legend=legend, optional=optional),),
        kind="number",
        width=width,
        height=3,
        low=None,
        decimals=decimals,
        steps=steps,
    )

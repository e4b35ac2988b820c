"""The PromQL query for a job's step times, and the parser of its response.

It uses a range selector so that samples keep their scrape timestamps. An instant vector would carry the query
time instead, and would be empty after a single failed scrape.
"""

import json
import math
from bisect import bisect_left
from email.utils import parsedate_to_datetime
from typing import Final, Literal, NamedTuple

import msgspec

from backupsync import reasons
from backupsync.planner.kube.names import pod_name
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.stragglers.samples import (
    HEARTBEAT,
    METRICS,
    OWN_LABELS,
    Samples,
    Series,
    samples_of,
    unusable_samples,
)

QUERIED_METRICS: Final = (HEARTBEAT, *METRICS)
LOOK_BACK: Final = 2
"""A query's range in `stragglers.staleSeconds`. Above 1, old samples show as stale rather than missing."""
_MAX_SKEW_FRACTION: Final = 0.5
"""The tolerated skew between Prometheus and the operator, as a fraction of `stragglers.staleSeconds`. A
sample's age is measured across both clocks, so more would make fresh samples look stale, or the reverse.
"""
ONE_SCRAPE_SECONDS: Final = 0.05
"""Tolerance for rounding in the timestamps of one scrape; consecutive scrapes are never this close."""
DELIVERY_SECONDS: Final = 10.0
"""How long one scrape's series may take to arrive: remote write sends batches that each wait up to 5 s."""
MAX_QUOTE_LENGTH: Final = 200


class JobQuery(NamedTuple):
    """Selects a job's current aggregator by its target labels, which only service discovery can set."""

    namespace: str
    job: str
    uid: str
    """The job's uid, which excludes a deleted job of the same name."""
    epoch: int
    stale_after: float

    @property
    def pod(self) -> str:
        """Name of the aggregator's pod."""
        return pod_name(self.job, ReplicaId("aggregator", 0, self.epoch))

    @property
    def target(self) -> dict[str, str]:
        """The labels of the aggregator's scrape target."""
        return {"namespace": self.namespace, "pod": self.pod, "job_uid": self.uid}


def promql(query: JobQuery) -> str:
    """Return the PromQL range query for the recent scrapes of an aggregator's straggler metrics."""
    target = ",".join(f"{name}={json.dumps(value)}" for name, value in query.target.items())
    metrics = "|".join(QUERIED_METRICS)
    seconds = _query_range_seconds(query)
    # Select the medians, and all series without a quantile.
    return f'{{__name__=~"{metrics}",quantile=~"0.5|",{target}}}[{seconds}s]'


def _query_range_seconds(query: JobQuery) -> int:
    return max(1, round(LOOK_BACK * query.stale_after))


class _Row(msgspec.Struct):
    metric: dict[str, str]
    values: list[tuple[float, str]] = []


class _Data(msgspec.Struct):
    resultType: Literal["matrix"]  # noqa: N815 -- the field's name in the response
    result: list[_Row]


class _Response(msgspec.Struct):
    status: Literal["success", "error"]
    data: _Data | None = None
    error: str = ""
    warnings: list[str] = []


class _Scrapes(msgspec.Struct):
    """The time series of one Prometheus scrape target, with the times of its first and last sample."""

    rows: list[_Row] = []
    first: float = math.inf
    last: float = -math.inf


_OWN: Final = OWN_LABELS | {"__name__"}
_EXPORTED_LABELS: Final = frozenset(f"exported_{name}" for name in OWN_LABELS)
"""The names that Prometheus gives to series labels that collide with target labels."""
_decoder = msgspec.json.Decoder(_Response)


def parse_response(body: bytes, query: JobQuery, now: float, date: str = "") -> Samples:
    """Parse a response into samples, whose `problem` says why if none are usable.

    `now` and the server's `date` header reveal clock skew.
    """
    try:
        response = _decoder.decode(body)
        if response.status == "error":
            text = f"Prometheus rejected the query: {quote(response.error)}"
            return _no_samples(query, reasons.QUERY_REFUSED, text)
        targets = _by_target(response.data, query)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        text = f"Prometheus returned an invalid response: {quote(str(error))}"
        return _no_samples(query, reasons.ANSWER_INVALID, text)
    skew = _clock_skew(date, now)
    if abs(skew) > _MAX_SKEW_FRACTION * query.stale_after:
        side = "ahead of" if skew > 0 else "behind"
        text = (
            f"the clock of Prometheus is {abs(skew):.0f} s {side} the operator's, so the age of its samples "
            "is unknown"
        )
        return _no_samples(query, reasons.CLOCKS_DIFFER, text)
    samples = _samples(targets, query, now)
    if samples.problem and response.warnings:
        # Warnings matter only if samples are missing: otherwise they usually concern another store.
        text = f"Prometheus returned a partial response: {quote(response.warnings[0])}"
        return _no_samples(query, reasons.ANSWER_INCOMPLETE, text)
    return samples


def _clock_skew(date: str, now: float) -> float:
    try:
        return parsedate_to_datetime(date).timestamp() - now
    except (ValueError, OverflowError):
        return 0.0


def error_message(body: bytes) -> str:
    """Return the error message of a response in the Prometheus format, or an empty string."""
    try:
        return quote(_decoder.decode(body).error)
    except (msgspec.MsgspecError, RecursionError):
        return ""


def quote(text: str) -> str:
    """Reduce text from Prometheus to one short, printable line for an error message."""
    beginning = text[: 4 * MAX_QUOTE_LENGTH]
    printable = "".join(character if character.isprintable() else " " for character in beginning)
    line = " ".join(printable.split())
    return line if len(line) <= MAX_QUOTE_LENGTH else f"{line[:MAX_QUOTE_LENGTH]}..."


def _samples(targets: dict[frozenset[tuple[str, str]], _Scrapes], query: JobQuery, now: float) -> Samples:
    if not targets:
        return _no_samples(query, reasons.METRICS_MISSING, _missing(query))
    newest = max(targets.values(), key=lambda target: target.last)
    target_labels = {label for target in targets for label, _ in target}
    if exported := sorted(target_labels & _EXPORTED_LABELS):
        text = (
            f"Prometheus renamed a metric label of {query.pod} to {exported[0]}, because a target label has "
            "the same name; remove that target label"
        )
        return _no_samples(query, reasons.LABELS_CLASH, text)
    if any(_overlaps(newest, other) for other in targets.values() if other is not newest):
        text = (
            f"Prometheus scrapes the pod {query.pod} as {len(targets)} targets at once instead of one: "
            f"{_differences(list(targets))}"
        )
        return _no_samples(query, reasons.METRICS_AMBIGUOUS, text)
    # Scrapes may be half of `stale_after` apart, so a longer wait would make the previous one stale.
    rows = _without_partial_scrapes(newest.rows, now - min(DELIVERY_SECONDS, query.stale_after / 2))
    # A series whose last sample is from an earlier scrape has ended since, and is left out.
    continued = sorted({at for row in rows for at, _ in row.values[:-1]})
    series = [
        Series(
            name=row.metric.get("__name__", ""),
            labels={name: value for name, value in row.metric.items() if name in OWN_LABELS},
            value=float(row.values[-1][1]),
            at=row.values[-1][0],
        )
        for row in rows
        if not _near(row.values[-1][0], continued)
    ]
    return samples_of(series, epoch=query.epoch, now=now, stale_after=query.stale_after)


def _without_partial_scrapes(rows: list[_Row], delivered_until: float) -> list[_Row]:
    """Drop the scrapes after the Unix time `delivered_until` that lack a series, which may still arrive."""
    times = [at for row in rows for at, _ in row.values]
    last_delivered = max((at for at in times if at <= delivered_until), default=min(times))
    ends = (row.values[-1][0] for row in rows)
    last_whole = min(end for end in ends if end >= last_delivered - ONE_SCRAPE_SECONDS)
    until = last_whole + ONE_SCRAPE_SECONDS
    shortened = (_Row(row.metric, [(at, text) for at, text in row.values if at <= until]) for row in rows)
    return [row for row in shortened if row.values]


def _by_target(data: _Data | None, query: JobQuery) -> dict[frozenset[tuple[str, str]], _Scrapes]:
    """Group series by scrape target. Raises ValueError for an unexpected series or a non-numeric value."""
    if data is None:
        raise ValueError("it contains no data")
    targets: dict[frozenset[tuple[str, str]], _Scrapes] = {}
    for given in data.result:
        # Skip NaN, which VictoriaMetrics returns for a failed scrape where Prometheus returns nothing.
        row = _Row(given.metric, [(at, text) for at, text in given.values if not math.isnan(float(text))])
        if not row.values:
            continue
        if not query.target.items() <= row.metric.items():
            raise ValueError(
                f"it contains time series of {row.metric.get('pod', 'an unknown pod')}, which the "
                "operator did not ask for"
            )
        target = frozenset(item for item in row.metric.items() if item[0] not in _OWN)
        scrapes = targets.setdefault(target, _Scrapes())
        scrapes.rows.append(row)
        scrapes.first = min(scrapes.first, row.values[0][0])
        scrapes.last = max(scrapes.last, row.values[-1][0])
    return targets


def _near(at: float, times: list[float]) -> bool:
    """Whether the sorted scrape `times` contain `at`, allowing for the rounding of timestamps."""
    index = bisect_left(times, at - ONE_SCRAPE_SECONDS)
    return index < len(times) and times[index] <= at + ONE_SCRAPE_SECONDS


def _overlaps(newest: _Scrapes, other: _Scrapes) -> bool:
    """Whether Prometheus scrapes two targets at the same time, as opposed to one after the other."""
    return other.last >= newest.first or newest.first == newest.last


def _missing(query: JobQuery) -> str:
    labels = ", ".join(f"{name}={value!r}" for name, value in query.target.items())
    return (
        f"Prometheus has no samples of {query.pod} from the last {_query_range_seconds(query)} s with the "
        f"labels {labels}; unless the pod has just "
        "started, check that it scrapes the pods of jobs with the labels of the chart's PodMonitor"
    )


def _differences(targets: list[frozenset[tuple[str, str]]]) -> str:
    shared = frozenset.intersection(*targets)
    differing = []
    for target in targets[:3]:
        labels = ", ".join(f'{name}="{value}"' for name, value in sorted(target - shared))
        differing.append("{" + labels + "}")
    return quote(" and ".join(sorted(differing)))


def _no_samples(query: JobQuery, reason: reasons.Reason, problem: str) -> Samples:
    return unusable_samples(reason, problem, epoch=query.epoch)

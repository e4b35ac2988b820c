"""From the body of an answer to samples. Pure; whatever a server says, the result is samples or a reason.

The only target that there is counts, with the newest sample of each series that has not ended: two targets at
once are ambiguous, not to be averaged. A series has ended where others of its last scrape went on without it.
That the newest scrape lacks it is not enough: Thanos chooses between two replicas of Prometheus for each
series by itself, so that series side by side may be of different scrapes.
"""

import math
from bisect import bisect_left
from email.utils import parsedate_to_datetime
from typing import Final, Literal

import msgspec

from backupsync.stragglers import Samples, Series, samples_of, unusable
from backupsync.stragglers.samples import OWN_LABELS
from backupsync_operator.prometheus.queries import Question, look_back

ONE_SCRAPE_SECONDS: Final = 0.05
"""All series of one scrape bear one timestamp, but for rounding; the next scrape is never as near."""
LONGEST_WORDS: Final = 200
"""Characters of a server's own words that are passed on."""


class _Row(msgspec.Struct):
    metric: dict[str, str]
    values: list[tuple[float, str]] = []


class _Data(msgspec.Struct):
    resultType: Literal["matrix"]  # noqa: N815 -- Prometheus' own word
    result: list[_Row]


class _Answer(msgspec.Struct):
    status: Literal["success", "error"]
    data: _Data | None = None
    error: str = ""
    warnings: list[str] = []


class _Scrapes(msgspec.Struct):
    """The series of one target."""

    rows: list[_Row] = []
    first: float = math.inf
    last: float = -math.inf


_OWN: Final = OWN_LABELS | {"__name__"}
_PUSHED: Final = frozenset(f"exported_{name}" for name in OWN_LABELS)
"""What the labels of series become where the target has labels of those names."""
_decoder = msgspec.json.Decoder(_Answer)


def read(body: bytes, question: Question, now: float, date: str = "") -> Samples:
    """Return the samples that an answer holds, or why it holds none.

    `now` (Unix seconds) and the server's `date` header tell whether the two clocks agree.
    """
    try:
        answer = _decoder.decode(body)
        if answer.status == "error":
            return _refused(question, "QueryRefused", f"Prometheus: {words(answer.error)}")
        targets = _by_target(answer.data, question)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        said = f"Prometheus gives no answer to what was asked: {words(str(error))}"
        return _refused(question, "AnswerInvalid", said)
    skew = clock_skew(date, now)
    if abs(skew) > question.stale_after / 2:
        side = "ahead of" if skew > 0 else "behind"
        said = (
            f"the clock of Prometheus is {abs(skew):.0f} s {side} the operator's: scrapes have no known age"
        )
        return _refused(question, "ClocksDiffer", said)
    samples = _samples(targets, question, now)
    if samples.problem and answer.warnings:
        # Only then: a job's series are of one scrape, and what is missing is mostly another store's.
        said = f"Prometheus answers in part only: {words(answer.warnings[0])}"
        return _refused(question, "AnswerIncomplete", said)
    return samples


def clock_skew(date: str, now: float) -> float:
    """Return how many seconds the server's clock is ahead by its Date header; 0 where that says nothing."""
    try:
        return parsedate_to_datetime(date).timestamp() - now
    except (ValueError, OverflowError):
        return 0.0


def fault(body: bytes) -> str:
    """Return what a server says of its own fault, where it says so as Prometheus does; else nothing."""
    try:
        return words(_decoder.decode(body).error)
    except (msgspec.MsgspecError, RecursionError):
        return ""


def words(text: str | bytes) -> str:
    """Return words of a server that are fit to be shown: one short line, printable."""
    shown = text.decode("utf-8", "replace") if isinstance(text, bytes) else text
    line = " ".join("".join(c if c.isprintable() else " " for c in shown[: 4 * LONGEST_WORDS]).split())
    return line if len(line) <= LONGEST_WORDS else f"{line[:LONGEST_WORDS]}..."


def _samples(targets: dict[frozenset[tuple[str, str]], _Scrapes], question: Question, now: float) -> Samples:
    if not targets:
        return _refused(question, "MetricsMissing", _missing(question))
    newest = max(targets.values(), key=lambda target: target.last)
    if pushed := sorted({label for target in targets for label, _ in target} & _PUSHED):
        said = f"a label of target {question.pod} pushes that of its series aside ({pushed[0]}): take it away"
        return _refused(question, "LabelsClash", said)
    if any(_beside(newest, other) for other in targets.values() if other is not newest):
        said = f"{question.pod} is scraped as {len(targets)} targets at once: {_differences(list(targets))}"
        return _refused(question, "MetricsAmbiguous", said)
    went_on = sorted({at for row in newest.rows for at, _ in row.values[:-1]})
    series = [
        Series(
            name=row.metric.get("__name__", ""),
            labels={name: value for name, value in row.metric.items() if name in OWN_LABELS},
            value=float(row.values[-1][1]),
            at=row.values[-1][0],
        )
        for row in newest.rows
        if not _near(row.values[-1][0], went_on)
    ]
    return samples_of(series, epoch=question.epoch, now=now, stale_after=question.stale_after)


def _by_target(data: _Data | None, question: Question) -> dict[frozenset[tuple[str, str]], _Scrapes]:
    """Sort series by the labels of their target. Raises ValueError for what was not asked, or no number."""
    if data is None:
        raise ValueError("there is no data in it")
    targets: dict[frozenset[tuple[str, str]], _Scrapes] = {}
    for given in data.result:
        # NaN is no figure; of a scrape that failed VictoriaMetrics says so, where Prometheus says nothing.
        row = _Row(given.metric, [(at, said) for at, said in given.values if not math.isnan(float(said))])
        if not row.values:
            continue
        if not question.target.items() <= row.metric.items():
            raise ValueError(f"series of {row.metric.get('pod', 'no pod')} are in it")
        target = frozenset(item for item in row.metric.items() if item[0] not in _OWN)
        scrapes = targets.setdefault(target, _Scrapes())
        scrapes.rows.append(row)
        scrapes.first = min(scrapes.first, row.values[0][0])
        scrapes.last = max(scrapes.last, row.values[-1][0])
    return targets


def _near(at: float, times: list[float]) -> bool:
    """Whether a scrape at `at` is among these, in order."""
    place = bisect_left(times, at - ONE_SCRAPE_SECONDS)
    return place < len(times) and times[place] <= at + ONE_SCRAPE_SECONDS


def _beside(newest: _Scrapes, other: _Scrapes) -> bool:
    """Whether two targets are scraped side by side; one that came after the other ended is another matter."""
    return other.last >= newest.first or newest.first == newest.last


def _missing(question: Question) -> str:
    return (
        f"Prometheus has scraped nothing of {question.pod} in {look_back(question)} s under the labels "
        f"{', '.join(f'{k}={v!r}' for k, v in question.target.items())}: "
        f"does it scrape the pods of jobs under the labels of the chart's PodMonitor?"
    )


def _differences(targets: list[frozenset[tuple[str, str]]]) -> str:
    """Name the labels in which targets differ, and how."""
    shared = frozenset.intersection(*targets)
    differing = ["{" + ", ".join(f'{k}="{v}"' for k, v in sorted(t - shared)) + "}" for t in targets[:3]]
    return words(" and ".join(sorted(differing)))


def _refused(question: Question, reason: str, problem: str) -> Samples:
    return unusable(reason, problem, epoch=question.epoch)

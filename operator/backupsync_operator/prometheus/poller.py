"""Polls Prometheus for each running job, outside the workqueue and at a bounded rate.

While Prometheus is down, one probe query per interval replaces the queries of all jobs. A job is enqueued
only when a window has closed, the loss of a slow worker has grown, or the error has changed.
"""

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from backupsync import reasons
from backupsync.planner.stragglers.samples import Samples, unusable_samples
from backupsync_operator.clock import loop_time
from backupsync_operator.k8s.kinds import Key
from backupsync_operator.prometheus.client import PrometheusClient, QueryError
from backupsync_operator.prometheus.queries import JobQuery, parse_response, promql
from backupsync_operator.telemetry.metrics import OperatorMetrics

MAX_CONCURRENT_QUERIES: Final = 4
OUTAGE_THRESHOLD: Final = 3
"""How many jobs' queries must fail in a row before an error such as a timeout counts as an outage."""
PROBE: Final = 0.8
"""The time between probes in an outage, in polling intervals. Below 1, a single job never skips a query."""

_log = logging.getLogger(__name__)


class SampleSource:
    """Queries one Prometheus for the metrics of jobs' workers, with a circuit breaker for outages."""

    def __init__(
        self,
        client: PrometheusClient,
        metrics: OperatorMetrics,
        *,
        interval: float,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._client = client
        self._metrics = metrics
        self._interval = interval
        self._clock = clock
        self._concurrency = asyncio.Semaphore(MAX_CONCURRENT_QUERIES)
        self._outage: QueryError | None = None
        self._probe_at = 0.0
        self._unanswered: set[Key] = set()
        """The jobs whose queries have failed since any job's last succeeded."""

    async def samples(self, question: JobQuery) -> Samples:
        """Return a job's latest samples, or the reason why there are none. Raises only on cancellation."""
        try:
            self._raise_if_down()
            async with self._concurrency:
                self._raise_if_down()  # the server may have gone down while this query waited
                if self._outage is not None:
                    self._probe_at = loop_time() + self._interval * PROBE
                samples = await self._query(question)
        except QueryError as error:
            samples = unusable_samples(error.reason, str(error), epoch=question.epoch)
        if samples.problem:
            self._metrics.each_job.failed(Key(question.namespace, question.job), samples.reason)
        return samples

    def _raise_if_down(self) -> None:
        if self._outage is not None and loop_time() < self._probe_at:
            raise self._outage

    def _means_outage(self, error: QueryError) -> bool:
        is_confirmed = self._outage is not None or len(self._unanswered) >= OUTAGE_THRESHOLD
        return error.outage == "certain" or (error.outage == "possible" and is_confirmed)

    async def _query(self, query: JobQuery) -> Samples:
        started = loop_time()
        try:
            reply = await self._client.query(promql(query))
        except QueryError as error:
            self._unanswered.add(Key(query.namespace, query.job))
            if self._means_outage(error):
                if self._outage is None or self._outage.reason != error.reason:
                    _log.warning("cannot query Prometheus: %s: %s", error.reason, error)
                self._outage = error
                self._probe_at = loop_time() + self._interval * PROBE
            raise
        finally:
            self._metrics.query_seconds.observe(loop_time() - started)
        self._unanswered.clear()
        if self._outage is not None:
            _log.info("Prometheus is responding again")
            self._outage = None
        return parse_response(reply.body, query, self._clock(), reply.date)


class PrometheusPoller:
    """Polls Prometheus for each job's metrics, in one asyncio task per job, and keeps the latest result."""

    def __init__(
        self,
        ask: Callable[[JobQuery], Awaitable[Samples]],
        wake: Callable[[Key], None],
        *,
        interval: float,
        draw: Callable[[], float] = random.random,
    ) -> None:
        self._query = ask
        self._enqueue = wake
        self._interval = interval
        self._draw = draw
        self._jobs: dict[Key, tuple[JobQuery, asyncio.Task[None]]] = {}
        self._latest: dict[Key, Samples] = {}

    def watch(self, key: Key, question: JobQuery) -> None:
        """Poll Prometheus with `question` for the job `key` from now on, in place of any earlier query."""
        current = self._jobs.get(key)
        if current is not None and current[0] == question:
            return
        before = self._latest.get(key)
        self.drop(key)
        if before is not None and current is not None and current[0].epoch == question.epoch:
            self._latest[key] = before  # keep the current window when the job is edited
        task = asyncio.create_task(self._run(key, question), name=f"poll Prometheus for {key}")
        self._jobs[key] = question, task

    def drop(self, key: Key) -> None:
        """Stop polling for this job and discard its samples."""
        current = self._jobs.pop(key, None)
        self._latest.pop(key, None)
        if current is not None:
            current[1].cancel()

    def latest(self, key: Key) -> Samples:
        """Return a job's latest samples, or the reason why there are none."""
        epoch = self._jobs[key][0].epoch if key in self._jobs else 0
        return self._latest.get(key) or unusable_samples(
            reasons.NOT_ASKED_YET, "Prometheus has not been queried yet", epoch=epoch
        )

    async def close(self) -> None:
        """Stop all polling."""
        tasks = [task for _, task in self._jobs.values()]
        for key in list(self._jobs):
            self.drop(key)
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, key: Key, query: JobQuery) -> None:
        # Spread the first queries over the interval, so that a starting operator does not send a burst.
        await asyncio.sleep(self._interval * self._draw())
        last_usable: Samples | None = None
        while True:
            before = relevant_fields(self._latest.get(key))
            try:
                samples = _later_samples(last_usable, await self._query(query), query.stale_after)
            except Exception:  # no response may end the polling task
                _log.exception("job %s: could not process the response from Prometheus", key)
                problem = "could not process the response from Prometheus"
                samples = unusable_samples(reasons.ANSWER_INVALID, problem)
            self._latest[key] = samples
            if not samples.problem:
                last_usable = samples
            if relevant_fields(samples) != before:
                self._enqueue(key)
            await asyncio.sleep(self._interval * (0.9 + 0.2 * self._draw()))


def _later_samples(previous: Samples | None, received: Samples, stale_after: float) -> Samples:
    """Return whichever samples were scraped later, because one Prometheus replica may lag behind another."""
    if previous is None or received.problem:
        return received
    # A longer lag would have been rejected as stale, so it means that the clocks were set back.
    return previous if 0 < previous.at - received.at <= stale_after else received


def relevant_fields(samples: Samples | None) -> tuple[Any, ...] | None:
    """Return a value that changes only when a job's samples call for another reconcile."""
    return None if samples is None else samples.version

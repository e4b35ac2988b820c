"""The workqueue: deduplication, exclusive processing and exponential backoff."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from monitoring.operator_metrics import metric_sum

from backupsync_operator.controller.workqueue import ReconcileWorkers, WorkQueue
from backupsync_operator.k8s.kinds import Key
from backupsync_operator.telemetry.metrics import OperatorMetrics

A, B = Key("default", "a"), Key("default", "b")


def run(body: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(30):
            await body()

    asyncio.run(bounded())


def test_a_key_added_twice_is_taken_once() -> None:
    async def body() -> None:
        queue = WorkQueue()
        for key in (A, B, A):
            queue.add(key)
        assert (queue.depth, await queue.take(), await queue.take()) == (2, A, B)
        assert queue.depth == 0

    run(body)


def test_a_key_added_while_processing_is_requeued_afterwards() -> None:
    async def body() -> None:
        queue = WorkQueue()
        queue.add(A)
        assert await queue.take() == A
        queue.add(A)
        queue.add(A)
        assert queue.depth == 0
        queue.done(A)
        assert await queue.take() == A
        queue.done(A)
        assert queue.depth == 0

    run(body)


def test_a_delay_can_be_shortened_but_not_extended() -> None:
    async def body() -> None:
        queue = WorkQueue()
        queue.add_later(A, 3600.0)
        queue.add_later(A, 0.01)
        queue.add_later(A, 3600.0)
        assert await queue.take() == A
        queue.done(A, again_after=3600.0)
        queue.add(A)
        assert await queue.take() == A
        queue.close()

    run(body)


def test_an_add_during_processing_overrides_a_delay() -> None:
    async def body() -> None:
        queue = WorkQueue()
        queue.add(A)
        await queue.take()
        queue.add(A)
        queue.done(A, again_after=3600.0)
        assert await queue.take() == A

    run(body)


@pytest.mark.parametrize(("draw", "factor"), [(0.0, 0.75), (0.5, 1.0), (1.0, 1.25)])
def test_failures_back_off_exponentially_with_jitter_up_to_a_limit(draw: float, factor: float) -> None:
    async def body() -> None:
        queue = WorkQueue(first_pause=1.0, longest_pause=10.0, draw=lambda: draw)
        pauses = []
        for _ in range(6):
            queue.add(A)  # an event arrives during the backoff
            await queue.take()
            pauses.append(queue.failed(A))
        assert pauses == pytest.approx([factor * pause for pause in (1, 2, 4, 8, 10, 10)])
        queue.add(A)
        await queue.take()
        queue.done(A)
        queue.add(A)
        await queue.take()
        assert queue.failed(A) == pytest.approx(factor)
        queue.close()

    run(body)


def test_the_backoff_does_not_overflow_in_a_long_outage() -> None:
    async def body() -> None:
        queue = WorkQueue(longest_pause=60.0, draw=lambda: 0.5)
        for _ in range(1100):  # 2.0 ** 1024 raises OverflowError
            queue.add(A)
            pause = queue.failed(await queue.take())
        assert pause == 60.0
        queue.close()

    run(body)


def test_an_edit_during_a_failing_reconcile_is_retried_soon_without_spinning() -> None:
    async def body() -> None:
        queue = WorkQueue(first_pause=0.01, longest_pause=3600.0, draw=lambda: 0.5)
        for _ in range(12):
            queue.add(A)
            await queue.take()
            queue.add(A)
            assert queue.failed(A) <= 0.01
            assert queue.depth == 0
        assert await queue.take() == A

    run(body)


def test_the_age_of_the_oldest_key_is_reported() -> None:
    async def body() -> None:
        queue = WorkQueue()
        assert queue.oldest_seconds == 0.0
        queue.add(A)
        await asyncio.sleep(0.02)
        queue.add(B)
        assert queue.oldest_seconds >= 0.02
        await queue.take()
        await asyncio.sleep(0.02)
        assert queue.oldest_seconds >= 0.02  # a reconcile that takes long counts, too

    run(body)


def test_a_key_is_never_reconciled_concurrently() -> None:
    async def body() -> None:
        queue, metrics, reconciles = WorkQueue(), OperatorMetrics(), 0
        busy: set[Key] = set()
        done = asyncio.Event()

        async def reconcile(key: Key) -> float | None:
            nonlocal reconciles
            assert key not in busy
            busy.add(key)
            reconciles += 1
            queue.add(key)  # its own write enqueues it again
            await asyncio.sleep(0)
            busy.discard(key)
            if reconciles > 200:
                done.set()
            return None

        workers = ReconcileWorkers(queue, reconcile, metrics, 8)
        task = asyncio.create_task(workers.run())
        for number in range(4):
            queue.add(Key("default", f"job-{number}"))
        await done.wait()
        await workers.drain(5.0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert metric_sum(metrics, "backupsync_operator_overlapping_reconciles_total") == 0
        assert metric_sum(metrics, "backupsync_operator_reconcile_seconds_count", {"outcome": "bug"}) == 0
        assert metric_sum(metrics, "backupsync_operator_reconcile_seconds_count", {"outcome": "ok"}) >= 200

    run(body)


def test_an_internal_error_causes_a_backoff_and_kills_no_worker(caplog: pytest.LogCaptureFixture) -> None:
    async def body() -> None:
        queue, metrics, seen = WorkQueue(first_pause=0.01), OperatorMetrics(), asyncio.Event()

        async def reconcile(key: Key) -> float | None:
            if (
                key == A
                and metric_sum(metrics, "backupsync_operator_reconcile_seconds_count", {"outcome": "bug"}) < 3
            ):
                raise ZeroDivisionError
            if key == A:
                seen.set()
            return None

        workers = ReconcileWorkers(queue, reconcile, metrics, 1)
        task = asyncio.create_task(workers.run())
        queue.add(A)
        await seen.wait()
        assert workers.problem == ""
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    run(body)
    assert "ZeroDivisionError" in caplog.text

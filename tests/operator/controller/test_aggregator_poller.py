"""The aggregator poller: which responses trigger a reconcile, and which are ignored."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import pytest
from aiohttp import web
from waiting import until
from web_server import WebServer

from backupsync.protocol.control_api import AggregatorStatus, Desired, DesiredMember, MemberStatus, Refusal
from backupsync.reasons import Remark
from backupsync_operator.controller.aggregator_poller import AggregatorPollers, PollTarget, relevant_fields
from backupsync_operator.k8s.kinds import Key

KEY = Key("default", "digits")
TOKEN = "a-token"


def member(**changes: Any) -> MemberStatus:
    given = {"rank": 0, "attempt": 1, "start": 0, "state": "Live", "phase": "compute", "commits": 3}
    return MemberStatus(**{**given, **changes})


STATUS = AggregatorStatus(
    job="digits", uid="uid-1", epoch=1, phase="Training", iteration=7, members=(member(),), applied=(1, 1)
)


def desired(generation: int) -> Desired:
    return Desired(term=1, generation=generation, members=(DesiredMember(0, 1),), workers=1, backup_workers=0)


@pytest.mark.parametrize(
    "change",
    [
        {"iteration": 8, "rate": 3.0, "loss": 0.5, "examples": 99, "eta_seconds": 2.0},
        {"members": (member(commits=4, accepted=4, phase="push", busy_p50_seconds=0.1),)},
        {"metrics": {"accuracy": 0.9}, "evaluation": {"accuracy": 0.9}},
        {"learning_rate": 0.01, "checkpoint_iteration": None},
    ],
)
def test_progress_is_not_relevant_to_the_planner(change: dict[str, Any]) -> None:
    assert relevant_fields(msgspec.structs.replace(STATUS, **change)) == relevant_fields(STATUS)


@pytest.mark.parametrize(
    "change",
    [
        {"phase": "Succeeded"},
        {"applied": (1, 2)},
        {"epoch": 2},
        {"members": (member(state="Lost"),)},
        {"members": (member(start=1),)},
        {"members": (member(attempt=2),)},
        {"members": (member(commits=0),)},
        {"members": ()},
        {"refusals": (Refusal("10.0.0.1", "BadProof", "the key is wrong"),)},
        {"evaluation_problem": "ValueError"},
        {"remarks": (Remark("TraceSummedUp", "a fact", "a remedy"),)},
        {"iteration": 0},
        {"required": 3},
    ],
)
def test_relevant_changes_are_distinguished(change: dict[str, Any]) -> None:
    assert relevant_fields(msgspec.structs.replace(STATUS, **change)) != relevant_fields(STATUS)


class Aggregator:
    """A fake aggregator with scripted responses."""

    def __init__(self) -> None:
        self.body: bytes = msgspec.json.encode(STATUS)
        self.code = 200
        self.asked = 0
        self.status_authorization: str | None = None
        self.controls: list[tuple[str, Desired]] = []
        self.control_code = 200
        self.wakes = 0
        self.changed = asyncio.Condition()

    async def status(self, request: web.Request) -> web.Response:
        self.status_authorization = request.headers.get("Authorization")
        await self._note(lambda: setattr(self, "asked", self.asked + 1))
        return web.Response(body=self.body, status=self.code)

    async def control(self, request: web.Request) -> web.Response:
        reported = msgspec.json.decode(await request.read(), type=Desired)
        token = request.headers["Authorization"].removeprefix("Bearer ")
        await self._note(lambda: self.controls.append((token, reported)))
        return web.json_response({}, status=self.control_code)

    async def _note(self, what: Callable[[], None]) -> None:
        async with self.changed:
            what()
            self.changed.notify_all()

    async def polls(self, count: int) -> None:
        """Wait for `count` more polls. All responses but the last have been processed by then."""
        wanted = self.asked + count
        async with self.changed:
            await self.changed.wait_for(lambda: self.asked >= wanted)


def run(body: Callable[[Aggregator, AggregatorPollers], Awaitable[None]]) -> None:
    async def main() -> None:
        aggregator = Aggregator()
        routes = web.get("/status", aggregator.status), web.post("/control", aggregator.control)

        def wake(_: Key) -> None:
            aggregator.wakes += 1

        async with asyncio.timeout(60), WebServer(*routes) as server:
            pollers = AggregatorPollers(wake, server.port, poll_seconds=0.01)
            pollers.watch(KEY, PollTarget("uid-1", 1, "127.0.0.1", TOKEN))
            try:
                await body(aggregator, pollers)
            finally:
                await pollers.close()

    asyncio.run(main())


def test_the_status_is_requested_with_the_token() -> None:
    async def body(aggregator: Aggregator, _: AggregatorPollers) -> None:
        await aggregator.polls(1)
        assert aggregator.status_authorization == f"Bearer {TOKEN}"

    run(body)


def test_the_first_response_enqueues_the_job_and_progress_does_not() -> None:
    async def body(aggregator: Aggregator, pollers: AggregatorPollers) -> None:
        await until(lambda: pollers.state(KEY).latest == STATUS)
        assert aggregator.wakes == 1
        for iteration in range(8, 12):
            wanted = msgspec.structs.replace(STATUS, iteration=iteration)
            aggregator.body = msgspec.json.encode(wanted)
            await until(lambda wanted=wanted: pollers.state(KEY).latest == wanted)
        assert aggregator.wakes == 1
        aggregator.body = msgspec.json.encode(msgspec.structs.replace(STATUS, phase="Succeeded"))
        await until(lambda: aggregator.wakes == 2)

    run(body)


@pytest.mark.parametrize(
    "body_text",
    [
        msgspec.json.encode(msgspec.structs.replace(STATUS, uid="another job's")),
        msgspec.json.encode(msgspec.structs.replace(STATUS, epoch=2)),
        b"{}",
        b"[1, 2",
        b"\xff\xfe",
        b'{"job": 1e999}',
        b"[" * 100_000,
        b" " * (9 * 1024 * 1024),
    ],
)
def test_invalid_responses_are_ignored(body_text: bytes) -> None:
    async def body(aggregator: Aggregator, pollers: AggregatorPollers) -> None:
        aggregator.body = body_text
        await aggregator.polls(5)
        assert (pollers.state(KEY).latest, aggregator.wakes) == (None, 0)
        aggregator.body = msgspec.json.encode(STATUS)
        await until(lambda: pollers.state(KEY).latest == STATUS)

    run(body)


def test_an_unresponsive_aggregator_enqueues_its_job_once_and_again_on_recovery() -> None:
    async def body(aggregator: Aggregator, pollers: AggregatorPollers) -> None:
        await until(lambda: aggregator.wakes == 1)
        aggregator.code = 503
        await until(lambda: pollers.state(KEY).latest is None)
        await aggregator.polls(5)
        assert aggregator.wakes == 2
        aggregator.code = 200
        await until(lambda: aggregator.wakes == 3)

    run(body)


def test_one_failed_poll_is_tolerated() -> None:
    async def body(aggregator: Aggregator, pollers: AggregatorPollers) -> None:
        await until(lambda: aggregator.wakes == 1)
        aggregator.code = 503
        await aggregator.polls(1)
        aggregator.code = 200
        await aggregator.polls(3)
        assert aggregator.wakes == 1

    run(body)


def test_a_desired_state_is_sent_until_it_is_applied() -> None:
    async def body(aggregator: Aggregator, pollers: AggregatorPollers) -> None:
        pollers.send(KEY, desired(5))
        await until(lambda: len(aggregator.controls) >= 3)  # accepted, but not yet applied
        assert set(aggregator.controls) == {(TOKEN, desired(5))}
        aggregator.body = msgspec.json.encode(msgspec.structs.replace(STATUS, applied=(1, 5)))
        await aggregator.polls(3)
        reported = len(aggregator.controls)
        await aggregator.polls(5)
        assert len(aggregator.controls) == reported

    run(body)


def test_a_rejected_desired_state_is_superseded_by_the_next_one() -> None:
    async def body(aggregator: Aggregator, pollers: AggregatorPollers) -> None:
        aggregator.control_code = 409
        pollers.send(KEY, desired(5))
        await until(lambda: (TOKEN, desired(5)) in aggregator.controls)
        aggregator.control_code = 200
        pollers.send(KEY, desired(6))
        await until(lambda: aggregator.controls[-1] == (TOKEN, desired(6)))

    run(body)


def test_a_refused_token_is_reported_only_for_the_jobs_own_aggregator() -> None:
    async def body(aggregator: Aggregator, pollers: AggregatorPollers) -> None:
        aggregator.control_code = 401
        aggregator.body = msgspec.json.encode(msgspec.structs.replace(STATUS, uid="another job's"))
        pollers.send(KEY, desired(5))
        await aggregator.polls(3)
        assert pollers.state(KEY).token_accepted is None
        aggregator.body = msgspec.json.encode(STATUS)
        await until(lambda: pollers.state(KEY).token_accepted is False)
        wakes = aggregator.wakes
        aggregator.control_code = 200
        await until(lambda: pollers.state(KEY).token_accepted)
        assert aggregator.wakes == wakes + 1

    run(body)


def test_another_epoch_is_another_aggregator() -> None:
    async def body(aggregator: Aggregator, pollers: AggregatorPollers) -> None:
        await until(lambda: pollers.state(KEY).latest is not None)
        pollers.watch(KEY, PollTarget("uid-1", 2, "127.0.0.1", TOKEN))
        assert pollers.state(KEY).latest is None
        await aggregator.polls(3)
        assert pollers.state(KEY).latest is None
        pollers.drop(KEY)
        assert pollers.state(KEY).latest is None

    run(body)


def test_an_aggregator_is_overdue_while_its_request_hangs_and_recovers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("backupsync_operator.controller.aggregator_poller.REQUEST_SECONDS", 600.0)

    async def body(aggregator: Aggregator, pollers: AggregatorPollers) -> None:
        pollers.watch(KEY, PollTarget("uid-1", 1, "127.0.0.1", TOKEN, overdue_seconds=0.2))
        await until(lambda: pollers.state(KEY).latest == STATUS and not pollers.state(KEY).overdue)
        wakes = aggregator.wakes
        async with aggregator.changed:  # blocks every response
            await until(lambda: pollers.state(KEY).overdue)
            assert (aggregator.wakes > wakes, pollers.state(KEY).latest) == (True, STATUS)
        await until(lambda: not pollers.state(KEY).overdue)

    run(body)

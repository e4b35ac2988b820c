"""With no setting but `mode: Enforce`, jobs of three workers replace a pod that is 1.4 times slower."""

import re
import time

import pytest

from support.api import Object
from support.ddp import ddp_manifest, message_of
from support.job import Job
from support.manifest import LONG
from support.namespace import Namespace
from support.stragglers import event_ranks
from support.trace_invariants import check_rounds
from support.traces import read_traces
from support.warning_events import LOST_WORKER

SETTINGS: Object = {
    "aggregation": {"workers": 3, "backupWorkers": 0, "wire": None},
    "stragglers": {"mode": "Enforce"},
}
FACTS = r"worker 2 on \S+ is (\S+) times slower and has cost the job (\d+) s; a new pod costs (\d+) s"
ACTIONS = {"slow-program": "StragglerSurged", "slow-ddp": "WorkersRestarted"}


class Timeline:
    """Notes when a job's loss reaches twice its price, and when the replacement starts."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.due: float | None = None
        self.started: float | None = None

    def has_started(self) -> bool:
        """Look at the job once, and return whether the replacement has started."""
        if self.started is not None:
            return True
        price = self.job.status.get("stragglerRule", {}).get("priceSeconds")
        answer = self.job.answer()
        workers = answer.time_breakdown.slow_workers if answer and answer.time_breakdown else ()
        if self.due is None and price and any(worker.lost_seconds >= 2 * price for worker in workers):
            self.due = time.monotonic()
        if self.job.has_event(ACTIONS[self.job.name]):
            self.started = time.monotonic()
        return self.started is not None

    def report(self) -> str:
        """Describe the delay, for the figures in the manual."""
        assert self.started is not None
        delay = self.started - (self.due or self.started)
        return f"the replacement started {delay:.0f} s after the loss had reached twice the price"


@pytest.mark.exclusive
@pytest.mark.full
@pytest.mark.timeout(1800)
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_WORKER, "WorkersRestarted")
def test_a_slightly_slow_pod_is_replaced_without_repeating_a_step(ns: Namespace) -> None:
    regression: Object = {
        "program": {"entrypoint": "slow_machine:Regression"},
        "training": {"iterations": LONG},
    }
    program = ns.start("slow-program", **regression, **SETTINGS)
    program.wait_for_iteration(1, timeout=300)
    script = {"module": "slow_machine", "argv": None, "savesOnSigterm": True}
    manifest = ddp_manifest(ns, "slow-ddp", program=script, runPolicy={"backoffLimit": 0}, **SETTINGS)
    ddp = ns.start("slow-ddp", manifest)
    ddp.wait_for_iteration(1, timeout=300)
    healthy = ns.start("healthy", **regression, **SETTINGS)

    timelines = [Timeline(program), Timeline(ddp)]
    program.wait(lambda: sum(timeline.has_started() for timeline in timelines) == 2, timeout=1200)

    for timeline in timelines:
        job = timeline.job
        action = message_of(job, ACTIONS[job.name])
        facts = re.search(FACTS, action)
        assert facts is not None, action
        assert float(facts[1]) == pytest.approx(1.4, abs=0.15)
        assert int(facts[2]) >= 2 * int(facts[3]) - 1
        job.wait(lambda job=job: event_ranks(job, "StragglerRecovered").count(2), timeout=420)  # type: ignore[misc]
        (gain,) = [event.message for event in job.events() if "since its replacement" in event.message]
        assert "examples per second" in gain
        print(f"{job.name}: {action}\n  {timeline.report()}\n  {gain}")
    assert program.live() == {(0, 1), (1, 1), (2, 2)}
    assert check_rounds(read_traces(program)[1]) > 0
    assert ddp.live() == {(0, 2), (1, 2), (2, 2)}
    logs = list(ns.volumes.directory("slow-ddp").glob("**/steps-?"))
    assert len(logs) == 3
    for log in logs:
        steps = list(map(int, log.read_text().split()))
        assert steps == list(range(1, len(steps) + 1))
    assert healthy.live() == {(0, 1), (1, 1), (2, 1)}
    assert not healthy.has_event("StragglerSurged")

"""Times the break-even rule in simulated jobs of 1,000 workers, 400 of which are slow.

That is the most that the circuit breaker allows. Usage: python bench/decision_time.py
"""

import gc
import time
from itertools import product
from statistics import median
from typing import Final

from typing_extensions import override

from backupsync.inject import Profile
from backupsync.runtime.markdown import markdown_table
from backupsync.spec import StragglerSpec
from backupsync_client.simulate.comparison import Setting, simulate
from backupsync_client.simulate.job_model import Block, JobShape
from backupsync_client.simulate.scenarios import JITTER
from backupsync_client.simulate.straggler_rules import BreakEvenDetector, Decision, JobState, Rule

SHAPE: Final = JobShape(required=1000, backups=0, iterations=600)
SLOW_SHARE: Final = 0.4
SLOWDOWNS: Final = (1.4, 2.36)
"""The second also exceeds the thresholds, which run beside the rule."""
HEADINGS: Final = ("slowdown", "replacement", "median decision", "slowest decision", "slowest attribution")


class TimedDetector(BreakEvenDetector):
    """Records the CPU seconds of the operator's decisions, and of the aggregator's attribution of a block."""

    def __init__(self, shape: JobShape) -> None:
        super().__init__(StragglerSpec(), shape)
        self.decisions: list[float] = []
        self.attributions: list[float] = []

    @override
    def measure(self, block: Block, state: JobState) -> None:
        began = time.process_time()
        super().measure(block, state)
        self.attributions.append(time.process_time() - began)

    @override
    def judge_losses(self, state: JobState) -> Decision:
        gc.collect()  # else a decision may pay for collecting the aggregator's objects, which no operator has
        began = time.process_time()
        decision = super().judge_losses(state)
        self.decisions.append(time.process_time() - began)
        return decision


def timed_job(shape: JobShape, slowdown: float, *, restarts_all: bool) -> TimedDetector:
    """Simulate one job, and return its times."""
    ranks = list(range(int(SLOW_SHARE * shape.workers)))
    slow = {"kind": "Persistent", "factor": slowdown, "ranks": ranks, "attempts": [1]}
    profile = Profile.model_validate({"rules": [*JITTER, slow]})
    detector = TimedDetector(shape)
    setting = Setting(name="many", profiles=(profile,), restarts_all=restarts_all)
    simulate(setting, [Rule("timed", "the break-even rule", lambda: detector)], shape)
    return detector


def main() -> None:
    """Print a table of the times."""
    rows = []
    for slowdown, restarts_all in product(SLOWDOWNS, (False, True)):
        job = timed_job(SHAPE, slowdown, restarts_all=restarts_all)
        times = (median(job.decisions), max(job.decisions), max(job.attributions))
        replacement = "stops the job" if restarts_all else "surge"
        rows.append((f"{slowdown:g} ×", replacement, *(f"{1000 * seconds:.0f} ms" for seconds in times)))
    print(markdown_table(HEADINGS, rows, right=range(2, len(HEADINGS)), pad=True))


if __name__ == "__main__":
    main()

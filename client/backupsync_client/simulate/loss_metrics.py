"""What a simulated job's aggregator measures about slow workers, with the aggregator's own attribution.

It sees the times of accepted gradients, and of the late mini-batches that ran to completion. It is told
neither the true slowdowns nor the sizes of uneven batches.
"""

import math
from collections.abc import Sequence

from msgspec import structs

from backupsync.analysis.waiting.lost_time import LostTimeMeter
from backupsync.analysis.waiting.occupied_backups import Arrivals
from backupsync.analysis.waiting.slow_workers import SlowWorkers
from backupsync.analysis.waiting.steps import Step, Steps
from backupsync_client.simulate.job_model import Block


class LossMetrics:
    """Finds a simulated job's slow workers and the time that they have cost, as the aggregator would."""

    def __init__(self) -> None:
        self.slow_workers = SlowWorkers()
        self.examples = 0
        """The training examples so far. Each accepted gradient counts as one."""
        self._meter = LostTimeMeter()
        self._processes: Sequence[tuple[int, int]] = ()

    def take(self, block: Block, processes: Sequence[tuple[int, int]]) -> None:
        """Update the slow workers and their lost time; `processes` has each rank's attempt and start."""
        ended = [rank for rank, earlier in enumerate(self._processes) if processes[rank] != earlier]
        if len(ended) == len(processes):
            self._meter = LostTimeMeter()
        else:
            for rank in ended:
                self._meter.forget(rank)
        self._processes = processes
        durations = block.seconds.tolist()
        for seconds, accepted, dropped in zip(
            durations, block.accepted.tolist(), block.dropped.tolist(), strict=True
        ):
            steps = _steps(accepted)
            if steps:  # otherwise all its workers have been replaced
                self._meter.add(steps, seconds, _steps(dropped), _arrivals(steps, len(processes)))
            self.examples += len(steps)
        losses = [structs.replace(loss, attempt=processes[loss.rank][0]) for loss in self._meter.flush()]
        self.slow_workers.take(losses, sum(durations))


def _arrivals(steps: Steps, workers: int) -> Arrivals | None:
    if len(steps) == workers:
        return None
    return Arrivals(len(steps), {rank: step.compute for rank, step in steps.items()})


def _steps(times: Sequence[float]) -> Steps:
    return {rank: Step(seconds, 0.0) for rank, seconds in enumerate(times) if not math.isnan(seconds)}

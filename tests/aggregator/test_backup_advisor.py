"""`aggregation.choose`: the backup advisor's decision after each window."""

import pytest
from message_facts import mentions

from backupsync.spec import JobSpec
from backupsync.trace import Gradient, Iteration, Resized
from backupsync_aggregator.backup_advisor import BackupAdvisor


class AdvisedJob:
    """A job with a constant step time per rank, which follows its backup advisor."""

    def __init__(self, workers, backups=0, noise=100.0, choose="Adapt", **more):
        aggregation = {"workers": workers, "backupWorkers": backups, "choose": choose, **more}
        training = {"iterations": 10, "batchSize": 8, "optimizer": {"lr": 0.1}}
        spec = {"program": {"entrypoint": "a:B"}, "aggregation": aggregation, "training": training}
        self.advisor = BackupAdvisor(JobSpec.model_validate(spec), lambda: noise)
        self.workers = workers

    def window(self, *steps):
        """Close a window and return the new N."""
        n = self.workers
        for left in reversed(range(60)):
            for place, (took, rank) in enumerate(sorted((took, rank) for rank, took in enumerate(steps))):
                outcome = {"outcome": "accepted"} if place < n else {"outcome": "dropped", "reason": "late"}
                times = {"arrival_seconds": took, "busy_seconds": took, "to_the_end": True}
                self.advisor.on(
                    Gradient(at=0, iteration=0, rank=rank, attempt=1, ticket=0, **outcome, **times), False
                )
            fields = {"required": n, "accepted": n, "live": len(steps), "seconds": sorted(steps)[n - 1]}
            self.advisor.on(Iteration(at=0, iteration=0, examples=0, **fields), not left)
        for chosen in self.advisor.take_due():
            n = self.workers = chosen.workers
            self.advisor.on(Resized(at=0, iteration=0, required=n, backups=chosen.machines - n), False)
        return n


def test_n_moves_by_one_per_window_in_both_directions_even_if_the_first_step_gains_nothing():
    job = AdvisedJob(6)
    assert [job.window(1, 1, 1, 1, 3, 3) for _ in range(3)] == [5, 4, 4]
    assert job.advisor.choice.reason == "SplitKept"
    assert [job.window(1, 1, 1, 1, 1, 1) for _ in range(3)] == [5, 6, 6]


@pytest.mark.parametrize(("slowest", "workers"), [(1.04, 4), (1.06, 3)])
def test_it_moves_from_a_gain_of_five_percent(slowest, workers):
    assert AdvisedJob(4, noise=0.0).window(1, 1, 1, slowest) == workers


@pytest.mark.parametrize(("minimum", "fewest"), [(1, 3), (4, 4)])
def test_n_stays_at_half_of_the_workers_and_at_the_minimum_of_the_quorum(minimum, fewest):
    job = AdvisedJob(5, noise=0.0, belowQuorum={"minimum": minimum})
    assert min(job.window(1, 2, 4, 8, 16) for _ in range(5)) == fewest


def test_a_job_that_started_below_half_is_moved_only_for_a_gain():
    assert AdvisedJob(1, 3).window(1, 9, 9, 9) == 1
    assert AdvisedJob(1, 3).window(1, 1, 1, 1) == 2


def test_a_recommendation_changes_nothing_and_keeps_its_message_until_the_advice_changes():
    job = AdvisedJob(4, noise=0.0, choose="Recommend")
    assert (job.window(1, 1, 1, 3), job.window(1, 1, 1, 4)) == (4, 4)
    assert mentions(job.advisor.choice.message, "N = 3, b = 1", "3.00 times", "N = 4, b = 0")


def test_nothing_is_chosen_while_a_worker_is_missing():
    job = AdvisedJob(3, 1)
    assert job.window(1, 1, 9) == 3
    assert job.advisor.choice.reason == "SplitUnknown"


def test_one_of_two_workers_becomes_a_backup_only_if_that_helps_at_any_noise_scale():
    job = AdvisedJob(2, noise=0.0)
    assert [job.window(1, 1.9), job.window(1, 2.2), job.window(1, 1.8)] == [2, 1, 2]


def test_scaling_withdraws_the_advice_on_the_old_split():
    job = AdvisedJob(6)
    job.window(1, 1, 1, 1, 3, 3)
    assert mentions(job.advisor.choice.message, "now uses", "N = 5, b = 1")
    job.advisor.on(Resized(at=0, iteration=0, required=3, backups=1), False)
    assert job.advisor.choice.reason == "SplitUnknown"
    assert mentions(job.advisor.choice.message, "N = 3, b = 1", "not been timed")

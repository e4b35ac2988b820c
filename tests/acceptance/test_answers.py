"""In real runs, the account of time has what the job has lost, and `explain` names it."""

import re

from message_facts import mentions

from backupsync_client.explain import explain
from backupsync_client.local.events import read_events
from backupsync_client.local.progress.details import read_details

PROGRAM = """
import pathlib, time
import torch
from backupsync import Program

class Files(torch.utils.data.Dataset):
    def __len__(self):
        return 4096

    def __getitem__(self, index):
        time.sleep({item_seconds})
        return torch.ones(8)

class Case(Program):
    def model(self):
        return torch.nn.Linear(8, 1)

    def dataset(self):
        return Files()

    def loss(self, model, batch):
        time.sleep(0.02)
        return model(batch).pow(2).mean()

    def evaluate(self, model):
        time.sleep({evaluation_seconds})
        return {{"score": 1.0}}
"""
MANIFEST = """
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata: {{name: case}}
spec:
  program: {{entrypoint: "train:Case"}}
  aggregation: {{workers: {workers}}}
  training:
    batchSize: 10
    optimizer: {{name: SGD, lr: 0.01}}
    iterations: {iterations}
    evaluation: {{everyIterations: {evaluates_every}}}
  checkpoint: {{everyIterations: 1000}}
"""


def case(jobs, workers=2, iterations=30, item_seconds=0, evaluation_seconds=0, evaluates_every=0):
    job = jobs("case")
    program = PROGRAM.format(item_seconds=item_seconds, evaluation_seconds=evaluation_seconds)
    (job.directory / "train.py").write_text(program)
    job.manifest.write_text(
        MANIFEST.format(workers=workers, iterations=iterations, evaluates_every=evaluates_every)
    )
    return job


def answer(job):
    return explain(read_details(job.home, [], "--local"), everything=False)


def test_pauses_for_evaluations_count_as_evaluating(jobs):
    job = case(jobs, workers=3, evaluation_seconds=1, evaluates_every=8)
    assert job.run() == 0, job.explain()
    breakdown = job.report["time_breakdown"]
    assert breakdown["evaluationRatio"] * breakdown["seconds"] >= 2.8  # three pauses; the ratio is rounded
    _, why, next_step, *_ = answer(job)
    assert "evaluating" in why
    assert mentions(next_step, "training.evaluation.everyIterations", "backupWorkers")


def test_a_single_worker_with_a_slow_dataset_is_told_to_use_loader_processes(jobs):
    job = case(jobs, workers=1, item_seconds=0.015)
    assert job.run() == 0, job.explain()
    _, why, next_step, *_ = answer(job)
    assert "loading data" in why
    assert "training.loader.workers" in next_step


def test_the_iterations_that_a_lost_aggregator_takes_with_it_are_reported(jobs):
    job = case(jobs, iterations=120).start()
    job.wait(lambda: job.status.time.running_seconds > 0 and job.iteration >= 40)
    job.kill(job.aggregator_pid())
    assert job.finish() == 0, job.explain()
    events = read_events(job.home.events_file)
    (message,) = [event.message for event in events if event.reason == "TrainingResumed"]
    assert int(re.search(r"the beginning; (\d+) iterations", message)[1]) >= 40
    assert "repeating lost iterations" in "\n".join(answer(job))

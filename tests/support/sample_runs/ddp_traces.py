"""A DDP job with three workers, and traces of it."""

from backupsync.spec import BackupSyncJob
from backupsync.trace import Ended, Gradient, Header, Iteration, Line, Membership


def ddp_job(backups: int = 1) -> BackupSyncJob:
    return BackupSyncJob.model_validate(
        {
            "apiVersion": "backupsync.dev/v1alpha1",
            "kind": "BackupSyncJob",
            "metadata": {"name": "script"},
            "spec": {
                "program": {"script": "train.py", "ddp": True},
                "aggregation": {"workers": 3 - backups, "backupWorkers": backups},
            },
        }
    )


def ddp_iteration(number: int, backups: int, skipped: int) -> list[Line]:
    """One second with four passes per worker, of which the slow worker 2 skips some. It saves 0.25 s."""
    at, accepted = number + 1.0, 2 if skipped == 4 else 3
    gradients = [
        Gradient(
            at=at, iteration=number, rank=rank, attempt=1, ticket=3 * number + rank, examples=8,
            outcome="accepted" if rank < accepted else "dropped", reason=None if rank < accepted else "late",
            place=rank if rank < accepted else None, passes=4, skipped=skipped if rank == 2 else 0,
            busy_seconds=seconds, compute_seconds=seconds, arrival_seconds=seconds, to_the_end=True,
        )
        for rank, seconds in enumerate((0.5, 0.6, 1.25))
    ]  # fmt: skip
    update = Iteration(
        at=at, iteration=number, required=3 - backups, accepted=accepted, live=3, seconds=1.0,
        examples=24 * (number + 1), loss=1 / at, saved_seconds=0.25,
    )  # fmt: skip
    return [*gradients, update]


def ddp_trace(backups: int = 1, skipped: int = 3, iterations: int = 60) -> list[Line]:
    manifest = ddp_job(backups).model_dump(by_alias=True, mode="json")
    return [
        Header(job="script", uid="uid", manifest=manifest, started=0.0, initial_digest="", threads=1),
        *(Membership(at=0.0, iteration=0, rank=rank, attempt=1, event="joined") for rank in range(3)),
        *(line for number in range(iterations) for line in ddp_iteration(number, backups, skipped)),
        Ended(at=iterations, iteration=iterations, outcome="Succeeded", reason="Completed"),
    ]

"""Jobs with a chief, in which the script's own optimizer applies the updates.

The same script runs in the chief and in every worker. This package's exports are the interface for
frameworks; `loop` builds `backupsync.prepare` and `backupsync.backward` on them.
"""

from backupsync_worker.chief.process import (
    is_chief,
    job_uid,
    must_resume,
    notice,
    role,
    starts_over_error,
    world_size,
)
from backupsync_worker.chief.start import start_training
from backupsync_worker.chief.training import Loss, SaveAndExit, StepResult, Training

__all__ = [
    "Loss",
    "SaveAndExit",
    "StepResult",
    "Training",
    "is_chief",
    "job_uid",
    "must_resume",
    "notice",
    "role",
    "start_training",
    "starts_over_error",
    "world_size",
]

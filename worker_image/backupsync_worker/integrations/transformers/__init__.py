"""Hugging Face's Trainer in a job with a chief. Users import these classes from `backupsync.transformers`."""

from contextlib import suppress
from typing import Any, Self, cast

import transformers

from backupsync.errors import ProgramError
from backupsync_worker import chief
from backupsync_worker.integrations.transformers.arguments import patch_training_arguments
from backupsync_worker.integrations.transformers.trainer import class_in_job


class TrainerMixin:
    """Makes a subclass of `transformers.Trainer` train with backup workers.

    Outside a job it changes nothing. For example, `class SFTTrainer(TrainerMixin, trl.SFTTrainer): pass`.

    Raises:
        ProgramError: In a job without `program.chief` (the copy of the script that runs the optimizer), or if
            the Trainer's arguments cannot work in a job.
    """

    def __new__(cls, *_: Any, **__: Any) -> Self:
        """Create the Trainer; in a job, its class is a subclass with the job's overrides."""
        if chief.role() is None:
            return super().__new__(cls)
        patch_training_arguments()
        trainer: Self = object.__new__(class_in_job(cast("type", cls)))
        return trainer


class Trainer(TrainerMixin, transformers.Trainer):  # type: ignore[misc]
    """`transformers.Trainer`, which trains with backup workers if a job runs the script."""


class Seq2SeqTrainer(TrainerMixin, transformers.Seq2SeqTrainer):  # type: ignore[misc]
    """`transformers.Seq2SeqTrainer`, which trains with backup workers if a job runs the script."""


# Scripts read `world_size` and `should_save` before they create a Trainer, which reports a missing chief.
with suppress(ProgramError):
    if chief.role() is not None:
        patch_training_arguments()

"""The file names in a checkpoint directory, shared by the aggregator and all readers."""

import re
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple, Self

PATTERN: Final = r"checkpoint-(\d{8,})-epoch-(\d{8,})(?:-(\d+))?"
"""Matches the iteration, the aggregator's epoch and, if that name was already taken, a counter."""
STATE: Final = "state.safetensors"
DOCUMENT: Final = "checkpoint.json"
SUMS: Final = "SHA256SUMS"
MODEL: Final = "model.safetensors"
AVERAGED: Final = "model-ema.safetensors"
BEST: Final = "model-best.safetensors"
INITIAL: Final = "backupsync-initial.safetensors"
EVALUATING: Final = "backupsync-evaluating.safetensors"
"""The parameters of an earlier iteration that were still being evaluated at the newest checkpoint."""
ITERATION_KEY: Final = "backupsync.iteration"
"""In the metadata of a model file, the number of updates behind its parameters."""
BEST_KEY: Final = "backupsync.best"
"""In the metadata of the best model, its score and iteration. Stored files have it, so it must not change."""
MODELS: Final = (MODEL, AVERAGED, BEST)
PARTS: Final = (STATE, DOCUMENT, SUMS)
"""The files of a checkpoint that the aggregator has written by itself."""
AGGREGATOR_STATE: Final = "state-aggregator.safetensors"
"""With the shards' own files, this takes the place of `STATE`."""
FILE_PATTERN: Final = r"state(-aggregator|-\d{5}-of-\d{5})?\.safetensors|checkpoint\.json|SHA256SUMS"
"""Matches the files of a checkpoint in any format."""
PROGRESS: Final = "backupsync-progress.json"
"""In a job with a chief: the counters that the next aggregator continues."""
ORDER: Final = "order"
"""The key of the `OrderKind` in a job's progress, which lacks it if that is the list."""
CLAIMS: Final = "claims"
SCRATCH: Final = ".writing-"
"""Prefix of files and directories that are still being written."""
NOT_WRITTEN: Final = "could not be written: "
"""In the aggregator's status message, this precedes the error of a checkpoint or a model."""
_RESUMING: Final = ", resuming "


class CheckpointKey(NamedTuple):
    """Sort key of a checkpoint. Later epochs come last, since they descend from earlier checkpoints."""

    epoch: int
    iteration: int
    again: int = 0
    """Tells apart the checkpoints of the same epoch and iteration."""

    @classmethod
    def of(cls, name: str) -> Self | None:
        """Parse a directory name; return None if it is not a checkpoint's."""
        match = re.fullmatch(PATTERN, name)
        if match is None:
            return None
        iteration, epoch, again = (int(part or 0) for part in match.groups())
        return cls(epoch, iteration, again)

    @property
    def name(self) -> str:
        """The name of the checkpoint's directory."""
        name = f"checkpoint-{self.iteration:08d}-epoch-{self.epoch:08d}"
        return f"{name}-{self.again}" if self.again else name

    def with_unused_name(self, taken: Iterable["CheckpointKey"]) -> Self:
        """Return a key with an unused name, so that no checkpoint is ever overwritten."""
        counters = (key.again for key in taken if (key.epoch, key.iteration) == (self.epoch, self.iteration))
        return self._replace(again=max(counters, default=-1) + 1)


class ClaimOwner(NamedTuple):
    """The job whose aggregator has claimed an epoch."""

    job: str
    """Its UID."""
    run: str
    """The UID of the job that began the training. It differs from `job` after `checkpoint.resumeFrom`."""

    @classmethod
    def of(cls, text: str) -> Self:
        """Parse the `owner` in a claim file."""
        job, _, _ = text.partition(" ")
        _, _, run = text.partition(_RESUMING)
        return cls(job, run or job)

    def text(self, host: str) -> str:
        """Return the `owner` for a claim file. All versions take its first word for the job's UID."""
        resuming = "" if self.run == self.job else f"{_RESUMING}{self.run}"
        return f"{self.job} on {host}{resuming}"


def shard_state_file(index: int, shards: int) -> str:
    """Return the name of a shard's file in a checkpoint."""
    return f"state-{index:05d}-of-{shards:05d}.safetensors"


def is_checkpoint_file(name: str) -> bool:
    """Whether a file of this name belongs to a checkpoint."""
    return re.fullmatch(FILE_PATTERN, name) is not None


def checkpoint_files(files: Iterable[str], folder: str) -> list[str]:
    """Return the paths of the checkpoint files in `folder`, which is "" for the top level."""
    paths = []
    for file in files:
        parent, _, name = file.rpartition("/")
        if parent == folder and is_checkpoint_file(name):
            paths.append(file)
    return paths


def complete_checkpoints(files: Iterable[str]) -> list[CheckpointKey]:
    """Return the complete checkpoints among these paths, newest first."""
    folders = (file.removesuffix(f"/{SUMS}") for file in files if file.endswith(f"/{SUMS}"))
    return sorted(filter(None, map(CheckpointKey.of, folders)), reverse=True)


def newest_checkpoint_files(files: Collection[str]) -> list[str]:
    """Return the paths of the files of the newest complete checkpoint, if there is one."""
    keys = complete_checkpoints(files)
    return checkpoint_files(files, keys[0].name) if keys else []


def claim_file(epoch: int) -> str:
    """Return the name of an epoch's claim file."""
    return f"epoch-{epoch:08d}.json"


def claimed_epochs(names: Iterable[str]) -> list[int]:
    """Return the epochs that these files claim, in ascending order."""
    matches = (re.fullmatch(r"epoch-(\d{8,})\.json", name) for name in names)
    return sorted(int(match[1]) for match in matches if match)


def highest_claim(names: Iterable[str]) -> int:
    """Return the highest epoch that these files claim, 0 for none."""
    return max(claimed_epochs(names), default=0)


def trace_file(epoch: int) -> str:
    """Return the name of an epoch's trace on a cluster. Sorted by name, the files form one trace."""
    return f"trace-epoch-{epoch:08d}.jsonl"


def state_key_prefix(role: str) -> str:
    """Return the key prefix in a checkpoint's state for tensors with this role."""
    return {"trained-and-written": "trainable", "written": "buffer"}.get(role, role)

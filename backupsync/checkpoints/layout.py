"""The file names in a checkpoint directory, shared by the aggregator and all readers."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple, Self

PATTERN: Final = r"checkpoint-(\d{8,})-epoch-(\d{8,})(?:-(\d+))?"
"""The groups are the iteration, the claim's number and, if that name was taken, a counter."""
UID_PATTERN: Final = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
"""Matches a job's UID, after which its directory on a checkpoint volume is named."""
STATE: Final = "state.safetensors"
DOCUMENT: Final = "checkpoint.json"
SUMS: Final = "SHA256SUMS"
MODEL: Final = "model.safetensors"
AVERAGED: Final = "model-ema.safetensors"
BEST: Final = "model-best.safetensors"
INITIAL: Final = "backupsync-initial.safetensors"
EVALUATING: Final = "backupsync-evaluating.safetensors"
"""The parameters that were still being evaluated when the newest checkpoint was written."""
ITERATION_KEY: Final = "backupsync.iteration"
"""The key in a model file's metadata for the number of updates behind its parameters."""
BEST_KEY: Final = "backupsync.best"
"""The key in the best model's metadata for its score and iteration. It is stored, and must not change."""
MODELS: Final = (MODEL, AVERAGED, BEST)
AGGREGATOR_STATE: Final = "state-aggregator.safetensors"
"""It takes the place of `state.safetensors` in a checkpoint whose shards write their own files."""
FILE_PATTERN: Final = r"state(-aggregator|-\d{5}-of-\d{5})?\.safetensors|checkpoint\.json|SHA256SUMS"
"""Matches the files of a checkpoint in any format."""
ORDER: Final = "order"
"""The key in a checkpoint's progress for its `OrderKind`. If it is absent, that is "list"."""
GROUPING: Final = "grouping"
"""The key in a checkpoint's progress for its `LengthGrouping`."""
CLAIMS: Final = "claims"
MARKER: Final = ".backupsync-job.json"
"""Where `backupsync run` names a checkpoint directory's owner, before it deletes earlier claims."""
SCRATCH: Final = ".writing-"
"""Prefix of files and directories that are still being written."""
ABANDONED: Final = "abandoned-"
"""The prefix of the later checkpoints and model files of a job that has gone back to an earlier one."""
NOT_WRITTEN: Final = "could not be written: "
"""The words in the aggregator's status message that precede the error of a failed write."""
_RESUMING: Final = ", resuming "


class CheckpointKey(NamedTuple):
    """Orders checkpoints by their claim's number first, since an aggregator's descend from earlier ones'."""

    claim: int
    iteration: int
    again: int = 0
    """Tells apart one aggregator's checkpoints of the same iteration; 0 for the first."""

    @classmethod
    def of(cls, name: str) -> Self | None:
        """Parse a directory name; return None if it is not a checkpoint's."""
        match = re.fullmatch(PATTERN, name)
        if match is None:
            return None
        iteration, claim, again = (int(part or 0) for part in match.groups())
        return cls(claim, iteration, again)

    @property
    def name(self) -> str:
        """The name of the checkpoint's directory."""
        name = f"checkpoint-{self.iteration:08d}-epoch-{self.claim:08d}"
        return f"{name}-{self.again}" if self.again else name

    def with_unused_name(self, taken: Iterable["CheckpointKey"]) -> Self:
        """Return this key with its counter `again` set so that its directory name is not among `taken`."""
        counters = (key.again for key in taken if (key.claim, key.iteration) == (self.claim, self.iteration))
        return self._replace(again=max(counters, default=-1) + 1)


class ClaimOwner(NamedTuple):
    """The job named in a claim file, with which an aggregator takes over a checkpoint directory."""

    job: str
    run: str
    """The UID of the job that began the training. It differs from `job` after `checkpoint.resumeFrom`."""

    @classmethod
    def of(cls, text: str) -> Self:
        """Parse the `owner` field of a claim file, which says which job writes to a checkpoint directory."""
        job, _, _ = text.partition(" ")
        _, _, run = text.partition(_RESUMING)
        return cls(job, run or job)

    def text(self, host: str) -> str:
        """Format a claim's `owner`. Every version takes its first word for the job's UID."""
        resuming = "" if self.run == self.job else f"{_RESUMING}{self.run}"
        return f"{self.job} on {host}{resuming}"


def is_other_run(owner: str, others: Iterable[str | None]) -> bool:
    """Whether any of the readable claims' owners, `others`, belongs to another run than `owner`."""
    return any(ClaimOwner.of(other).run != ClaimOwner.of(owner).run for other in others if other is not None)


def shard_state_file(index: int, shards: int) -> str:
    """Return the name of the checkpoint file of parameter server shard `index`, out of `shards` in all."""
    return f"state-{index:05d}-of-{shards:05d}.safetensors"


def is_checkpoint_file(name: str) -> bool:
    """Whether a file of this name belongs to a checkpoint."""
    return re.fullmatch(FILE_PATTERN, name) is not None


def checkpoint_files(files: Iterable[str], folder: str) -> list[str]:
    """Return those paths among `files` that are checkpoint files directly in `folder` ("" for the top)."""
    paths = []
    for file in files:
        parent, _, name = file.rpartition("/")
        if parent == folder and is_checkpoint_file(name):
            paths.append(file)
    return paths


def complete_checkpoints(files: Iterable[str]) -> list[CheckpointKey]:
    """Return the checkpoints among the relative paths `files` that have their SHA256SUMS, newest first."""
    folders = (file.removesuffix(f"/{SUMS}") for file in files if file.endswith(f"/{SUMS}"))
    return sorted(filter(None, map(CheckpointKey.of, folders)), reverse=True)


def claim_file(number: int) -> str:
    """Return the name of the file that an aggregator creates to take over the checkpoint directory."""
    return f"epoch-{number:08d}.json"


def claim_numbers(names: Iterable[str]) -> list[int]:
    """Return the numbers of the claim files among `names`, ascending."""
    matches = (re.fullmatch(r"epoch-(\d{8,})\.json", name) for name in names)
    return sorted(int(match[1]) for match in matches if match)


def highest_claim(names: Iterable[str]) -> int:
    """Return the highest number of the claim files among `names`, or 0."""
    return max(claim_numbers(names), default=0)


def trace_file(number: int) -> str:
    """Return the name of an aggregator's trace file on a cluster. Sorted by name, they form one trace."""
    return f"trace-epoch-{number:08d}.jsonl"


def state_key_prefix(role: str) -> str:
    """Return the prefix of a tensor's key in a checkpoint, given its `role` in the model's schema."""
    return {"trained-and-written": "trainable", "written": "buffer"}.get(role, role)

"""The metadata of a model file: its run, and what `load_model` needs to rebuild the parts that it lacks."""

import re
from collections.abc import Mapping
from typing import Any, Final

from backupsync.checkpoints.layout import ITERATION_KEY
from backupsync.protocol.wire.messages import LOCAL_PARAMETER_SUMS, LOCAL_PARAMETERS

SEED_KEY: Final = "backupsync.seed"
"""The key for the job's `training.seed` in a model file. It is stored, and must not change."""
_FROZEN_KEYS: Final = {
    LOCAL_PARAMETERS: "backupsync.frozenInOrder",
    LOCAL_PARAMETER_SUMS: "backupsync.frozen",
}
"""The stored keys for each kind of digest of the frozen parameters. Older files have only the second."""
RUN_KEY: Final = "backupsync.run"
"""The stored key for the UID of the job that began the training. Files up to f588b6e8 lack it."""
RUN: Final = "run"
"""The key for that UID in a checkpoint's saved progress."""


def origin_metadata(progress: Mapping[str, Any]) -> dict[str, str]:
    """Return the run, the seed and the frozen parameters' digests, as far as a checkpoint has them."""
    values = {
        RUN_KEY: progress.get(RUN),
        SEED_KEY: progress.get("settings", {}).get("seed"),
        **{key: progress.get("program", {}).get(kind) for kind, key in _FROZEN_KEYS.items()},
    }
    return {key: str(value) for key, value in values.items() if value is not None}


def frozen_digests_in(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return the digests of the frozen parameters that a model file's `metadata` has, by kind."""
    return {kind: metadata[key] for kind, key in _FROZEN_KEYS.items() if key in metadata}


def iteration_in(head: bytes) -> int | None:
    """Return the iteration that a final model records in `head`, its first bytes. Old ones have none."""
    match = re.search(rf'"{re.escape(ITERATION_KEY)}": ?"(\d+)"'.encode(), head)
    return None if match is None else int(match[1])

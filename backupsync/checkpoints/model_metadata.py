"""The metadata of a model file from which `load_model` rebuilds the parts that the file does not hold."""

from collections.abc import Mapping
from typing import Any, Final

from backupsync.wire.messages import LOCAL_PARAMETERS

SEED_KEY: Final = "backupsync.seed"
"""The key for the job's `training.seed` in a model file's metadata. Stored files have it, so it must not
change."""
FROZEN_DIGEST_KEY: Final = "backupsync.frozen"
"""The key in a model file's metadata for the digest of the frozen parameters, which the file does not
contain. Stored files have it, so it must not change."""


def origin_metadata(progress: Mapping[str, Any]) -> dict[str, str]:
    """Return the metadata with which `load_model` rebuilds the frozen parameters that a model file lacks.

    It has the seed and the digest of those parameters, as far as a checkpoint's `progress` has them.
    """
    values = {
        SEED_KEY: progress.get("settings", {}).get("seed"),
        FROZEN_DIGEST_KEY: progress.get("program", {}).get(LOCAL_PARAMETERS),
    }
    return {key: str(value) for key, value in values.items() if value is not None}

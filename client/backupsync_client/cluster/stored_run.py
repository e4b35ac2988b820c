"""Lists a job's checkpoints in an object store or a local directory."""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC
from typing import Final

from backupsync.checkpoints.layout import ABANDONED, DOCUMENT, MODEL
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.checkpoints.resume_iteration import CheckpointListing
from backupsync_client.cluster.types import Run, SavedCheckpoint

_LOSS_UPDATES: Final = 10
"""The updates in a listed loss. One mostly shows its mini-batches, and a long mean would hide a spike."""


def recent_loss(recent: Mapping[str, Sequence[float]], iteration: int) -> float | None:
    """Return the mean training loss before a checkpoint, from the `RunCounters.recent` that it stores."""
    updates = [recent[key] for key in map(str, range(iteration - _LOSS_UPDATES, iteration)) if key in recent]
    gradients = sum(count for _, count in updates)
    return sum(total for total, _ in updates) / gradients if gradients else None


def stored_runs(location: str, uid: str) -> list[Run]:
    """Return the one run at an object store's URL or in a directory, or none. Raises StoreError."""
    store = ObjectStore(location)
    files = {name: status for name in store.names() if (status := store.status(name)) is not None}
    if not files:
        return []
    listing = CheckpointListing.of_files(files)
    checkpoints = []
    for key in sorted((*listing.current, *listing.abandoned)):
        is_abandoned = key in listing.abandoned
        # An object store has only the checksum file under an abandoned name, and it is younger than the rest.
        folders = (key.name, ABANDONED + key.name)
        times = (status.modified for name, status in files.items() if name.partition("/")[0] in folders)
        written = min(times).astimezone(UTC)
        loss = None
        with suppress(ValueError, KeyError, TypeError):  # a damaged checkpoint is listed too
            document = store.read(f"{folders[0]}/{DOCUMENT}") or store.read(f"{folders[1]}/{DOCUMENT}")
            loss = recent_loss(json.loads(document)["progress"]["account"]["recent"], key.iteration)
        checkpoints.append(
            SavedCheckpoint(iteration=key.iteration, written=written, abandoned=is_abandoned, loss=loss)
        )
    run = Run(
        uid=uid,
        iteration=listing.current[0].iteration if listing.current else None,
        model=MODEL in files,
        size=sum(status.size for status in files.values()),
        written=max(status.modified for status in files.values()).astimezone(UTC),
        current=True,
        checkpoints=tuple(checkpoints),
    )
    return [run]

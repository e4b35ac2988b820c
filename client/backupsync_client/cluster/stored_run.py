"""Lists a job's checkpoints in an object store or a local directory."""

from datetime import UTC

from backupsync.checkpoints.layout import ABANDONED, MODEL
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.checkpoints.resume_iteration import CheckpointListing
from backupsync_client.cluster.types import Run, SavedCheckpoint


def stored_runs(location: str, uid: str) -> list[Run]:
    """List the checkpoints of job `uid` at `location`, an object store URL or a local directory.

    The result has one `Run`, with the job's checkpoints, their total size and whether a final model exists.
    It is empty if the location has no files. Raises StoreError.
    """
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
        checkpoints.append(SavedCheckpoint(iteration=key.iteration, written=written, abandoned=is_abandoned))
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

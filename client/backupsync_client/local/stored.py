"""Whose the checkpoints at an address are: the marker and the rules of `ownership`, in an object store.

A store has no locks. There the claims of epochs alone keep two running jobs apart.
"""

import msgspec

from backupsync.checkpoint_names import CLAIMS
from backupsync.stores import ObjectStore
from backupsync_client.local.ownership import MARKER, WRITTEN, Owner, admit


def check(address: str, job: str, *, replace: bool) -> None:
    """Raise BackupSyncError when a fresh run of `job` must not use `address`."""
    store = ObjectStore(address)
    if names := store.names():
        kept = any(WRITTEN.fullmatch(name.partition("/")[0]) for name in names)
        admit(address, _owner(store), job, overwrites=kept and not replace)


def take(address: str, job: str, uid: str) -> None:
    """Leave the marker, then delete what an earlier run wrote. Raises BackupSyncError."""
    store = ObjectStore(address)
    store.write(MARKER, msgspec.json.encode(Owner(job, uid)))
    store.remove(*_written(store))


def delete(address: str, job: str, uid: str) -> bool:
    """Delete what this run wrote; False if the place is another's. Raises BackupSyncError."""
    store = ObjectStore(address)
    if _owner(store) != Owner(job, uid):
        return False
    store.remove(*_written(store), MARKER)
    return True


def _written(store: ObjectStore) -> list[str]:
    return [
        name
        for name in store.names()
        if WRITTEN.fullmatch(name.partition("/")[0])
        or name.startswith(f"{CLAIMS}/epoch-")
        or name == "trace.jsonl"
    ]


def _owner(store: ObjectStore) -> Owner | None:
    try:
        return msgspec.json.decode(store.read(MARKER), type=Owner)
    except msgspec.MsgspecError:
        return None

"""Gives Hydra's `${now:...}` one value in all processes of a job, so that it has one output directory."""

from contextlib import suppress
from datetime import datetime
from functools import cache
from types import ModuleType, SimpleNamespace
from typing import Final

from backupsync.runtime.patches import Patch
from backupsync_worker.chief.files.saved_files import SAVED_FILES
from backupsync_worker.chief.process import role
from backupsync_worker.chief.store import STORE, StoreUnavailableError

_KEY: Final = "hydra/now"


def patch_hydra(utils: ModuleType) -> None:
    """Patch `hydra.core.utils`, just after its import, so that `${now:...}` is the same in all processes."""
    Patch.HYDRA.replace(utils, "datetime", SimpleNamespace(now=_job_time))


@cache
def _job_time() -> datetime:
    """Return the time that Hydra's `${now:...}` gives in all processes of the job.

    It is when the script's main process (the chief) first asked for it, even if that has restarted since.
    """
    time = datetime.now().astimezone().isoformat()
    with suppress(StoreUnavailableError):
        if STORE.writable:
            time = next(iter(SAVED_FILES.read("time")), time)
            SAVED_FILES.add("time", time)
            STORE.set(_KEY, time.encode())
        elif role() == "worker" and (received := STORE.get(_KEY)):
            time = received.decode()
    return datetime.fromisoformat(time)

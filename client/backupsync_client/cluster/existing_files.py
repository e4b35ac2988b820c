"""Decides whether a download may replace a file: only an equal one, or one of the same run."""

import filecmp
import hashlib
import json
from contextlib import suppress
from pathlib import Path
from typing import Final

from backupsync.checkpoints.layout import CLAIMS, ClaimOwner, claim_file, highest_claim
from backupsync.checkpoints.safetensors_file import model_run
from backupsync.runtime.file_status import exists, is_file, names_in
from backupsync_client.cluster.errors import Conflict

DOWNLOAD_LOG: Final = ".backupsync-downloads"
"""The file in which `get-files` records the run of each download, since a script's files cannot."""
_REMEDY: Final = "choose another directory with --out, or pass --overwrite (in Python, overwrite=True)"


def require_replaceable(existing: Path, new: Path, run: str | None) -> None:
    """Raise Conflict if `existing` is a file that differs from `new`, and is no model of `run`."""
    if not exists(existing):
        return
    other_run = model_run(existing)
    if (run is not None and other_run == run) or filecmp.cmp(existing, new, shallow=False):
        return
    origin = "is not known to be from this run" if other_run is None else f"is from another run ({other_run})"
    raise Conflict(f"{existing}: already exists, and {origin}; {_REMEDY}")


def require_unclaimed(out: Path, run: str | None, *, is_earlier_model: bool = False) -> None:
    """Raise Conflict if `out` is the checkpoint directory of another run than `run`.

    With `is_earlier_model`, that of `run` is refused too, where the file would pass for the final model.
    """
    claim = out / CLAIMS / claim_file(highest_claim(names_in(out / CLAIMS)))
    try:
        owner = ClaimOwner.of(json.loads(claim.read_bytes())["owner"])
    except (OSError, ValueError, KeyError, TypeError):
        return
    if owner.run != run:
        raise Conflict(f"{out}: holds the checkpoints of another run ({owner.run}); {_REMEDY}")
    if is_earlier_model:
        raise Conflict(
            f"{out}: is where the job keeps its final model, which this one would replace; {_REMEDY}"
        )


class DownloadLog:
    """The path, run and SHA-256 of each file that `get-files` has saved below a directory."""

    def __init__(self, out: Path) -> None:
        self._out = out
        self._lines: set[str] = set()
        with suppress(OSError):
            self._lines = set((out / DOWNLOAD_LOG).read_text("ascii", "replace").splitlines())

    def has(self, path: str, run: str | None) -> bool:
        """Whether the file `path` was downloaded from `run`, and has not changed since."""
        return run is not None and is_file(self._out / path) and self._line(path, run) in self._lines

    def add(self, path: str, run: str | None) -> None:
        """Record that the file `path` was just downloaded from `run`. Raises OSError."""
        if run is not None and (line := self._line(path, run)) not in self._lines:
            with (self._out / DOWNLOAD_LOG).open("a", encoding="ascii") as log:
                log.write(f"{line}\n")

    def _line(self, path: str, run: str) -> str:
        with (self._out / path).open("rb") as file:
            return json.dumps([path, run, hashlib.file_digest(file, "sha256").hexdigest()])

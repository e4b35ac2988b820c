"""Makes model files of a checkpoint in any format, for `get-model` and `load_model`."""

import hashlib
import json
from collections.abc import Iterable
from pathlib import Path

from backupsync.checkpoints.layout import AGGREGATOR_STATE, AVERAGED, DOCUMENT, STATE, SUMS
from backupsync.checkpoints.model_metadata import RUN_KEY, origin_metadata
from backupsync.checkpoints.safetensors_file import Damaged, extract_model
from backupsync.checkpoints.shard_files import is_sharded, merge_shard_files
from backupsync.runtime.file_status import exists, is_file


def extract_models(checkpoint: Path, scratch: Path, names: Iterable[str], run: str | None = None) -> None:
    """Verify a checkpoint, and write the model files `names` into `scratch`, beside any merged shard files.

    `run` is the UID that the files record, which an old checkpoint lacks. Raises Damaged, CheckpointError if
    an average is asked for that the job did not keep, and OSError.
    """
    _verify(checkpoint)
    document = json.loads((checkpoint / DOCUMENT).read_bytes())
    state = checkpoint / STATE
    if is_sharded(document):
        state = scratch / STATE
        state.unlink(missing_ok=True)  # left in a store by an attempt that failed
        try:
            merge_shard_files(checkpoint, document, state)
        except ValueError as error:
            raise Damaged(str(error)) from error
    origin = origin_metadata(document.get("progress", {}))
    if run is not None:
        origin[RUN_KEY] = run
    iteration = document.get("iteration")
    for name in names:
        averaged = name == AVERAGED
        extract_model(
            state, document["schema"], scratch / name, averaged=averaged, iteration=iteration, origin=origin
        )


def _verify(folder: Path) -> None:
    lines = (folder / SUMS).read_text("ascii", "replace").splitlines() if exists(folder / SUMS) else []
    sums = {}
    for line in lines:
        digest, _, path = line.partition("  ")
        sums[Path(path).name] = digest
    if missing := [name for name in dict.fromkeys((SUMS, *sums)) if not is_file(folder / name)]:
        raise Damaged(f"it lacks {' and '.join(missing)}")
    if DOCUMENT not in sums or not sums.keys() & {STATE, AGGREGATOR_STATE}:
        raise Damaged(f"its {SUMS} is truncated")
    for name, digest in sums.items():
        with (folder / name).open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() != digest:
                raise Damaged(f"its {name} does not match its SHA-256 checksum")

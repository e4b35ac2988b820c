"""Warns about a DDP script that expects to be alone on its machine, before it runs locally."""

import re
from pathlib import Path
from typing import Final

from backupsync.spec import JobSpec

_FIRST_ON_NODE: Final = re.compile(
    r"""^[^#\n]*local_rank(["'](, *["']?-?\d["']?)?[\])]+)? *([=!<]= *["']?0|(not )?in *[\[({] *(-1|0)\b)""",
    re.IGNORECASE | re.MULTILINE,
)


def local_rank_warning(spec: JobSpec, directory: Path) -> str:
    """Return a warning if the script singles out local rank 0, which each worker has; else ""."""
    name = spec.program.script or f"{str(spec.program.module).replace('.', '/')}.py"
    if not spec.is_ddp or spec.aggregation.total == 1:
        return ""
    try:
        source = (directory / name).read_text(encoding="utf-8", errors="replace")
    except OSError:  # an installed module
        return ""
    if (found := _FIRST_ON_NODE.search(source)) is None:
        return ""
    line = source.count("\n", 0, found.end()) + 1
    return (
        f"warning: {name}, line {line}: each of the {spec.aggregation.total} workers is a node with its own "
        "local rank 0, but they share this machine's disk. If that code writes files, test RANK instead, or "
        "run the script as one node with `torchrun ... -m backupsync.ddp`"
    )

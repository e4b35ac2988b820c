"""The newest release of torch that BackupSync is tested with, and the warning about later ones."""

import re
from typing import Final

from backupsync import reasons
from backupsync.reasons import Remark

NEWEST_TESTED_TORCH: Final = (2, 16)
"""As in constraints.txt. Patch releases count as tested, as they only fix bugs."""


def untested_torch_warning(version: str) -> Remark | None:
    """Return a warning if `version`, a value of `torch.__version__`, is newer than the tested ones."""
    release = re.match(r"(\d+)\.(\d+)", version)
    if release is None or (int(release[1]), int(release[2])) <= NEWEST_TESTED_TORCH:
        return None
    tested = ".".join(map(str, NEWEST_TESTED_TORCH))
    return Remark(
        reasons.TORCH_NOT_TESTED,
        f"torch {version} is newer than {tested}, the newest version that BackupSync is tested with",
        f"if the job or its report seems wrong, use torch {tested} or upgrade BackupSync",
    )

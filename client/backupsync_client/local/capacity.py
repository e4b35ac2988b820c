"""Whether the processes of a local job may open the files that its workers take."""

from typing import Final

from backupsync.open_files import require_files
from backupsync.spec import JobSpec

_IN_THE_ENGINE: Final = 2
"""The pipes to a worker's process."""
_WITH_SHARED_MEMORY: Final = 3
"""In the aggregator, which has the engine's hard limit: a worker's connection, memory and mapping."""


def require_capacity(spec: JobSpec, processes: int = 0) -> None:
    """Raise TooFewFiles unless the workers fit; `processes` compute for them in virtual time."""
    each = _WITH_SHARED_MEMORY if spec.may_share_memory else _IN_THE_ENGINE
    require_files(processes or spec.aggregation.total, each=each)

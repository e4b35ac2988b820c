"""The keyword arguments of the planner's `update` functions, so that mypy checks their names and values."""

from collections.abc import Callable
from typing import Concatenate, ParamSpec, TypedDict, TypeVar, cast

_Fields = ParamSpec("_Fields")
_First = TypeVar("_First")


def takes_fields_of(
    _struct: Callable[_Fields, object],
) -> Callable[[Callable[[_First], None]], Callable[Concatenate[_First, _Fields], None]]:
    """Tell mypy that a function's `**changes` are the fields of `_struct`, which must all have defaults."""
    return lambda function: cast("Callable[..., None]", function)


class RankHistoryChanges(TypedDict, total=False):
    """The fields of `RankHistory` apart from `rank`, which never changes. A test compares the two."""

    attempts: int
    crashes: int
    trained_since: float | None
    trained_gradients: int
    pardoned: bool
    crashes_total: int
    crash_node: str
    commits_seen: int
    retry_at: float
    losses: int
    losses_total: int
    evictions: int
    gpu_failures: int
    start_failures: int
    restarts_total: int
    hung_attempt: int
    late_attempt: int
    start_seconds: float
    lost_since: float | None
    left_since: float | None
    pod_attempt: int
    replaced_pod: tuple[int, int]

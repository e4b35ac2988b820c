"""The keyword arguments of the planner's `update` functions, so that mypy checks their names and values."""

from collections.abc import Callable
from typing import Concatenate, ParamSpec, TypedDict, TypeVar, cast

_Fields = ParamSpec("_Fields")
_First = TypeVar("_First")


def takes_fields_of(
    _struct: Callable[_Fields, object],
) -> Callable[[Callable[[_First], None]], Callable[Concatenate[_First, _Fields], None]]:
    """Declare that a function's `**changes` are the fields of a struct, all of which have defaults."""
    return lambda function: cast("Callable[..., None]", function)


class RankHistoryChanges(TypedDict, total=False):
    """New values for fields of `RankHistory`, except its rank, which has no default and never changes.

    A test keeps the two equal.
    """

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

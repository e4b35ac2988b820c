"""The keyword arguments of the planner's `update` functions, so that mypy checks their names and values."""

from collections.abc import Callable
from typing import Concatenate, ParamSpec, TypedDict, TypeVar, cast

_Fields = ParamSpec("_Fields")
_First = TypeVar("_First")


def takes_fields_of(
    _struct: Callable[_Fields, object],
) -> Callable[[Callable[[_First], None]], Callable[Concatenate[_First, _Fields], None]]:
    """Return a decorator that tells mypy that a function's `**changes` are the fields of `_struct`.

    All of those fields must have defaults. At run time, the decorator changes nothing.
    """
    return lambda function: cast("Callable[..., None]", function)


class RankHistoryChanges(TypedDict, total=False):
    """Keyword arguments that give new values for the fields of `RankHistory`.

    `rank` is left out, because it has no default and never changes. A test checks that the two classes have
    the same fields otherwise.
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

"""The status that `/status` shows without the job's token: numbers and BackupSync's own fixed words."""

from enum import Enum
from functools import cache
from typing import Final, Literal, get_args, get_origin

from msgspec import Struct, structs

from backupsync.analysis.waiting import causes
from backupsync.ddp import hang_causes
from backupsync.protocol.control_api import AggregatorStatus, SlowdownCause
from backupsync.protocol.wire.messages import RefusalCode
from backupsync.reasons import groups

HIDDEN: Final = "(shown only with the job's token)"
"""Replaces a text. It is not empty, because an empty message means that there is no problem."""
_FIXED_WORDS: Final = frozenset(
    {
        "",
        *(entry.reason for group in groups.ALL for entry in group.entries),
        *(code.value for code in RefusalCode),
        *hang_causes.CAUSES,
        *causes.CAUSES,
        *get_args(SlowdownCause),
    }
)


def public_status(status: AggregatorStatus) -> AggregatorStatus:
    """Return `status` without any text that could come from the program or its data."""
    # The name and uid stay, so that an operator that has lost its key still recognizes the aggregator.
    return structs.replace(status, **_public_fields(status) | {"job": status.job, "uid": status.uid})


def _public_fields(struct: Struct) -> dict[str, object]:
    return {
        name: _public_value(getattr(struct, name), literals)
        for name, literals in _literals_by_field(type(struct)).items()
    }


@cache
def _literals_by_field(struct_type: type[Struct]) -> dict[str, tuple[object, ...]]:
    return {
        field.name: get_args(field.type) if get_origin(field.type) is Literal else ()
        for field in structs.fields(struct_type)
    }


def _public_value(value: object, literals: tuple[object, ...] = ()) -> object:
    """Return what a stranger may see of `value`. Only the types that are named here pass."""
    match value:
        case bool() | int() | float() | Enum():
            return value
        case str():
            return value if value in _FIXED_WORDS or value in literals else HIDDEN
        case Struct():
            return structs.replace(value, **_public_fields(value))
        case tuple() | list():
            return tuple(map(_public_value, value))
        case dict():  # the program names its metrics
            return {}
    return None

"""Parses Kubernetes quantities, such as `500m` or `1.5Gi`."""

import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Any, Final

_BINARY_SUFFIXES: Final = ("Ki", "Mi", "Gi", "Ti", "Pi", "Ei")
_FACTORS: Final = {
    **{suffix: Decimal(1024) ** power for power, suffix in enumerate(_BINARY_SUFFIXES, 1)},
    **{suffix: Decimal(1000) ** power for power, suffix in enumerate("kMGTPE", 1)},
    **{suffix: Decimal(1000) ** -power for power, suffix in enumerate("mun", 1)},
}
# A longer exponent means no real amount, and would take minutes to round.
_QUANTITY: Final = re.compile(r"([+-]?(?:\d+\.?\d*|\.\d+))(?:([eE][+-]?\d{1,3})|([KMGTPE]i|[kMGTPEmun]))?")


def parse_quantity(value: object) -> Decimal:
    """Parse a quantity such as `1.5Gi` or `2e9`. Raises ValueError."""
    match = _QUANTITY.fullmatch(str(value).strip())
    if match is None:
        raise ValueError(f"{value!r} is not a quantity, such as 2, 500m or 10Gi")
    number, exponent, suffix = match.groups("")
    return Decimal(number + exponent) * _FACTORS.get(suffix, 1)


def is_quantity(value: object) -> bool:
    """Whether `parse_quantity` accepts the value."""
    return _QUANTITY.fullmatch(str(value).strip()) is not None


def cpu_limit_of(pod: Mapping[str, Any], container_name: str) -> str:
    """Return the CPU limit of a container in a pod or a pod template; empty if it has none."""
    for container in (pod.get("spec") or {}).get("containers") or ():
        if container.get("name") == container_name:
            limits = (container.get("resources") or {}).get("limits") or {}
            return str(limits.get("cpu") or "")
    return ""

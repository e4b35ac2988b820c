"""Parses Kubernetes quantities, such as `500m` or `1.5Gi`."""

import re
from collections.abc import Mapping
from decimal import Decimal, InvalidOperation
from typing import Any, Final

_SUFFIXES: Final = {
    **{
        suffix: Decimal(1024) ** power for power, suffix in enumerate(("Ki", "Mi", "Gi", "Ti", "Pi", "Ei"), 1)
    },
    **{suffix: Decimal(1000) ** power for power, suffix in enumerate("kMGTPE", 1)},
    **{suffix: Decimal(1000) ** -power for power, suffix in enumerate("mun", 1)},
}
"""The factor for each suffix of a Kubernetes quantity, such as 1024 for `Ki` (API reference, Quantity)."""
_QUANTITY: Final = re.compile(rf"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+|{'|'.join(_SUFFIXES)})?")


def parse_quantity(value: object) -> Decimal:
    """Parse a Kubernetes quantity such as `1.5Gi` or `2e9`; return 0 if it is invalid."""
    text = str(value)
    for suffix, factor in _SUFFIXES.items():
        if text.endswith(suffix):
            return _number(text.removesuffix(suffix)) * factor
    return _number(text)


def is_quantity(value: object) -> bool:
    """Whether Kubernetes accepts the value as a quantity."""
    return _QUANTITY.fullmatch(str(value).strip()) is not None


def cpu_limit_of(pod: Mapping[str, Any], container_name: str) -> str:
    """Return the CPU limit of a container in a pod or a pod template; empty if it has none."""
    for container in (pod.get("spec") or {}).get("containers") or ():
        if container.get("name") == container_name:
            limits = (container.get("resources") or {}).get("limits") or {}
            return str(limits.get("cpu") or "")
    return ""


def _number(text: str) -> Decimal:
    try:
        number = Decimal(text)
    except InvalidOperation:
        return Decimal(0)
    return number if number.is_finite() else Decimal(0)

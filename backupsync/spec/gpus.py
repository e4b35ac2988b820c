"""How many GPUs a worker's pod asks for."""

from typing import Any, Final

_RESOURCES: Final = ("nvidia.com/gpu", "amd.com/gpu")


def gpus_in(template: dict[str, Any] | None) -> int:
    """Return the limit of the container `worker`; 0 without one. A wrong shape is for others to refuse."""
    containers = _at(template, "spec", "containers")
    for container in containers if isinstance(containers, list) else ():
        if _at(container, "name") == "worker":
            limits = (str(_at(container, "resources", "limits", name)) for name in _RESOURCES)
            return sum(int(limit) for limit in limits if limit.isdecimal())
    return 0


def _at(found: Any, *keys: str) -> Any:
    for key in keys:
        found = found.get(key) if isinstance(found, dict) else None
    return found

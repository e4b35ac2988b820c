"""CPU throttling of a running container, by writing a CFS quota into its cgroup.

An in-place restart keeps the container and its quota. Python needs seconds of CPU time to start, so tests
lift the quota during a restart.
"""

from contextlib import suppress
from pathlib import Path

from cluster.cgroups import ROOT, is_v2
from support.api import Object, name_of
from support.fault_injection import FaultInjector

PERIOD_MICROSECONDS = 100_000
"""The kernel's default."""
SLOW_SHARE = 0.05
"""Share of one CPU at which a step with 20 ms of work takes about five times as long."""
_ENDLESS = {"cpu.cfs_quota_us": "-1", "cpu.max": f"max {PERIOD_MICROSECONDS}"}


class Throttler:
    """Throttles containers until `lift` is called."""

    def __init__(self, machine: FaultInjector) -> None:
        self._machine = machine
        self._slowed: set[Path] = set()

    def throttle(self, pod: Object, container: str = "worker", share: float = SLOW_SHARE) -> None:
        """Limit a running container to this share of one CPU. `pod` must be up to date."""
        file = self._file(pod, container)
        quota = int(share * PERIOD_MICROSECONDS)
        file.write_text(f"{quota} {PERIOD_MICROSECONDS}" if file.name == "cpu.max" else str(quota))
        self._slowed.add(file)

    def lift(self) -> None:
        """Remove every quota."""
        for file in self._slowed:
            with suppress(OSError):  # its cgroup is already being removed
                file.write_text(_ENDLESS[file.name])
        self._slowed.clear()

    def _file(self, pod: Object, container: str) -> Path:
        """Return a container's quota file in cgroup v2 or v1."""
        tree = ROOT if is_v2() else ROOT / "cpu"
        top = tree / self._machine.group_of(str(pod["spec"]["nodeName"]))
        id_ = next(s["containerID"] for s in pod["status"]["containerStatuses"] if s["name"] == container)
        groups = list(top.glob(f"kubepods/**/pod{pod['metadata']['uid']}/{id_.rpartition('/')[2]}"))
        assert len(groups) == 1, f"{container} of {name_of(pod)} has no cgroup under {top}: {groups}"
        return groups[0] / ("cpu.max" if tree == ROOT else "cpu.cfs_quota_us")

"""Cgroups for resource accounting: one per cluster, containing one per machine.

In cgroup v1 (and hybrid mode) each controller has its own tree. In v2 there is one tree, in which a cgroup
has only the controllers that its parent enables for it, and such a parent cannot hold processes.
"""

from pathlib import Path

from cluster.errors import ClusterError
from cluster.shell import until

ROOT = Path("/sys/fs/cgroup")
CONTROLLERS = (
    "cpu",
    "cpuacct",
    "cpuset",
    "memory",
    "pids",
    "blkio",
    "devices",
    "freezer",
    "systemd",
    "hugetlb",
    "unified",
)
_V2_CONTROLLERS = {"cpu", "cpuset", "hugetlb", "io", "memory", "pids"}
"""The kubelet refuses to start if its cgroup lacks one of these that the machine has; io is optional."""


def is_v2() -> bool:
    """Whether the machine uses only cgroup v2."""
    return (ROOT / "cgroup.controllers").exists()


def trees() -> list[Path]:
    """Return the root of every hierarchy that a kubelet uses."""
    if is_v2():
        return [ROOT]
    return [ROOT / name for name in CONTROLLERS if (ROOT / name).is_dir()]


def make(group: str) -> list[Path]:
    """Create a leaf cgroup in every hierarchy, and return its directories. Raises ClusterError."""
    found = trees()
    if not found:
        raise ClusterError(
            f"there are no cgroups under {ROOT}; mount them, or run in an environment that allows nested "
            "containers"
        )
    create = _make_v2 if is_v2() else _make_v1
    for top in found:
        place = top
        for part in group.split("/"):
            place = create(place / part)
    return [top / group for top in found]


def _make_v2(place: Path) -> Path:
    control = place.parent / "cgroup.subtree_control"
    available = _V2_CONTROLLERS.intersection((place.parent / "cgroup.controllers").read_text().split())
    missing = sorted(available.difference(control.read_text().split()))
    try:
        if missing:  # in one write, so that a failure changes nothing
            control.write_text(" ".join(f"+{name}" for name in missing))
    except OSError as error:
        raise ClusterError(
            f"cannot enable {', '.join(missing)} in {control}: {error.strerror}; in a container, use "
            "--privileged and --cgroupns=host, or first move its processes into a child cgroup"
        ) from error
    place.mkdir(exist_ok=True)
    return place


def _make_v1(place: Path) -> Path:
    parent = place.parent
    place.mkdir(exist_ok=True)
    # they start empty, which blocks every process from joining
    for file in ("cpuset.cpus", "cpuset.mems"):
        if (place / file).exists() and not (place / file).read_text().strip():
            (place / file).write_text((parent / file).read_text())
    return place


def remove(group: str) -> None:
    """Remove a cgroup and its children. Its processes must have exited."""

    def removed() -> bool:
        for top in trees():
            for place in sorted((top / group).glob("**/"), reverse=True):
                place.rmdir()
        return not any((top / group).exists() for top in trees())

    if any((top / group).exists() for top in trees()):
        until(removed, f"the control group {group} to be empty", timeout=20)

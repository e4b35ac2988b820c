"""The cluster's cgroups in v2. Plain files stand in for the kernel's, so that the tests need no root."""

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster import ClusterError, cgroups


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A machine without hugetlb, whose root has enabled memory and pids, and has no cpuset.cpus."""
    for group in ("", "bs", "bs/node1", "bs/node1/system"):
        (place := tmp_path / group).mkdir(exist_ok=True)
        (place / "cgroup.controllers").write_text("cpuset cpu io memory pids rdma\n")
        (place / "cgroup.subtree_control").write_text("" if group else "memory pids\n")
        if group:
            (place / "cpuset.cpus").touch()
    monkeypatch.setattr(cgroups, "ROOT", tmp_path)
    return tmp_path


def test_every_ancestor_enables_the_controllers_but_not_the_cgroup_that_gets_processes(root):
    assert cgroups.make("bs/node1/system") == [root / "bs/node1/system"]

    written = {file.parent.name: file.read_text() for file in root.rglob("cgroup.subtree_control")}
    every = "+cpu +cpuset +io +memory +pids"
    assert written == {root.name: "+cpu +cpuset +io", "bs": every, "node1": every, "system": ""}


def test_a_containers_root_that_holds_processes_is_reported_with_a_remedy(root, monkeypatch):
    monkeypatch.setattr(Path, "write_text", Mock(side_effect=OSError(errno.EBUSY, "busy")))
    with pytest.raises(ClusterError, match=r"cpuset.*subtree_control: busy.*--cgroupns=host"):
        cgroups.make("bs/node1/system")

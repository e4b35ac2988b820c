"""Which binaries are fetched, which are built, and when either is repeated."""

import pytest

from cluster import ClusterError, tools
from cluster.settings import NodeTimeouts, Settings

MICROMAMBA = """#!/bin/sh
while [ $1 != --prefix ]; do shift; done
case $3 in coredns=*) echo "nothing provides $3" >&2; exit 1;; esac
/bin/mkdir -p $2/bin
printf $3 > $2/bin/helm
"""
GO = """#!/bin/sh
[ $1 = env ] && echo go1.27.0 && exit
while [ "$1" != -o ]; do shift; done
printf $3 > $2
"""


@pytest.fixture
def install(tmp_path, tmp_path_factory, monkeypatch):
    """Install binaries with only the given scripts on the PATH, and return their origins."""
    settings = Settings(tmp_path, tmp_path, 90, NodeTimeouts())

    def install(*names, **scripts):
        path = tmp_path_factory.mktemp("path")
        monkeypatch.setenv("PATH", str(path))
        for name, script in scripts.items():
            (path / name).write_text(script)
            (path / name).chmod(0o755)
        tools.install(settings, names)
        return {file.name: file.read_text() for file in settings.bin.glob("[!.]*")}

    return install


def test_only_what_conda_forge_lacks_is_built(install, capsys):
    assert install("coredns", "helm", "kubelet", "kueue", micromamba=MICROMAMBA, go=GO) == {
        "coredns": "github.com/coredns/coredns",
        "helm": tools.CONDA["helm"],
        "kubelet": "k8s.io/kubernetes/cmd/kubelet",
        "kueue": "sigs.k8s.io/kueue/cmd/kueue",
    }
    assert "nothing provides coredns" in capsys.readouterr().err


def test_without_micromamba_everything_is_built_once(install):
    assert set(install(*tools.REQUIRED, go=GO)) == set(install(*tools.REQUIRED)) == set(tools.REQUIRED)


def test_a_binary_is_fetched_again_only_for_a_new_pin(install, monkeypatch):
    assert install("helm", micromamba=MICROMAMBA) == install("helm")
    monkeypatch.setitem(tools.CONDA, "helm", "kubernetes-helm=9")
    assert install("helm", micromamba=MICROMAMBA) == {"helm": "kubernetes-helm=9"}


@pytest.mark.parametrize(("name", "reason"), [("promtool", "requires Go"), ("hlem", "hlem")])
def test_an_unavailable_binary_is_reported(install, name, reason):
    with pytest.raises(ClusterError, match=reason):
        install(name, micromamba=MICROMAMBA)


@pytest.mark.parametrize(
    ("version", "good"),
    [("go1.27.0", True), ("go1.30", True), ("go2.0", True), ("go1.26.9", False), ("devel go1.28-abc", True)],
)
def test_only_a_recent_go_builds_kubernetes(version, good):
    assert tools.recent_enough(version) is good

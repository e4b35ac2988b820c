"""The cluster's binaries: packages from Debian and conda-forge, and Go modules pinned in `tools/*/go.mod`.

A binary is built only if micromamba cannot fetch it. It is cached until its pinned version changes.
"""

import hashlib
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cluster import progress
from cluster.errors import ClusterError
from cluster.settings import Settings
from cluster.shell import locked, run

SOURCES: Final = Path(__file__).parent / "tools"
CONDA: Final = {
    "kube-apiserver": "kubernetes-server=1.34.3",
    "kube-controller-manager": "kubernetes-server=1.34.3",
    "kube-scheduler": "kubernetes-server=1.34.3",
    "kube-proxy": "kubernetes-node=1.34.3",
    "kubelet": "kubernetes-node=1.34.3",
    "kubectl": "kubernetes-client=1.34.3",
    "helm": "kubernetes-helm=4.2.0",
    "coredns": "coredns=1.8.4",
}
"""conda-forge package by binary. CoreDNS must be statically linked, as its image contains nothing else."""
REQUIRED: Final = (*CONDA, "prometheus", "promtool")
"""What every cluster has. The packages of Prometheus are of version 2, which rejects the chart's config."""
TAGS: Final = {"prometheus": "remove_all_sd,enable_kubernetes_sd"}
"""Build tags by module. Prometheus keeps only Kubernetes discovery, as the cloud SDKs dominate its build."""
GO_VERSION: Final = (1, 27)
PACKAGES: Final = {
    "etcd": "etcd-server",
    "containerd": "containerd",
    "runc": "runc",
    "/usr/lib/cni/bridge": "containernetworking-plugins",
    "iptables": "iptables",
    "ip": "iproute2",
    "nsenter": "util-linux",
    "sysctl": "procps",
    "catatonit": "catatonit",
    "buildah": "buildah",
    "skopeo": "skopeo",
    "mmdebstrap": "mmdebstrap",
    "openssl": "openssl",
}
"""Debian package by binary. mmdebstrap builds the base images if no registry provides them."""
SEARCH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def missing_packages() -> list[str]:
    """Return the Debian packages whose binary is not installed."""
    where = os.environ.get("PATH", "") + ":" + SEARCH
    return sorted({package for program, package in PACKAGES.items() if not shutil.which(program, path=where)})


def install_packages() -> None:
    """Install the missing packages with apt-get, or report them if it is unavailable."""
    missing = missing_packages()
    if not missing:
        return
    if not shutil.which("apt-get"):
        raise ClusterError(f"the cluster needs these Debian packages: {' '.join(missing)}")
    quiet = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    with progress.step("cluster: installing Debian packages", note=" ".join(missing)):
        run(["apt-get", "update", "-qq"], env=quiet, timeout=600)
        run(["apt-get", "install", "-y", "-qq", "--no-install-recommends", *missing], env=quiet, timeout=1200)


def require_go(name: str) -> None:
    """Raise ClusterError unless a Go toolchain can build the binary `name`."""
    need = f"building {name} requires Go {GO_VERSION[0]}.{GO_VERSION[1]} or newer"
    if not shutil.which("go"):
        raise ClusterError(f"{need}; get it from your distribution or from go.dev/dl")
    # Ask in a module's directory, since an older Go may download the toolchain that go.mod requires.
    version = run(["go", "env", "GOVERSION"], cwd=SOURCES / "kubernetes", check=False).strip()
    if not version or not recent_enough(version):
        raise ClusterError(f"{need}, but {run(['go', 'version']).strip()} is on the PATH")


def recent_enough(version: str) -> bool:
    """Whether this output of `go env GOVERSION` is recent enough. Development versions are accepted."""
    found = re.match(r"go(\d+)\.(\d+)", version)
    return found is None or (int(found[1]), int(found[2])) >= GO_VERSION


def kubernetes_version() -> str:
    """Return the Kubernetes version pinned in go.mod."""
    found = re.search(r"\sk8s\.io/kubernetes (v\S+)", (SOURCES / "kubernetes" / "go.mod").read_text())
    if not found:
        raise ClusterError("tools/kubernetes/go.mod does not require k8s.io/kubernetes")
    return found[1]


def flags(module: str) -> list[str]:
    """Return the build flags: stripped, with the module's tags and the Kubernetes version."""
    version = kubernetes_version()
    major, minor, _ = version.removeprefix("v").split(".", 2)
    place = "k8s.io/component-base/version"
    stamps = {"gitVersion": version, "gitMajor": major, "gitMinor": minor}
    return [
        "-ldflags",
        " ".join(["-s -w", *(f"-X {place}.{name}={value}" for name, value in stamps.items())]),
        *(["-tags", TAGS[module]] if module in TAGS else []),
        # Inlining slows the build. Kubernetes keeps it, because the benchmarks depend on its speed.
        *([] if module == "kubernetes" else ["-gcflags=all=-l -dwarf=false"]),
    ]


def source(name: str) -> tuple[Path, str]:
    """Return the module whose go.mod lists a binary as a tool, and the binary's Go package."""
    for file in SOURCES.glob("*/go.mod"):
        if found := re.search(rf"^(?:tool |\t)(\S+/{re.escape(name)})$", file.read_text(), re.MULTILINE):
            return file.parent, found[1]
    raise ClusterError(f"no go.mod in {SOURCES} lists a tool named {name!r}")


def install(settings: Settings, names: Sequence[str] = REQUIRED) -> None:
    """Fetch or build those of the binaries that are missing or outdated."""
    target = settings.bin
    with locked(target / ".lock"):
        _fetch([name for name in names if name in CONDA and not is_current(name, target)], target)
        for name in names:
            if not is_current(name, target):
                _build(name, target)


def _key(name: str) -> str:
    module, _ = source(name)
    files = [(module / file).read_text() for file in ("go.mod", "go.sum")]
    return hashlib.sha256(repr([CONDA.get(name), files, flags(module.name)]).encode()).hexdigest()


def is_current(name: str, target: Path) -> bool:
    """Whether the folder `target` has a binary in its pinned version."""
    stamp = target / f".{name}"
    return (target / name).exists() and stamp.exists() and stamp.read_text() == _key(name)


def _fetch(names: Sequence[str], target: Path) -> None:
    """Install the binaries that conda-forge provides, and report the others."""
    if not names or not shutil.which("micromamba"):
        return
    with tempfile.TemporaryDirectory(dir=target) as root:
        environment = os.environ | {"CONDA_PKGS_DIRS": f"{root}/packages"}
        create = ["micromamba", "create", "--yes", "--no-rc", "--no-deps", "--channel", "conda-forge"]
        for name in names:
            prefix = Path(root, CONDA[name].partition("=")[0])
            try:
                if not prefix.exists():
                    command = [*create, "--root-prefix", f"{root}/root", "--prefix", str(prefix), CONDA[name]]
                    with progress.step(f"cluster: downloading {prefix.name}"):
                        run(command, env=environment, timeout=900)
                (prefix / "bin" / name).replace(target / name)
            except (ClusterError, OSError) as error:
                print(f"cluster: could not fetch {name} from conda-forge: {error}", file=sys.stderr)
            else:
                (target / name).touch()  # an image is rebuilt if its binary is newer
                (target / f".{name}").write_text(_key(name))


def _build(name: str, target: Path) -> None:
    module, package = source(name)
    require_go(name)
    # Static, because some run in images that contain nothing else. GOGC trades memory for build time.
    environment = {"GOGC": "400", **os.environ, "CGO_ENABLED": "0", "GOFLAGS": "-buildvcs=false"}
    command = ["go", "build", *flags(module.name), "-o", str(target / name), package]
    with progress.step(f"cluster: building {name}", note="this can take minutes the first time"):
        run(command, cwd=module, env=environment, timeout=3600)
    (target / f".{name}").write_text(_key(name))

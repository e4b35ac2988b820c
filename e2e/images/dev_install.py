"""`make dev-install`: build the images, load them into a development cluster, and install the chart.

The cluster is kubectl's current context, or CONTEXT. It must be a kind cluster, a minikube profile or the
cluster of `make cluster`. Arguments are passed to helm. The variables of `make images` apply, except
REGISTRY; CUDA=1 gives the worker torch with CUDA instead of its CPU build. The nodes of `make cluster` reach
no registry, so they get Grafana only if GRAFANA_IMAGE gives the full name of an image for buildah to pull.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from cluster import Cluster, ClusterError, progress
from cluster.images import PROMETHEUS
from images import __main__ as building
from images import bases
from images.tool import Tool, ToolError

NAMESPACE: Final = "backupsync-system"
_CUSTOM_TORCH: Final = ("PYTHON_IMAGE", "TORCH_IMAGE", "WORKER_BASE")
_VALUES: Final = {"operator": "image", "aggregator": "aggregator.image", "worker": "worker.image"}
_GRAFANA_EXAMPLE: Final = "REGISTRY/grafana/grafana:12.4.16"


class InstallError(Exception):
    """The installation cannot continue. The message gives the reason and the remedy."""


class Target(NamedTuple):
    """A development cluster."""

    kind: Literal["kind", "minikube", "own"]
    context: str

    def __str__(self) -> str:
        names = {"kind": "kind", "minikube": "minikube", "own": "the cluster of `make cluster`"}
        return f"{names[self.kind]} (context {self.context})"

    def load_command(self, archive: Path) -> list[str]:
        """Return the command that loads an image archive onto every node of kind or minikube."""
        if self.kind == "kind":
            return ["kind", "load", "image-archive", str(archive), "--name", self.context[len("kind-") :]]
        return ["minikube", "image", "load", str(archive), "--profile", self.context]

    def tag(self, version: str) -> str:
        """Return the default tag. On minikube it is new, so that a failed load cannot leave old code."""
        return f"{version}-{uuid.uuid4().hex[:8]}" if self.kind == "minikube" else version

    def check_loaded(self, name: str) -> None:
        """Raise InstallError if minikube lacks an image. It exits with 0 even if loading failed."""
        if self.kind != "minikube":
            return
        command = ["minikube", "image", "ls", "--profile", self.context]
        if name not in subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout:
            raise InstallError(
                f"minikube did not load {name}; check the free disk space of its nodes, and see "
                f"`minikube logs --profile {self.context}`"
            )


def target_of(kubeconfig: Mapping[str, Any], own_context: str | None) -> Target:
    """Identify the cluster of a kubeconfig with one context. Raises InstallError for any other cluster."""
    context = kubeconfig["contexts"][0]["name"]
    extensions = kubeconfig["clusters"][0]["cluster"].get("extensions") or []
    if any(each["extension"].get("provider") == "minikube.sigs.k8s.io" for each in extensions):
        return Target("minikube", context)
    if context.startswith("kind-"):
        return Target("kind", context)
    if context == own_context:
        return Target("own", context)
    raise InstallError(
        f"the context {context!r} is not a kind cluster, a minikube profile or the running cluster of `make "
        "cluster`; select one with CONTEXT=NAME, or see docs/guide/install.md for other clusters"
    )


def find_target(context: str) -> Target:
    """Return the cluster to install into, and check that it answers. Raises InstallError."""
    own = Cluster.here()
    own_context = own.settings.name if own.is_running() else None
    os.environ["PATH"] += f"{os.pathsep}{own.settings.bin}"
    _require("kubectl", "helm")
    if own_context:  # last, so that it is the current context only if there is no other
        others = os.environ.get("KUBECONFIG") or str(Path.home() / ".kube" / "config")
        os.environ["KUBECONFIG"] = f"{others}{os.pathsep}{own.settings.kubeconfig}"
    command = ["kubectl", "config", "view", "--minify", "--output=json", f"--context={context}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise InstallError(
            f"kubectl has no cluster ({done.stderr.strip()}); start one with `kind create cluster`, "
            "`minikube start` or `make cluster`"
        )
    target = target_of(json.loads(done.stdout), own_context)
    if target.kind != "own":
        _require(target.kind)
    _run("kubectl", "--context", target.context, "--request-timeout=20s", "get", "nodes")
    return target


def build_settings(tool: Tool, environment: Mapping[str, str]) -> tuple[dict[str, str], str]:
    """Return the variables for building the images, and a description of how large they will be."""
    settings = {name: value for name, value in environment.items() if name != "REGISTRY"}
    if chosen := [f"{name}={settings[name]}" for name in _CUSTOM_TORCH if settings.get(name)]:
        return settings, (
            f"Each image is up to 0.6 GB larger than its base ({', '.join(chosen)}). A base without torch "
            "also gets that: about 1 GB for the CPU, or 5 GB with CUDA."
        )
    if tool.name == "buildah" and bases.can_build():
        if settings.get("CUDA"):
            raise InstallError(
                "CUDA is set, but Debian's torch has no CUDA; set WORKER_BASE to such an image"
            )
        return settings, (
            "The images take about 2 GB together: operator 0.3 GB, aggregator 1.2 GB and worker 1.7 GB, "
            "which share a base of Debian packages with torch for the CPU."
        )
    if any(settings.get(name) for name in ("CUDA", "TORCH_BACKEND", "PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL")):
        return settings, (
            "The operator's image takes about 0.3 GB. The worker's and the aggregator's take about 1.5 GB "
            "each with torch for the CPU, or 6 GB if they get torch with CUDA from the package index."
        )
    return settings | {"TORCH_BACKEND": "cpu"}, (
        "The images take about 3 GB together: operator 0.3 GB, aggregator 1.2 GB and worker 1.7 GB, with "
        "torch for the CPU. With CUDA=1, the worker takes about 6 GB."
    )


def load(target: Target, tool: Tool, name: str) -> None:
    """Load an image onto every node. An archive works with every builder and container runtime."""
    if target.kind == "own":
        Cluster.running().load(name)
        return
    out = building.REPOSITORY / "out"  # not /tmp, which may be in memory
    out.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=out) as place:
        archive = Path(place) / "image.tar"
        tool.save(name, archive)
        _run(*target.load_command(archive))
    target.check_loaded(name)


def grafana_image(environment: Mapping[str, str]) -> str:
    """Return GRAFANA_IMAGE, which may be empty. Raises InstallError."""
    name = environment.get("GRAFANA_IMAGE", "")
    if name and not re.fullmatch(r"(localhost|[^/]*[.:][^/]*)/[^:@]+:[\w.-]+", name):
        raise InstallError(f"GRAFANA_IMAGE={name} needs a registry's host and a tag: {_GRAFANA_EXAMPLE}")
    return name


def helm_command(
    target: Target, names: Sequence[str], arguments: Sequence[str], grafana: str = ""
) -> list[str]:
    """Return the command that installs or upgrades the chart with these images."""
    images = {_VALUES[role]: name for role, name in zip(building.FOLDERS, names, strict=True)}
    if target.kind == "own":  # its nodes reach no registry
        images["prometheus.image"] = PROMETHEUS
    command = ["helm", "upgrade", "--install", "backupsync", str(building.REPOSITORY / "charts/backupsync")]
    command += ["--kube-context", target.context, "--namespace", NAMESPACE, "--create-namespace"]
    command += ["--wait", "--timeout", "5m", "--set", "prometheus.bundled=true"]
    command += ["--set", "dashboards.enabled=true"]
    if grafana or target.kind != "own":
        command += ["--set", "grafana.bundled=true"]
    if grafana:
        images["grafana.image"] = grafana
    # A rebuilt image has the same tag, so the operator restarts only if its pod changes.
    command += ["--set-string", f"podAnnotations.installed-at={time.time():.0f}"]
    for value, name in images.items():
        repository, _, tag = name.rpartition(":")
        command += ["--set-string", f"{value}.repository={repository},{value}.tag={tag}"]
    return [*command, *arguments]


def install(arguments: Sequence[str]) -> None:
    """Run all steps. Raises InstallError, ToolError or ClusterError."""
    target = find_target(os.environ.get("CONTEXT", ""))
    # The project's own cluster reads images from buildah's storage.
    tool = Tool.found(os.environ.get("BUILDER") or ("buildah" if target.kind == "own" else ""))
    tool.shows_progress = True
    grafana = grafana_image(os.environ)
    settings, sizes = build_settings(tool, os.environ)
    settings["TAG"] = settings.get("TAG") or target.tag(building.project_version())
    print(f"\nInstalling BackupSync into {target}.\n{sizes}")
    print("Each node gets a copy. The first build downloads torch and takes several minutes.")
    with _step(f"[1/3] Building the images with {tool.name}"):
        names = building.build(tool, settings)
    with _step("[2/3] Loading the images onto the nodes"):
        for name in names:
            with building.timed(f"load {name}"):
                load(target, tool, name)
        if grafana and target.kind == "own":
            _run("buildah", "--storage-driver=overlay", "pull", "--policy=missing", grafana)
            load(target, tool, grafana)
    with _step(f"[3/3] Installing the chart into the namespace {NAMESPACE}"):
        _run(*helm_command(target, names, arguments, grafana))
    if target.kind == "own" and not grafana:
        print("\nGrafana was left out, because these nodes reach no registry. To add it, run:")
        print(f"  make dev-install GRAFANA_IMAGE={_GRAFANA_EXAMPLE}")
    print("\nBackupSync is installed. Try it with:")
    if target.kind == "own":
        own = Cluster.here().settings
        print(f"  export KUBECONFIG={own.kubeconfig} PATH={own.bin}:$PATH")
    print(f"  kubectl --context {target.context} apply -f examples/slow-pod.yaml")
    print(f"  kubectl --context {target.context} get bsj --watch")


@contextmanager
def _step(title: str) -> Iterator[None]:
    """Begin a section of the output, and show that it is running."""
    print()
    with progress.step(title, stream=sys.stdout):
        yield


def _require(*programs: str) -> None:
    if missing := [program for program in programs if not shutil.which(program)]:
        raise InstallError(f"install {' and '.join(missing)} first, or add the directory to the PATH")


def _run(*command: str) -> None:
    if code := subprocess.run(command, check=False).returncode:
        raise InstallError(f"`{shlex.join(command)}` failed with exit code {code}; see its output above")


if __name__ == "__main__":
    try:
        install(sys.argv[1:])
    except (InstallError, ToolError, ClusterError) as error:
        sys.exit(f"dev-install: {error}")

"""Builds the files of a release."""

import hashlib
import re
import shutil
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Final

from release.project import CHART, LOCAL_REGISTRY, ROOT, helm, run, version

NAMESPACE: Final = "backupsync-system"
MANIFESTS: Final = {"install.yaml": [], "install-with-prometheus.yaml": ["--set", "prometheus.bundled=true"]}
"""The helm arguments of each manifest for kubectl."""
CHECKSUMS: Final = "SHA256SUMS"
_PATTERNS: Final = ("backupsync-*.whl", "backupsync-*.tar.gz", "backupsync-*.tgz", *MANIFESTS)
_HELM_LINES: Final = re.compile(
    r"^(# Source: .*| *helm\.sh/chart: .*| *app\.kubernetes\.io/managed-by: Helm)\n", re.MULTILINE
)
_RELATIVE_LINK: Final = re.compile(r"(!?)\[([^\]]*)\]\((?![a-z]+:|#)([^)\s]+)\)")
_HEADER: Final = """\
# BackupSync {version}. Install or upgrade it with: kubectl apply --server-side -f {name}
# `kubectl delete -f {name}` also deletes the CRD, and therefore every job.
apiVersion: v1
kind: Namespace
metadata:
  name: {namespace}
"""


def release_files(out: Path) -> list[Path]:
    """Return the files of any release in a directory, without the checksums."""
    return sorted(file for pattern in _PATTERNS for file in out.glob(pattern))


def chart_file(out: Path) -> Path:
    """Return the path of the packaged chart."""
    return out / f"backupsync-{version()}.tgz"


def clear(out: Path) -> None:
    """Create the directory, and remove an earlier release from it. Other files stay."""
    out.mkdir(parents=True, exist_ok=True)
    for file in (*release_files(out), out / CHECKSUMS):
        file.unlink(missing_ok=True)


def build_python(out: Path, source: str) -> None:
    """Build the wheel and the sdist, from a copy whose README suits the package's page."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    included = settings["tool"]["hatch"]["build"]["targets"]["sdist"]["only-include"]
    with tempfile.TemporaryDirectory() as place:
        copy = Path(place)
        for name in (*included, "pyproject.toml", "LICENSE", ".gitignore"):
            if (ROOT / name).is_dir():
                shutil.copytree(ROOT / name, copy / name)
            else:
                shutil.copy(ROOT / name, copy)
        readme = (ROOT / "README.md").read_text(encoding="utf-8")
        (copy / "README.md").write_text(package_description(readme, source), encoding="utf-8")
        run(sys.executable, "-m", "hatchling", "build", "--directory", out.resolve(), cwd=copy)


def package_description(readme: str, source: str) -> str:
    """Point relative links at this version's tag in the repository `source`, or remove them without one."""

    def replace(link: re.Match[str]) -> str:
        image, text, path = link.groups()
        if not source:
            return "" if image else text
        return f"{image}[{text}]({source.rstrip('/')}/{'raw' if image else 'blob'}/v{version()}/{path})"

    return _RELATIVE_LINK.sub(replace, readme)


def build_chart(out: Path, registry: str) -> None:
    """Package the chart with the version, and with the registry in its values and its README."""
    with tempfile.TemporaryDirectory() as place:
        chart = shutil.copytree(CHART, Path(place) / CHART.name)
        for file in (chart / "values.yaml", chart / "README.md"):  # as text, which keeps the comments
            text = file.read_text(encoding="utf-8")
            file.write_text(text.replace(f"{LOCAL_REGISTRY}/backupsync-", f"{registry}/backupsync-"), "utf-8")
        helm("package", chart, "--version", version(), "--app-version", version(), "--destination", out)


def build_manifests(out: Path) -> None:
    """Render the packaged chart for kubectl, without the labels that say that Helm manages it."""
    for name, values in MANIFESTS.items():
        objects = _render(out, "--set", "crds.keep=false", *values)
        header = _HEADER.format(version=version(), name=name, namespace=NAMESPACE)
        (out / name).write_text(header + objects, encoding="utf-8")


def _render(out: Path, *options: str) -> str:
    objects = helm("template", "backupsync", chart_file(out), "--namespace", NAMESPACE, *options)
    return _HELM_LINES.sub("", objects)


def write_checksums(out: Path) -> None:
    """Write the checksums in the format that `sha256sum --check` reads."""
    lines = (f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in release_files(out))
    (out / CHECKSUMS).write_text("".join(lines), encoding="utf-8")


def write_chart_version() -> None:
    """Copy the version into the checkout's Chart.yaml, so that its default tags match `make images`."""
    file = CHART / "Chart.yaml"
    text = re.sub(r"(?m)^version: .*", f"version: {version()}", file.read_text(encoding="utf-8"))
    file.write_text(re.sub(r"(?m)^appVersion: .*", f'appVersion: "{version()}"', text), encoding="utf-8")

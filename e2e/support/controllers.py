"""Builds another project's controller from its Go module, which also contains its chart."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from cluster import Cluster, tools


def load_image(binary: str, image: str) -> None:
    """Build a controller if necessary, and load an image that runs it as /manager into the cluster."""
    cluster = Cluster.running()
    tools.install(cluster.settings, [binary])
    recipe = f'FROM scratch\nCOPY {binary} /manager\nUSER 65532:65532\nENTRYPOINT ["/manager"]\n'
    with tempfile.TemporaryDirectory() as place:
        shutil.copy(cluster.settings.bin / binary, place)
        (Path(place) / "Dockerfile").write_text(recipe)
        storage = {"STORAGE_DRIVER": "overlay", "BUILDAH_ISOLATION": "chroot"}
        _run("buildah", "bud", "-q", "-t", image, place, env=os.environ | storage)
    cluster.load(image)


def chart_of(binary: str) -> str:
    """Return the folder of the chart of a controller from sigs.k8s.io."""
    module = _run("go", "list", "-m", "-f", "{{.Dir}}", f"sigs.k8s.io/{binary}", cwd=tools.SOURCES / binary)
    return f"{module.strip()}/charts/{binary}"


def _run(*command: str, **how: Any) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False, **how)
    assert done.returncode == 0, f"{' '.join(command)}: {done.stderr.strip()}"
    return str(done.stdout)

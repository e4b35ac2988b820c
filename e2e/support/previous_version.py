"""The project's chart and images at an earlier commit, for upgrade tests."""

import os
import subprocess
from pathlib import Path
from typing import Final

from images import bases

from cluster import Cluster

ROOT: Final = Path(__file__).parents[2]
TAG: Final = "past"
IMAGES: Final = {"operator": "image", "worker": "worker.image", "aggregator": "aggregator.image"}
"""Each image and its key in the chart's values."""


class PreviousVersion:
    """A commit's tree, extracted into a temporary directory."""

    def __init__(self, commit: str, folder: Path) -> None:
        tree = subprocess.run(["git", "-C", str(ROOT), "archive", commit], capture_output=True, check=False)
        assert tree.returncode == 0, (
            f"{tree.stderr.decode().strip()}: a shallow clone lacks it (git fetch --unshallow)"
        )
        subprocess.run(["tar", "-x", "-C", str(folder)], input=tree.stdout, check=True)
        self.folder = folder
        self.chart = folder / "charts" / "backupsync"

    def build(self) -> list[str]:
        """Build its images, load them onto the nodes, and return the chart values that select them."""
        cluster = {"CLUSTER_HOME": str(Cluster.running().settings.home)}
        base = os.environ.get("PYTHON_IMAGE") or bases.TORCH  # its own base would take minutes to build
        command = ["make", "images", f"TAG={TAG}", f"PYTHON_IMAGE={base}"]
        subprocess.run(command, cwd=self.folder, env=os.environ | cluster, check=True)
        return [f"{place}.tag={TAG}" for place in IMAGES.values()]

"""An on-disk image store that replaces a registry, and sends each node only the layers that it lacks.

The store is an OCI image layout, which buildah fills and containerd imports from.
"""

import io
import json
import os
import shutil
import tarfile
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any, Final

from cluster.errors import ClusterError
from cluster.settings import Settings
from cluster.shell import locked, run

PAUSE: Final = "localhost/pause:e2e"
COREDNS: Final = "localhost/coredns:e2e"
PROMETHEUS: Final = "localhost/prometheus:e2e"
BUILT: Final = {COREDNS: "coredns", PROMETHEUS: "prometheus"}
"""Images that each contain one binary from `tools`."""
BUILDAH: Final = {"STORAGE_DRIVER": "overlay", "BUILDAH_ISOLATION": "chroot"}
NAME: Final = "org.opencontainers.image.ref.name"
CONTAINERD_NAME: Final = "io.containerd.image.name"


class ImageStore:
    """The images of a cluster, in an OCI image layout."""

    def __init__(self, settings: Settings) -> None:
        self._place = settings.images
        self._bin = settings.bin
        self._lock = settings.cache / "images.lock"

    def names(self) -> list[str]:
        """Return the stored images, ignoring any whose manifest is missing after an interrupted copy."""
        if not (self._place / "index.json").exists():
            return []
        entries = self._index()["manifests"]
        return sorted(
            name for entry in entries if (name := _name_of(entry)) and self._blob(entry["digest"]).exists()
        )

    def add(self, name: str) -> None:
        """Copy an image from buildah's (or podman's) storage, reusing the layers that are already stored.

        Layers are uncompressed, because compressing a 1 GB base would take half a minute.
        """
        command = ["skopeo", "--insecure-policy", "copy", "--quiet", "--dest-oci-accept-uncompressed-layers"]
        source, target = f"containers-storage:{name}", f"oci:{self._place}:{name}"
        with locked(self._lock):
            run([*command, source, target], env=os.environ | BUILDAH, timeout=900)
            self._prune()

    def remove(self, name: str) -> None:
        """Remove an image, keeping the layers that other images use."""
        with locked(self._lock):
            self._prune(name)

    def add_own(self) -> None:
        """Add the images that every cluster has, each containing one static binary."""
        names = self.names()
        catatonit = shutil.which("catatonit") or ""
        if PAUSE not in names:
            self._build(PAUSE, Path(catatonit), "-P")
        for image, program in BUILT.items():
            stamp = self._place / f"{program}.built"
            if image not in names or _older(stamp, self._bin / program):
                self._build(image, self._bin / program)
                stamp.touch()

    def _build(self, name: str, program: Path, *arguments: str) -> None:
        # In /bin, as in the upstream images: /prometheus is a volume's mount point.
        entrypoint = json.dumps([f"/bin/{program.name}", *arguments])
        with tempfile.TemporaryDirectory() as place:
            shutil.copy(program, Path(place) / program.name)
            recipe = f"FROM scratch\nCOPY {program.name} /bin/{program.name}\nENTRYPOINT {entrypoint}\n"
            (Path(place) / "Dockerfile").write_text(recipe)
            run(["buildah", "bud", "-q", "-t", name, place], env=os.environ | BUILDAH)
        self.add(name)

    def blobs(self, name: str) -> list[str]:
        """Digests of an image: manifest, configuration, layers."""
        entry = self._entry(name)
        manifest = json.loads(self._blob(entry["digest"]).read_bytes())
        return [
            entry["digest"],
            manifest["config"]["digest"],
            *(layer["digest"] for layer in manifest["layers"]),
        ]

    def large(self, limit: int) -> dict[str, list[str]]:
        """Return the layers larger than `limit` bytes, by the smallest image that has them."""
        sizes = {name: self._layer_sizes(name) for name in self.names()}
        found: dict[str, list[str]] = {}
        seen: set[str] = set()
        for name in sorted(sizes, key=lambda name: sum(sizes[name].values())):
            if layers := [layer for layer, size in sizes[name].items() if size > limit and layer not in seen]:
                found[name] = layers
                seen.update(layers)
        return found

    def _layer_sizes(self, name: str) -> dict[str, int]:
        return {layer: self._blob(layer).stat().st_size for layer in self.blobs(name)[2:]}

    def write_archive(self, images: Mapping[str, str], there: set[str], target: IO[bytes]) -> None:
        """Write named images as one OCI archive, omitting the blobs that the node already has."""
        with locked(self._lock, shared=True):
            self._write_archive(images, there, target)

    def _write_archive(self, images: Mapping[str, str], there: set[str], target: IO[bytes]) -> None:
        entries = [self._entry(image) | {"annotations": {CONTAINERD_NAME: images[image]}} for image in images]
        with tarfile.open(fileobj=target, mode="w|") as archive:
            _write(archive, "oci-layout", b'{"imageLayoutVersion": "1.0.0"}')
            _write(archive, "index.json", json.dumps({"schemaVersion": 2, "manifests": entries}).encode())
            for digest in dict.fromkeys(digest for image in images for digest in self.blobs(image)):
                if digest not in there:
                    archive.add(self._blob(digest), f"blobs/{digest.replace(':', '/')}")

    def _blob(self, digest: str) -> Path:
        return self._place / "blobs" / digest.replace(":", "/")

    def _index(self) -> dict[str, Any]:
        index: dict[str, Any] = json.loads((self._place / "index.json").read_text())
        return index

    def _entry(self, name: str) -> dict[str, Any]:
        for entry in self._index()["manifests"]:
            if _name_of(entry) == name:
                return dict(entry)
        raise ClusterError(f"image {name} was not loaded: build it with buildah, then `load {name}`")

    def _prune(self, *unwanted: str) -> None:
        """Delete unwanted images, manifests that lost their tag, and the blobs that only they use."""
        index = self._index()
        index["manifests"] = [
            entry for entry in index["manifests"] if _name_of(entry) and _name_of(entry) not in unwanted
        ]
        new = self._place / "index.new"
        new.write_text(json.dumps(index))
        new.rename(self._place / "index.json")
        kept = {digest for name in self.names() for digest in self.blobs(name)}
        for file in (self._place / "blobs" / "sha256").iterdir():
            if f"sha256:{file.name}" not in kept:
                file.unlink()


def _name_of(entry: dict[str, Any]) -> str:
    """Return an entry's name; empty if its tag moved, as buildah leaves the old manifest behind."""
    return str((entry.get("annotations") or {}).get(NAME, ""))


def _older(file: Path, than: Path) -> bool:
    return not file.exists() or file.stat().st_mtime < than.stat().st_mtime


def _write(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    archive.addfile(entry, io.BytesIO(content))

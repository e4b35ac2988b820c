"""The commands behind `make release`, `make check-tag`, `make publish-images` and `make publish`."""

import argparse
import os
import sys
from pathlib import Path

from release import files, project, publish
from release.project import LOCAL_REGISTRY, ROOT, ReleaseError


def parser() -> argparse.ArgumentParser:
    """Return the argument parser."""
    top = argparse.ArgumentParser(prog="python3 -m release", description=__doc__)
    top.add_argument("--registry", default=os.environ.get("REGISTRY", ""), help="default: $REGISTRY")
    top.add_argument("--out", type=Path, default=ROOT / "dist", help="default: dist")
    commands = top.add_subparsers(dest="command", required=True)
    build = commands.add_parser("build", help="build the files of a release")
    build.add_argument("--no-python", action="store_true", help="leave out the wheel and the sdist")
    commands.add_parser("chart-version", help="copy the project's version into Chart.yaml")
    commands.add_parser("check-tag", help="compare a Git tag with the version").add_argument("tag")
    commands.add_parser("publish-images", help="build and push the images for this machine's architecture")
    commands.add_parser("publish", help="publish the multi-architecture images, the chart and the files")
    return top


def build(out: Path, registry: str, *, python: bool) -> None:
    """Build a release, and list its files. Raises ReleaseError."""
    files.clear(out)
    files.build_chart(out, registry)
    files.build_manifests(out)
    if python:
        files.build_python(out, os.environ.get("SOURCE", ""))
    files.write_checksums(out)
    print(f"BackupSync {project.version()} in {out}:")
    for file in (*files.release_files(out), out / files.CHECKSUMS):
        print(f"  {file.stat().st_size / 1000:7,.1f} kB  {file.name}")
    images = f"{registry}/backupsync-{{{','.join(publish.IMAGES)}}}:{project.version()}"
    if registry == LOCAL_REGISTRY:
        print(f"They use {images}, which no cluster can pull; set REGISTRY for a real release.")
    else:
        print(f"They use {images}; `make images REGISTRY={registry}` builds and pushes those.")


def run(options: argparse.Namespace) -> None:
    """Run the chosen command. Raises ReleaseError."""
    registry, out = project.registry(options.registry), options.out.resolve()
    if options.command.startswith("publish") and registry == LOCAL_REGISTRY:
        raise ReleaseError("REGISTRY is not set; name the registry to publish to")
    match options.command:
        case "build":
            build(out, registry, python=not options.no_python)
        case "chart-version":
            files.write_chart_version()
        case "check-tag":
            publish.check_tag(options.tag)
        case "publish-images":
            publish.push_images(registry)
        case "publish":
            publish.combine_images(registry)
            publish.push_chart(out, registry)
            publish.create_github_release(out)


if __name__ == "__main__":
    try:
        run(parser().parse_args())
    except ReleaseError as error:
        sys.exit(f"release: {error}")

"""The README's manifest, commands and figures agree with their sources."""

import re
from pathlib import Path

import yaml

from backupsync.spec import parse_manifest

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")


def leaves(value, path=()):
    if not isinstance(value, dict):
        return {".".join(path): value}
    return {name: leaf for key in value for name, leaf in leaves(value[key], (*path, key)).items()}


def table(page, heading):
    """The rows of the table whose first column has this heading, by their first cell."""
    lines = page.split(f"\n| {heading} |")[1].partition("\n\n")[0].splitlines()[2:]
    rows = [[cell.strip(" *") for cell in line.strip("|").split("|")] for line in lines]
    return {name: cells for name, *cells in rows}


def test_the_manifest_is_a_valid_part_of_the_example_that_is_applied():
    (shown,) = re.findall(r"```yaml\n(.*?)```", README, re.DOTALL)
    (file,) = re.findall(r"kubectl apply -f (\S+)", README)
    *_, job = yaml.safe_load_all((ROOT / file).read_text(encoding="utf-8"))

    assert parse_manifest(shown).spec.stragglers.mode == "Enforce"
    assert leaves(yaml.safe_load(shown)).items() <= leaves(job).items()


def test_the_chart_has_the_values_that_are_set():
    values = leaves(yaml.safe_load((ROOT / "charts/backupsync/values.yaml").read_text(encoding="utf-8")))
    assert set() < set(re.findall(r"--set ([\w.]+)=", README)) <= values.keys()


def test_the_makefile_has_the_targets_that_are_named():
    targets = re.findall(r"(?m)^([\w-]+):", (ROOT / "Makefile").read_text(encoding="utf-8"))
    assert set() < set(re.findall(r"(?:\$ |`)make ([\w-]+)", README)) <= set(targets)


def test_the_figures_are_those_of_the_performance_page():
    page = (ROOT / "docs/performance.md").read_text(encoding="utf-8")
    headings = ("DDP mode", "Eight shards", "Eight shards with `adaptiveWait` and `overlapForward`")
    sources, shown = [table(page, heading) for heading in headings], table(README, "Pattern")

    assert shown
    assert shown == {pattern: [source[pattern][0].split()[0] for source in sources] for pattern in shown}

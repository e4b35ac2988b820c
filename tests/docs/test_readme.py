"""The README's manifest and commands agree with their sources."""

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


def test_the_manifest_is_the_whole_job_of_the_example_and_has_under_25_lines():
    (shown,) = re.findall(r"```yaml\n(.*?)```", README, re.DOTALL)
    (file,) = re.findall(r"kubectl apply -f (examples/\S+)", README)
    *_, job = yaml.safe_load_all((ROOT / file).read_text(encoding="utf-8"))

    assert parse_manifest(shown).spec.stragglers.mode == "Enforce"
    assert yaml.safe_load(shown) == job
    assert len(shown.splitlines()) < 25


def test_the_chart_has_the_values_that_are_set():
    values = leaves(yaml.safe_load((ROOT / "charts/backupsync/values.yaml").read_text(encoding="utf-8")))
    assert set() < set(re.findall(r"--set ([\w.]+)=", README)) <= values.keys()


def test_the_makefile_has_the_targets_that_are_named():
    targets = re.findall(r"(?m)^([\w-]+):", (ROOT / "Makefile").read_text(encoding="utf-8"))
    assert set() < set(re.findall(r"(?:\$ |`)make ([\w-]+)", README)) <= set(targets)


def test_the_introduction_has_the_figures_of_the_benchmark():
    results = (ROOT / "bench/results.md").read_text(encoding="utf-8")
    _, _, after_heading = results.partition("| Time per trained example, relative to plain DDP")
    table, _, _ = after_heading.partition("\n\n")
    introduction, _, _ = README.partition("## See a slow pod replaced")
    for pattern in ("one machine 2.36 times slower", "no slow machine"):
        (figure,) = re.findall(rf"(?m)^\| {pattern} \| (\S+)", table)
        assert figure in introduction

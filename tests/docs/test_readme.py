"""The README's manifest and commands agree with their sources."""

import re
from pathlib import Path

import pytest
import yaml

from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.spec import parse_manifest

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")


def leaves(value, path=()):
    if not isinstance(value, dict):
        return {".".join(path): value}
    return {name: leaf for key in value for name, leaf in leaves(value[key], (*path, key)).items()}


def test_the_manifest_is_the_whole_job_of_the_example_and_has_at_most_11_lines_under_spec():
    (shown,) = re.findall(r"```yaml\n(.*?)```", README, re.DOTALL)
    (file,) = re.findall(r"kubectl apply -f (examples/\S+)", README)
    *_, job = yaml.safe_load_all((ROOT / file).read_text(encoding="utf-8"))

    assert expected_job(parse_manifest(shown)).spec.stragglers.mode == "Enforce"
    assert yaml.safe_load(shown) == job
    assert len(shown.partition("\nspec:\n")[2].splitlines()) <= 11


def test_the_chart_has_the_values_that_are_set():
    values = leaves(yaml.safe_load((ROOT / "charts/backupsync/values.yaml").read_text(encoding="utf-8")))
    assert set() < set(re.findall(r"--set ([\w.]+)=", README)) <= values.keys()


def test_the_makefile_has_the_targets_that_are_named():
    targets = re.findall(r"(?m)^([\w-]+):", (ROOT / "Makefile").read_text(encoding="utf-8"))
    assert set() < set(re.findall(r"(?:\$ |`)make ([\w-]+)", README)) <= set(targets)


def test_the_introduction_has_the_guides_figures_for_real_models_on_eight_machines():
    guide = (ROOT / "docs/guide/performance.md").read_text(encoding="utf-8")
    introduction, _, _ = README.partition("## See a slow pod replaced")
    figures = re.findall(r"(?m)^\| \S+ \| 8, .* \*\*(\S+)\*\* \|$", guide)
    assert len(figures) == 4
    assert [figure for figure in figures if figure not in introduction] == []


@pytest.mark.parametrize(
    ("heading", "pattern"),
    [
        ("Time per trained example with the defaults", "one machine 2.36 times slower"),
        ("Time per trained example with the defaults", "no slow machine"),
        ("Time per trained example, relative to plain DDP", "no slow machine"),
    ],
)
def test_the_introduction_and_the_guide_have_the_figures_of_the_benchmark(heading, pattern):
    results = (ROOT / "bench/results.md").read_text(encoding="utf-8")
    _, _, after_heading = results.partition(f"| {heading}")
    table, _, _ = after_heading.partition("\n\n")
    introduction, _, _ = README.partition("## See a slow pod replaced")
    (figure,) = re.findall(rf"(?m)^\| {pattern} \| (\S+)", table)
    assert figure in introduction
    assert figure in (ROOT / "docs/guide/performance.md").read_text(encoding="utf-8")

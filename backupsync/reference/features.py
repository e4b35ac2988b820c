"""Writes docs/reference/features.md from the table of which features combine."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from backupsync.markdown import markdown_table
from backupsync.spec import features
from backupsync.spec.features import Feature, On

PAGE: Final = Path("docs/reference/features.md")


class MainFeature(NamedTuple):
    """A row and a column of the matrix."""

    title: str
    feature: Feature
    example: Any
    """A value of the feature's field that turns it on."""
    guide: str
    """The page that explains it, relative to docs/."""


MAIN_FEATURES: Final = (
    MainFeature("Chief", features.CHIEF, True, "advanced/own-optimizer.md"),
    MainFeature("DDP mode", features.DDP, True, "guide/ddp.md"),
    MainFeature("Async", features.ASYNC, "Async", "reference/manifest.md#specaggregation"),
    MainFeature("Local steps", features.LOCAL_STEPS, 8, "advanced/across-machines.md#local-steps"),
    MainFeature("Shards", features.SHARDS, 4, "advanced/across-machines.md#shards"),
    MainFeature(
        "Adaptive wait",
        features.ADAPTIVE_WAIT,
        True,
        "advanced/across-machines.md#use-the-backup-workers-gradients",
    ),
    MainFeature(
        "Overlapped forward",
        features.OVERLAP_FORWARD,
        True,
        "advanced/across-machines.md#overlap-the-forward-pass-with-the-transfer",
    ),
    MainFeature("Balanced batches", features.MIN_BATCH_SIZE, 8, "advanced/balance-batches.md"),
    MainFeature(
        "Adapting N and b", features.CHOOSE_ADAPT, "Adapt", "advanced/choose-n-and-b.md#let-the-job-choose"
    ),
    MainFeature("Compression", features.COMPRESSION, "Int8", "advanced/across-machines.md#compression"),
    MainFeature("Learning rate scaling", features.SCALING, "Linear", "reference/manifest.md#spectraining"),
    MainFeature("Several processes", features.SEVERAL_PROCESSES, 2, "advanced/gpus.md"),
)
_HEAD: Final = """\
<!-- Made by `python -m backupsync.reference.features`; do not edit. -->

# Which features combine

`backupsync validate` and the API server refuse a manifest with two features that are marked **no**. The
columns have the numbers of the rows."""
_DDP_NOTE: Final = """\
A DDP job can [balance its batches](../advanced/balance-batches.md) too, but in its script and not with
`minBatchSize`."""


def page() -> str:
    """Return the page: the matrix of the main features, and then every rule of the table."""
    blocks = [_HEAD, _matrix(), _DDP_NOTE, "## All rules", _rule_table(), "## Fields that a script replaces"]
    for kind in features.SCRIPT_JOBS:
        blocks += _script_job(kind)
    return "\n\n".join(blocks) + "\n"


def combine(first: MainFeature, second: MainFeature) -> bool:
    """Return whether one job may use both features."""
    return features.accepts({}, {first.feature.path: first.example, second.feature.path: second.example})


def _matrix() -> str:
    numbers = [str(number) for number in range(1, len(MAIN_FEATURES) + 1)]
    rows = []
    for number, row in zip(numbers, MAIN_FEATURES, strict=True):
        title = f"{number}. [{row.title}](../{row.guide}): {_describe(row.feature)}"
        rows.append([title, *(_cell(row, column) for column in MAIN_FEATURES)])
    return markdown_table(["feature", *numbers], rows)


def _cell(row: MainFeature, column: MainFeature) -> str:
    if row is column:
        return ""
    return "yes" if combine(row, column) else "**no**"


def _rule_table() -> str:
    rows = []
    for rule in features.RULES:
        required = _describe(rule.requires) if rule.requires else ""
        rows.append((_describe(rule.feature), required, ", ".join(map(_describe, rule.excludes))))
    return markdown_table(("feature", "requires", "excludes"), rows)


def _script_job(kind: features.ScriptJob) -> Iterator[str]:
    yield (
        f"With `{kind.feature.path}`, the script decides everything in `training` except "
        f"{_code_list(sorted(kind.training_fields))}."
    )
    if kind.unused:
        rows = [(_code_list(list(paths)), cause) for cause, paths in kind.unused.items()]
        yield markdown_table((f"also refused with `{kind.feature.path}`", "because"), rows)


def _code_list(names: list[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _describe(feature: Feature) -> str:
    """Return the field of a feature, with the values that turn it on."""
    if feature.on is On.IF_ABOVE_ONE:
        return f"`{feature.path}` above 1"
    if feature.on is On.IF_EQUAL:
        return f"`{feature.path}: {feature.operand}`"
    if feature.on is On.UNLESS_EQUAL:
        return f"`{feature.path}` other than `{feature.operand}`"
    return f"`{feature.path}`"


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")

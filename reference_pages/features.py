"""Writes the rules of which features combine into the reference, and their matrix into docs/README.md."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from backupsync.runtime.markdown import markdown_table
from backupsync.spec import features
from backupsync.spec.features import Feature, On

PAGE: Final = Path("docs/reference/features.md")
MATRIX_PAGE: Final = Path("docs/README.md")


class MainFeature(NamedTuple):
    """A feature that has a row in the documentation's matrix of which features can be combined."""

    title: str
    feature: Feature
    example: Any
    """A value for the feature's field in the manifest that turns the feature on."""
    guide: str
    """The documentation page that explains the feature, relative to docs/."""


MAIN_FEATURES: Final = (
    MainFeature("DDP mode", features.DDP, True, "guide/ddp.md"),
    MainFeature("Async", features.ASYNC, "Async", "reference/manifest.md#specaggregation"),
    MainFeature("Local steps", features.LOCAL_STEPS, 8, "advanced/slow-networks.md#local-steps"),
    MainFeature("Shards", features.SHARDS, 4, "advanced/shards.md"),
    MainFeature(
        "Adaptive wait",
        features.ADAPTIVE_WAIT,
        True,
        "guide/make-it-faster.md#set-adaptivewait",
    ),
    MainFeature(
        "Overlapped forward",
        features.OVERLAP_FORWARD,
        True,
        "advanced/overlap-forward.md",
    ),
    MainFeature("`minBatchSize`", features.MIN_BATCH_SIZE, 8, "advanced/balance-batches.md"),
    MainFeature(
        "Grouping by length",
        features.GROUP_BY_LENGTH,
        True,
        "advanced/samplers.md#group-a-programs-examples-by-length",
    ),
    MainFeature("Redistributing work", features.REDISTRIBUTE, "Redistribute", "advanced/spot-machines.md"),
    MainFeature(
        "Adapting N and b", features.CHOOSE_ADAPT, "Adapt", "advanced/choose-n-and-b.md#let-the-job-choose"
    ),
    MainFeature("Compression", features.COMPRESSION, "Int8", "advanced/slow-networks.md#compression"),
    MainFeature("Learning rate scaling", features.SCALING, "Linear", "reference/manifest.md#spectraining"),
    MainFeature("Several processes", features.SEVERAL_PROCESSES, 2, "advanced/gpus.md"),
)
_HEAD: Final = """\
<!-- Made by `python -m reference_pages.features`; do not edit. -->

# Rules for combining features

`backupsync validate` and the API server refuse a manifest that breaks one of these rules.
[The matrix](../README.md#which-features-combine) shows their result for the main features."""
_MATRIX_START: Final = "<!-- The matrix is made by `python -m reference_pages.features`; do not edit it. -->"
_MATRIX_END: Final = "<!-- End of the matrix. -->"


def page() -> str:
    """Return the Markdown of docs/reference/features.md, which lists all rules for combining features."""
    blocks = [_HEAD, "## All rules", _rule_table(), "## Fields that a script replaces"]
    blocks += _fields_left_to_script()
    return "\n\n".join(blocks) + "\n"


def with_matrix(text: str) -> str:
    """Regenerate the matrix in the text of docs/README.md. Raises ValueError if its markers are missing."""
    before, _, rest = text.partition(_MATRIX_START)
    _, end, after = rest.partition(_MATRIX_END)
    if not end:
        raise ValueError(f"{MATRIX_PAGE} needs the line {_MATRIX_START}, and below it {_MATRIX_END}")
    return f"{before}{_MATRIX_START}\n\n{_matrix()}\n\n{_MATRIX_END}{after}"


def combine(first: MainFeature, second: MainFeature) -> bool:
    """Return whether one job may use both features."""
    changes = {first.feature.path: first.example, second.feature.path: second.example}
    return features.accepts({"training": {"optimizer": {"lr": 0.1}}}, changes)


def columns() -> list[MainFeature]:
    """Return the features that exclude a later one. The matrix needs no other columns, and so is narrow."""
    return [
        feature
        for index, feature in enumerate(MAIN_FEATURES)
        if not all(combine(feature, later) for later in MAIN_FEATURES[index + 1 :])
    ]


def _matrix() -> str:
    shown = columns()
    rows = [
        [f"[{row.title}]({row.guide})", *(_cell(row, column) for column in shown)] for row in MAIN_FEATURES
    ]
    return markdown_table(["", *(column.title for column in shown)], rows)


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


def _fields_left_to_script() -> Iterator[str]:
    settable = _code_list(list(features.DDP_TRAINING_FIELDS))
    yield f"With `program.ddp`, the script decides everything in `training` except {settable}."
    rows = [(_code_list(list(paths)), cause) for cause, paths in features.UNUSED_WITH_DDP.items()]
    yield markdown_table(("also refused with `program.ddp`", "because"), rows)


def _code_list(names: list[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _describe(feature: Feature) -> str:
    if feature.on is On.IF_ABOVE_ONE:
        return f"`{feature.path}` above 1"
    if feature.on is On.IF_EQUAL:
        return f"`{feature.path}: {feature.operand}`"
    if feature.on is On.UNLESS_EQUAL:
        return f"`{feature.path}` other than `{feature.operand}`"
    return f"`{feature.path}`"


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
    MATRIX_PAGE.write_text(with_matrix(MATRIX_PAGE.read_text(encoding="utf-8")), encoding="utf-8")

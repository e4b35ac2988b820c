"""The table of which features combine agrees with the validation of a whole manifest, and with the manual."""

from itertools import combinations
from pathlib import Path

import pytest
from feature_jobs import document_with, is_valid

from backupsync.spec import features
from backupsync.spec.manifest import ManifestError, check_manifest
from reference_pages import features as reference


def test_the_committed_page_is_up_to_date():
    page = Path(__file__).parents[3] / reference.PAGE
    assert page.read_text(encoding="utf-8") == reference.page(), "run `make docs`"


def test_the_committed_matrix_is_up_to_date():
    text = (Path(__file__).parents[3] / reference.MATRIX_PAGE).read_text(encoding="utf-8")
    assert text == reference.with_matrix(text), "run `make docs`"
    assert text == reference.with_matrix(text.replace("| **no** |", "| yes |"))


def test_a_page_without_the_markers_is_refused():
    with pytest.raises(ValueError, match="End of the matrix"):
        reference.with_matrix("# BackupSync\n")


def test_features_without_a_column_in_the_matrix_all_combine():
    others = [main for main in reference.MAIN_FEATURES if main not in reference.columns()]
    assert len(others) > 1
    assert all(reference.combine(first, second) for first, second in combinations(others, 2))


def test_the_matrix_says_which_pairs_validation_accepts():
    assert all(main.feature.is_on(main.example) for main in reference.MAIN_FEATURES)
    for first, second in combinations(reference.MAIN_FEATURES, 2):
        document = document_with({first.feature.path: first.example, second.feature.path: second.example})
        assert reference.combine(first, second) == is_valid(document), (first.title, second.title)


def test_every_path_in_the_table_is_a_field():
    """`check_section` takes a missing attribute for an invalid field, and would skip a misspelled rule."""
    spec = check_manifest(document_with({})).spec
    paths = [path for paths in features.UNUSED_WITH_DDP.values() for path in paths]
    for rule in features.RULES:
        paths += [*rule.paths, *features.PLACEHOLDER.findall(rule.message)]
    for path in paths:
        features.value_of(spec, path)


def test_every_rule_is_in_a_section_whose_model_checks_the_table():
    assert {rule.section for rule in features.RULES} == {"", "program", "aggregation", "aggregation.wire"}


def test_all_broken_rules_of_a_section_are_reported_beside_an_invalid_field():
    settings = {"mode": "Async", "shards": 4, "localSteps": 8, "maxStaleness": "many"}
    with pytest.raises(ManifestError) as refusal:
        check_manifest(document_with({f"aggregation.{name}": value for name, value in settings.items()}))
    invalid, steps, shards = refusal.value.problems
    assert invalid.field == "spec.aggregation.maxStaleness"
    assert "localSteps is 8" in steps.remedy and "remove shards (it is 4)" in shards.remedy

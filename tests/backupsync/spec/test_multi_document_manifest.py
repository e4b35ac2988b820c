"""One file for `kubectl apply` and for `backupsync run`: the job, and other Kubernetes objects beside it."""

import pytest
import yaml
from message_facts import mentions

from backupsync.spec import parse_manifest, parse_manifest_file

from .refused_manifest import refusal

CONFIG_MAP = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: program}\ndata: {a.py: 'print(1)'}\n"
SERVICE = "apiVersion: v1\nkind: Service\n"


@pytest.mark.parametrize(
    "form",
    ["{map}---\n{job}", "{job}---\n{map}", "---\n{map}---\n# nothing\n---\n{job}...\n", "---\n{job}"],
)
def test_the_job_is_found_at_any_position(valid, form):
    assert parse_manifest(form.format(map=CONFIG_MAP, job=valid)) == parse_manifest(valid)


def test_the_other_objects_are_returned_in_order(valid):
    found = parse_manifest_file(f"{CONFIG_MAP}---\n{valid}---\n{SERVICE}")
    assert found.document == yaml.safe_load(valid)
    assert found.job == parse_manifest(valid)
    assert list(found.others) == [yaml.safe_load(CONFIG_MAP), yaml.safe_load(SERVICE)]


def test_one_document_is_the_job_alone(valid):
    assert parse_manifest_file(valid).others == ()


def test_a_file_without_a_job_lists_its_kinds():
    assert mentions(refusal(f"{CONFIG_MAP}---\n{SERVICE}"), "job.yaml", "ConfigMap, Service", "BackupSyncJob")


def test_a_file_with_two_jobs_says_what_to_do(valid):
    assert mentions(
        refusal(f"{valid}---\n{CONFIG_MAP}---\n{valid}"), "job.yaml", "2", "BackupSyncJob", "own file"
    )


@pytest.mark.parametrize(
    "other", ["- a", "5", "text", "{}", "kind: Service", "apiVersion: v1", "[{kind: x}]"]
)
def test_other_documents_must_be_kubernetes_objects(valid, other):
    output = refusal(f"{valid}---\n{other}\n")
    assert mentions(output, "job.yaml", "document 2", "apiVersion", "kind")


def test_problems_of_the_job_are_still_reported(valid):
    broken = valid.replace("BackupSyncJob", "BackupSyncJob\nfoo: 1")
    assert refusal(f"{CONFIG_MAP}---\n{broken}") == refusal(broken)


@pytest.mark.parametrize(
    ("other", "message"),
    [
        ("a: 1\na: 2", "has the key 'a' twice, in lines"),
        ("a: &x [*x]", "contains itself"),
        ("a: [1", "is malformed"),
        ("a: !!python/name:os.system", "is malformed"),
        ("a: *b", "is malformed: found undefined alias"),
        ("a: 2024-99-99", "contains a value that cannot be read"),
    ],
)
def test_every_document_is_read_strictly(valid, other, message):
    for text in (f"{valid}---\n{other}\n", f"{other}\n---\n{valid}"):
        assert message in refusal(text)


def test_an_alias_cannot_refer_to_another_document(valid):
    assert "undefined alias" in refusal(f"a: &x 1\n---\nb: *x\n---\n{valid}")


def test_the_limit_holds_for_all_documents_together(valid):
    half = f"apiVersion: v1\nkind: x\nrow: &row [{'1,' * 240}]\nrows: [{'*row,' * 250}]\n"  # 60,000 values
    assert parse_manifest(f"{half}---\n{valid}") == parse_manifest(valid)
    assert "contains more than 100,000 values" in refusal(f"{half}---\n{valid}---\n{half}")

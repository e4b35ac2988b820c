"""Manifests with other encodings, line endings and look-alike characters are read or clearly rejected."""

import codecs
import json
import re

import pytest
import yaml
from message_facts import mentions

from backupsync.spec import ManifestError, load_manifest, parse_manifest
from backupsync.spec.manifest import manifest_warnings
from backupsync.spec.yaml_loader import load_yaml

from .refused_manifest import refusal

MANIFEST = """\
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata: {name: digits}
spec:
  program:
    entrypoint: digits:Digits
  aggregation: {workers: 4}
  training:
    iterations: 100
    batchSize: 32
    optimizer: {name: SGD, lr: 0.1}
"""


@pytest.fixture
def load(tmp_path):
    def load(data: bytes):
        (tmp_path / "job.yaml").write_bytes(data)
        return load_manifest(tmp_path / "job.yaml")

    return load


@pytest.mark.parametrize(
    "save",
    [
        lambda text: codecs.BOM_UTF8 + text.encode(),
        lambda text: text.replace("\n", "\r\n").encode("utf-16"),
        lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: text.replace("\n", "\r").encode(),
        lambda text: json.dumps(yaml.safe_load(text), indent=2).replace("\n}", ",\n}").encode(),
    ],
    ids=["mark", "utf-16", "utf-16-be", "crlf", "cr", "json-comma"],
)
def test_a_manifest_means_the_same_however_it_was_saved(load, save):
    assert load(save(MANIFEST)) == parse_manifest(MANIFEST)


@pytest.mark.parametrize(
    "data",
    [
        MANIFEST.encode("utf-16-le"),
        MANIFEST.encode("utf-32"),
        codecs.BOM_UTF16_LE + b"a",
        "a: b\nc: Zürich".encode("latin-1"),
        b"PK\x03\x04\x14\x00",
    ],
    ids=["utf-16-le", "utf-32", "cut", "latin-1", "document"],
)
def test_a_file_in_another_encoding_is_refused_as_such(load, data):
    with pytest.raises(ManifestError) as caught:
        load(data)
    assert mentions(str(caught.value), "plain text in UTF-8", "position", "save it")


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("1:30", "1:30"),
        ("-.5", -0.5),
        (".5e3", 500.0),
        ("1_000", 1000),
        ("0x1F", 31),
        ("010", 8),
        ("on", True),
        ("http://a:80/", "http://a:80/"),
        ("it\u2019s", "it\u2019s"),
        ("'“quoted”'", "“quoted”"),
    ],
)
def test_values_are_parsed_as_kubectl_parses_them(text, meant):
    found = load_yaml(f"v: {text}", "test")["v"]
    assert (found, type(found)) == (meant, type(meant))


@pytest.mark.parametrize(
    "text", ["a:\n\tb: 1", "a: 1\n\t\nb: 2", "a:\t1", "a: 1\t# why", "a: b\tc", '{\n\t"a": 1}']
)
def test_a_tab_is_refused_as_such(text):
    assert mentions(refusal(text), "spaces", "tabs")


@pytest.mark.parametrize(
    ("field", "typed", "facts"),
    [
        ("lr: 0.1", "lr: 0,05", ["optimizer.5", "decimal point"]),
        ("lr: 0.1", "lr: 1,5e-3", ["optimizer.0.005", "decimal point"]),
        ("lr: 0.1", "lr: 1e–3", ["optimizer.lr", "number", "U+2013", "en dash"]),
        ("lr: 0.1", "lr: None", ["number", "remove the field"]),
        ("iterations: 100", "iterations: 1,000", ["iterations", "1,000", "must be a whole number"]),
        ("iterations: 100", "iterations: 1.5", ["must be a whole number"]),
        ("batchSize: 32", "clipNorm: 0,5", ["clipNorm", "0,5", "must be a number"]),
        ("    batchSize", "  \u00a0 batchSize", ["line 10", "U+00A0 (no-break space)"]),
        ("batchSize:", "batch\u200bSize:", ["U+200B", "zero width space"]),
        ("name: digits", "name: “digits”", ["line 3", "U+201C", "retype"]),
        ("digits:Digits", "digits:Digits\u00a0# why", ["line 6", "U+00A0", "retype"]),
        ("name: digits", "name: on", ["quote", "booleans"]),
        ("apiVersion", "```yaml\napiVersion", ["remove the lines with ```"]),
    ],
    ids=lambda value: ascii(value)[:30],
)
def test_a_typo_is_named_with_its_place_and_remedy(field, typed, facts):
    assert field in MANIFEST
    assert mentions(refusal(MANIFEST.replace(field, typed, 1)), *facts)


def test_a_whole_number_may_have_an_exponent():
    assert parse_manifest(MANIFEST.replace("100", "1e3")).spec.training.iterations == 1000


def test_a_string_that_kubectl_reads_as_another_type_gets_a_warning(tmp_path):
    path = tmp_path / "job.yaml"
    path.write_text(
        MANIFEST.replace("digits:Digits", "digits:Digits\n    args: {x: 1, y: 08, 'n': 'y', z: [n]}")
    )
    readings = [("y", "true"), ("08", "number"), ("n", "false")]
    for warning, reading in zip(manifest_warnings(path), readings, strict=True):
        assert mentions(warning, "line 7", "kubectl", *reading, "quote")
    path.write_text(MANIFEST)
    assert manifest_warnings(path) == []


@pytest.mark.parametrize("blank", ["\u00a0", "\u2003", "\u200b", "\u202f", "\u3000", "\x1b"], ids=ascii)
def test_an_unusual_space_anywhere_is_named_with_its_line(blank):
    text = f"# a comment may hold one:\u00a0here\n{MANIFEST}"
    for at in (at for at, character in enumerate(text) if character == " " and at > text.index("\n")):
        message = refusal(text[:at] + blank + text[at + 1 :])
        line = text.count("\n", 0, at) + 1
        assert re.findall(r"line (\d+) \w+ U\+(\w+)", message) == [(str(line), f"{ord(blank):04X}")], message

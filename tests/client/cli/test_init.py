"""`backupsync init`: the files that it writes, and the commands that it prints."""

import re
import sys
import tomllib
from pathlib import Path

import pytest
import yaml
from tools import ROOT

from backupsync.spec import load_manifest
from backupsync_client.cli.commands.init import Template

from .command_line import call


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "no-cluster"))
    monkeypatch.chdir(tmp_path)


def commands_after(line):
    """Run a command, and return the commands that it suggests."""
    result = call(line)
    assert result.exit_code == 0, result.output
    return [line.strip() for line in result.stdout.splitlines() if line.startswith("  ")]


@pytest.mark.parametrize("template", Template)
def test_the_suggested_submit_uploads_the_script(template, monkeypatch):
    commands = commands_after(f"init 'My Job' --template {template}")
    assert commands[0] == "cd 'My Job'"
    assert "backupsync run job.yaml" + " --standalone" * (template == "ddp") in commands
    monkeypatch.chdir("My Job")
    assert sorted(path.name for path in Path().iterdir()) == ["job.yaml", "train.py"]

    result = call(commands[-1].replace("backupsync submit", "submit --dry-run"))

    assert result.exit_code == 0, result.output
    program, job = yaml.safe_load_all(result.stdout)
    assert program["data"] == {"train.py": Path("train.py").read_text()}
    assert job["metadata"]["name"] == "my-job"


def test_a_ddp_template_keeps_its_volume_beside_a_writable_mount():
    commands_after("init --template ddp")
    result = call("submit --dry-run job.yaml --mount data:/data")
    assert result.exit_code == 0, result.output
    _, job = yaml.safe_load_all(result.stdout)
    assert job["spec"]["checkpoint"] == {"storage": "25Gi"}


@pytest.mark.parametrize(
    ("template", "extra"), [("trainer", "transformers"), ("lightning", "lightning"), ("loop", None)]
)
def test_pods_install_the_supported_versions_of_a_templates_framework(template, extra):
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    commands_after(f"init --template {template}")
    assert sorted(load_manifest(Path("job.yaml")).spec.program.requirements or []) == extras.get(extra, [])


@pytest.mark.parametrize(
    ("arguments", "name"),
    [("a/2024", "2024"), ("a/no", "no"), ("a/v1.2_x", "v1-2-x"), ("a/模型", "job"), ("a/b --name c", "c")],
)
def test_the_job_is_named_after_its_directory(arguments, name):
    commands_after(f"init {arguments}")
    assert load_manifest(Path(arguments.split()[0], "job.yaml")).metadata.name == name


def test_the_commented_config_map_is_the_one_that_the_comment_creates():
    commands_after("init --template program --name 2024")
    manifest = Path("job.yaml")
    text = manifest.read_text()
    manifest.write_text(text.replace("# configMap:", "configMap:"))
    assert load_manifest(manifest).spec.program.config_map == "2024"
    assert 'kubectl create configmap "2024" --from-file=train.py' in text


def test_the_ddp_template_is_the_example():
    commands_after("init --template ddp")
    example = (ROOT / "examples/ddp_digits.py").read_text().replace("ddp_digits.py", "train.py")
    assert Path("train.py").read_text() == example, "regenerate with `make docs`"
    assert load_manifest(Path("job.yaml")).spec.is_ddp


def test_a_directory_with_a_leading_dash_is_not_taken_for_an_option_of_cd():
    assert commands_after("init -- -dash")[0] == "cd ./-dash"


def test_the_default_directory_is_the_current_one():
    assert commands_after("init")[0] == "backupsync run job.yaml"
    assert "backupsync.join(" in Path("train.py").read_text()


@pytest.mark.parametrize("name", ["train.py", "job.yaml"])
def test_nothing_is_written_if_one_file_exists(name):
    Path(name).write_text("mine")
    result = call("init")
    assert result.exit_code == 2
    assert f"{name} would be overwritten" in result.stderr
    assert {path.name: path.read_text() for path in Path().iterdir()} == {name: "mine"}


def test_a_dangling_link_is_not_followed():
    Path("job.yaml").symlink_to("elsewhere")
    assert call("init").exit_code == 2
    assert [path.name for path in Path().iterdir()] == ["job.yaml"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [("new --name Bad_", "metadata.name = 'Bad_'"), ("file/new", "cannot write to file/new")],
)
def test_bad_arguments_are_explained(arguments, message):
    Path("file").touch()
    result = call(f"init {arguments}")
    assert result.exit_code == 2
    assert message in result.stderr
    assert [path.name for path in Path().iterdir()] == ["file"]


def test_missing_packages_are_installed_first(monkeypatch):
    for module in ("accelerate", "kubernetes"):
        monkeypatch.setitem(sys.modules, module, None)
    assert commands_after("init --template trainer") == [
        "pip install '/path/to/backupsync[local,transformers]'",
        "backupsync run job.yaml",
        "pip install '/path/to/backupsync[cluster]'",
        "backupsync submit job.yaml --follow",
    ]


@pytest.mark.parametrize("template", ["trainer", "lightning"])
def test_the_templates_for_frameworks_are_plain_scripts_that_resume_and_save(template):
    commands_after(f"init --template {template}")
    spec = load_manifest(Path("job.yaml")).spec
    assert (spec.is_ddp, spec.program.resumes, spec.program.saves_on_sigterm) == (True, True, True)
    assert not re.search(r"(import|from) backupsync", Path("train.py").read_text())

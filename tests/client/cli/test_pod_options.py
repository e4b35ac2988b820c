"""Variables, Secrets, requirements, claims and resources on the command line, and repeated options."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import typer
from documents import manifest_text
from message_facts import mentions

from backupsync.planner.kube.template_validation import container_of, pod_spec_of
from backupsync.spec import parse_manifest
from backupsync_client.cli.app import app

from .command_line import call, printed


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path / "state"))
    Path("train.py").write_text("")
    Path("job.yaml").write_text(manifest_text("workers: 1"))
    Path("requirements.txt").write_text("pyyaml\n")


def job_of(arguments):
    return parse_manifest(printed(f"submit --dry-run {arguments}"))


@pytest.mark.parametrize("target", ["train.py", "-m train", "job.yaml"])
def test_the_options_reach_every_kind_of_job(target, monkeypatch):
    monkeypatch.setenv("PASSED", "no")
    text = shlex.quote("TEXT=a 'b' = $(HOME) $$")
    job = job_of(
        f"--env {text} --env PASSED --secret hub --secret KEY=wandb:key --requirements requirements.txt "
        f"--package peft --mount sets:/data:ro --mount sets:/out --cpus 0.5 --memory 2Gi {target}"
    )
    container = container_of(job, "worker")
    secret = f"{job.metadata.name}-submit-env"
    assert container["env"] == [
        {"name": "TEXT", "valueFrom": {"secretKeyRef": {"name": secret, "key": "TEXT"}}},
        {"name": "PASSED", "valueFrom": {"secretKeyRef": {"name": secret, "key": "PASSED"}}},
        {"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "wandb", "key": "key"}}},
    ]
    assert container["envFrom"] == [{"secretRef": {"name": "hub"}}]
    assert container["resources"] == {
        "requests": {"cpu": "0.5", "memory": "2Gi"},
        "limits": {"memory": "2Gi"},
    }
    (volume,) = (each for each in pod_spec_of(job, "worker")["volumes"] if "persistentVolumeClaim" in each)
    assert volume["persistentVolumeClaim"] == {"claimName": "sets", "readOnly": False}
    mounts = [
        (m["mountPath"], m.get("readOnly")) for m in container["volumeMounts"] if m["name"] == volume["name"]
    ]
    assert mounts == [("/data", True), ("/out", None)]
    assert job.spec.program.requirements == ["pyyaml", "peft"]


def test_a_container_from_set_keeps_the_other_options():
    containers = "worker.template.spec.containers=[{name: worker, env: [{name: A, value: a}]}]"
    container = container_of(job_of(f"--image mine --env B=b --set '{containers}' train.py"), "worker")
    assert (container["image"], [each["name"] for each in container["env"]]) == ("mine", ["A", "B"])


def test_a_requirements_file_is_read_as_pip_reads_it():
    Path("more").mkdir()
    Path("more/pins.txt").write_text("PyYAML<7\nunused==1\n")
    lines = [
        "# comment \\",
        "-r ../requirements.txt",
        "-r all.txt",
        "-c pins.txt",
        "backupsync[local]",
        "--pre",
    ]
    lines += ["--extra-index-url=https://a.example", "--extra-index-url https://b.example"]
    lines += ["timm==1.0 ; python_version > '3' \\", "  --hash=sha256:00  # why"]
    Path("more/all.txt").write_text("\r\n".join(lines), encoding="utf-16")
    refused = call("submit --dry-run --requirements more/all.txt train.py")
    assert mentions(refused.stderr, "more/all.txt", "UTF-8", "save it")
    Path("more/all.txt").write_text("\r\n".join(lines), encoding="utf-8-sig")
    result = call("submit --dry-run --requirements more/all.txt train.py")
    job = parse_manifest(result.stdout)
    assert job.spec.program.requirements == ["pyyaml", "timm==1.0 ; python_version > '3'", "PyYAML<7"]
    variables = {each["name"]: each["value"] for each in container_of(job, "worker")["env"]}
    assert variables == {"PIP_PRE": "1", "PIP_EXTRA_INDEX_URL": "https://a.example https://b.example"}
    assert "hashes" in result.stderr


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ("--env 'A B=hidden'", "NAME=VALUE"),
        ("--env NOT_SET_ANYWHERE", "NOT_SET_ANYWHERE=VALUE"),
        ("--env A=hidden --env A=2", "twice"),
        ("--env BACKUPSYNC_X=1", "reserved"),
        ("--secret TOKEN=hidden", "kubectl create secret"),
        ("--secret A=hub:a --env A=1", "remove one"),
        ("--mount sets:data", "absolute path"),
        ("--mount a:/data --mount b:/data/", "another path"),
        ("--mount a:/var", "another path"),
        ("--cpus 0", "positive"),
        ("--memory 16", "16Gi"),
        ("--memory 16GB", "16Gi"),
        ("--package requirements.txt", "--requirements requirements.txt"),
        ("--package '-r requirements.txt'", "--requirements requirements.txt"),
        ("--requirements absent.txt", "cannot be read"),
        ("--requirements job.yaml", "not a requirement"),
        ("--project absent", "no such directory"),
        ("--include absent", "no such file"),
        ("--exclude ''", "pattern"),
    ],
)
def test_a_bad_value_is_refused_with_its_option_and_a_remedy(options, remedy):
    result = call(f"submit --dry-run {options} train.py")
    assert result.exit_code == 2
    assert options.split()[0] in result.stderr and remedy in result.stderr and "hidden" not in result.stderr


def test_no_option_of_any_command_drops_a_value_in_silence():
    for name, command in typer.main.get_command(app).commands.items():
        options = [p for p in command.params if p.param_type_name == "option" and not p.is_flag]
        said = call(" ".join([name, *(f"{p.opts[0]} 1 {p.opts[-1]} 2" for p in options), "--help"])).stderr
        warned = {line.split()[1] for line in said.splitlines()}
        assert warned == {max(p.opts, key=len) for p in options if not p.multiple}


@pytest.mark.parametrize("first", ["--workers 2", "--set aggregation.workers=2"])
def test_a_field_that_is_set_twice_is_named(first):
    result = call(f"run --dry-run {first} --set aggregation.workers=3 train.py --name a --name b")
    (warning,) = result.stderr.splitlines()
    assert first in warning and parse_manifest(result.stdout).spec.aggregation.workers == 3


@pytest.mark.integration
def test_a_local_script_gets_its_variables():
    Path("src").mkdir()
    Path("src/shop.py").write_text("")
    Path("train.py").write_text(
        "import os, pathlib, shop\npathlib.Path('seen').write_text(os.environ['TEXT'])\n"
    )
    options = ["--env", "TEXT=a $(b)", "--env", "PYTHONPATH=src"]
    subprocess.run([sys.executable, "-m", "backupsync_client.cli", "run", *options, "train.py"], check=True)
    assert Path("seen").read_text() == "a $(b)"

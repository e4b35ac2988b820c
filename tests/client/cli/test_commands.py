"""Output and error messages of every command on local jobs."""

import inspect
import json
import os
import re
from pathlib import Path

import pytest
import typer.main
from documents import manifest_text
from message_facts import mentions
from typer.testing import CliRunner

from backupsync.planner.lifecycle.types.status import JobCondition, JobStatus
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.spec import parse_manifest
from backupsync_client.cli.app import app
from backupsync_client.local.events import append_event, event
from backupsync_client.local.state_directory import JobDirectory, RunSettings

MANIFEST = manifest_text("workers: 4, backupWorkers: 2")
HELP = Path(__file__).parent / "help.txt"
COMMANDS = (
    [],
    *(
        [name]
        for name in ("run", "validate", "plot", "plan", "simulate", "list", "status", "events", "explain")
    ),
    *([name] for name in ("logs", "metrics", "scale", "suspend", "resume", "delete", "submit", "wait")),
    ["get-model"],
    ["checkpoints"],
    ["compare"],
    ["export"],
    ["init"],
)


@pytest.fixture
def call(tmp_path, monkeypatch):
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    return lambda *arguments: CliRunner().invoke(app, list(arguments))


@pytest.fixture
def home(tmp_path):
    directory = JobDirectory(tmp_path / "state", "digits")
    directory.create()
    directory.write_job(parse_manifest(MANIFEST))
    checkpoints = tmp_path / "checkpoints"
    facts = RunSettings(
        uid="u-1", manifest_source="d.yaml", program_directory=".", checkpoint_directory=str(checkpoints)
    )
    directory.write_settings(facts)
    progress = AggregatorStatus(job="digits", uid="u-1", epoch=1, phase="Training", iteration=212)
    failed = JobCondition(type="Failed", status="False", reason="Running")
    directory.write_status(JobStatus(phase="Running", progress=progress, conditions=(failed,)))
    return directory


def manifest(tmp_path, text=MANIFEST):
    path = tmp_path / "job.yaml"
    path.write_text(text)
    return str(path)


def test_a_local_jobs_checkpoints_are_listed(call, home, tmp_path):
    assert mentions(call("checkpoints", "digits", "--local").stdout, "no checkpoints yet")
    for name in ("checkpoint-00000100-epoch-00000001", "abandoned-checkpoint-00000200-epoch-00000001"):
        (tmp_path / "checkpoints" / name).mkdir(parents=True)
        (tmp_path / "checkpoints" / name / "SHA256SUMS").touch()
    document = '{"progress": {"account": {"recent": {"99": [5.0, 2]}}}}'
    (tmp_path / "checkpoints" / "checkpoint-00000100-epoch-00000001" / "checkpoint.json").write_text(document)
    run, headings, current, abandoned = call("checkpoints", "digits", "--local").stdout.splitlines()
    assert mentions(run, "job digits", "UID u-1", "no final model")
    assert headings.split() == ["ITERATION", "LOSS", "WRITTEN"]
    assert current.split()[:2] == ["100", "2.5"]
    assert mentions(abandoned, "200", "UTC", "abandoned")
    refused = call("checkpoints", "digits", "--local", "--remove", "all")
    assert mentions(refused.stderr, "--remove all", "backupsync delete digits")


def page(name: str, command) -> str:
    """Return a command's help text without typer's layout, which differs between versions."""
    lines = [f"backupsync {name}".strip(), f"  {inspect.cleandoc(command.help)}".replace("\n", "\n  ")]
    for parameter in command.params:
        usual = parameter.default if isinstance(parameter.default, str) else None
        arguments = [
            ", ".join([*parameter.opts, *parameter.secondary_opts]),
            parameter.metavar or "",
            "(required)" if parameter.required else "",
            f"(default: {usual})" if usual else "",
        ]
        lines.append("    " + " ".join(filter(None, arguments)) + f": {parameter.help}")
    return "\n".join(lines) + "\n"


def test_the_help_matches_the_snapshot():
    group = typer.main.get_command(app)
    pages = [page("", group), *(page(name, command) for name, command in group.commands.items())]
    text = "\n".join(pages)
    if os.environ.get("UPDATE_HELP"):
        HELP.write_text(text)
    assert text == HELP.read_text(), "the help changed: regenerate with UPDATE_HELP=1 and look at the diff"


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: " ".join(["backupsync", *command]))
def test_the_help_names_every_option(command):
    environment = {"COLUMNS": "100", "TERMINAL_WIDTH": "100", "NO_COLOR": "1", "TERM": "dumb"}
    result = CliRunner(env=environment).invoke(app, [*command, "--help"])
    assert result.exit_code == 0
    group = typer.main.get_command(app)
    offered = group.commands[command[0]] if command else group
    options = [name for parameter in offered.params for name in parameter.opts if name.startswith("-")]
    assert [name for name in options if name not in result.stdout] == []
    assert not re.search(r"<[a-z |]+>", result.stdout), "a Python type instead of a metavar"
    assert "{" not in result.stdout.splitlines()[0]
    assert [p.name for p in offered.params if not (p.metavar or getattr(p, "is_flag", False))] == []


def test_a_valid_manifest_is_summarized(call, tmp_path):
    result = call("validate", manifest(tmp_path))
    assert result.exit_code == 0
    assert mentions(result.stdout, "valid", "digits", "BackupSync", "4 workers", "2 backup", "32", "400")


def test_a_class_that_the_program_does_not_have_is_refused(call, tmp_path):
    (tmp_path / "digits.py").write_text("class Digit: pass\n")
    result = call("validate", manifest(tmp_path))
    assert result.exit_code == 2
    assert "spec.program.entrypoint = 'digits:Digits'" in result.stderr
    assert "did you mean Digit?" in result.stderr


def test_all_problems_of_a_manifest_are_reported_at_once(call, tmp_path):
    text = MANIFEST.replace("workers: 4", "workers: 0").replace("batchSize", "batchsize")
    result = call("validate", manifest(tmp_path, text))
    assert result.exit_code == 2
    assert "spec.aggregation.workers = 0" in result.stderr
    assert "did you mean batchSize?" in result.stderr
    assert "Traceback" not in result.stderr


def test_of_many_problems_only_the_first_are_listed(call, tmp_path):
    unknown = "".join(f"  field{number}: 1\n" for number in range(30))
    result = call("validate", manifest(tmp_path, MANIFEST + unknown))
    assert result.exit_code == 2
    assert "30 problems" in result.stderr
    assert result.stderr.count("is not a field") == 10


def test_misspelt_template_fields_are_refused_and_unknown_ones_cause_a_warning(call, tmp_path):
    template = "  worker: {template: {spec: {%s: {disktype: ssd}}}}\n"
    result = call("validate", manifest(tmp_path, MANIFEST + template % "nodeSelecter"))
    assert result.exit_code == 2
    assert "spec.worker.template.spec.nodeSelecter: " in result.stderr
    assert "did you mean `nodeSelector`?" in result.stderr
    result = call("validate", manifest(tmp_path, MANIFEST + template % "diskChooser"))
    assert result.exit_code == 0
    assert "spec.worker.template.spec.diskChooser: " in result.stderr


def test_the_optimizer_is_checked_with_torch(call, tmp_path):
    result = call("validate", manifest(tmp_path, MANIFEST.replace("SGD", "SDG")))
    assert result.exit_code == 2
    assert "spec.training.optimizer.name = 'SDG'" in result.stderr


def test_the_rest_of_a_manifest_with_an_invalid_field_is_still_checked(call, tmp_path):
    text = MANIFEST.replace("SGD", "SDG").replace("batchSize", "batch_size: 4, batchSize")
    result = call("validate", manifest(tmp_path, text))
    assert result.exit_code != 0
    for expected in ("spec.training.batch_size = 4: is not a field", "did you mean SGD"):
        assert expected in result.stderr


def test_a_missing_script_is_named(call, tmp_path):
    text = MANIFEST.replace('entrypoint: "digits:Digits"', "script: train.py")
    result = call("validate", manifest(tmp_path, text))
    assert result.exit_code == 2
    assert "spec.program.script = 'train.py': no such file" in result.stderr


@pytest.mark.parametrize("command", ["status", "events", "explain", "logs", "suspend", "delete", "metrics"])
def test_the_backend_is_never_guessed(call, home, command):
    result = call(command, "digits")
    assert result.exit_code == 2
    assert "specify where the job runs: --local" in result.stderr
    assert "export BACKUPSYNC_TARGET=local or BACKUPSYNC_TARGET=cluster" in result.stderr
    for flags in (["--context", "prod"], ["--cluster"], ["-n", "team"], ["--kubeconfig", "k.yaml"]):
        result = call(command, "digits", "--local", *flags)
        assert result.exit_code == 2
        assert "--local and " in result.stderr
        assert "are mutually exclusive" in result.stderr


def test_the_environment_sets_the_default_backend(call, home, monkeypatch):
    monkeypatch.setenv("BACKUPSYNC_TARGET", "local")
    assert "iteration 212" in call("status", "digits").stdout
    monkeypatch.setenv("BACKUPSYNC_TARGET", "cloud")
    result = call("status", "digits")
    assert result.exit_code == 2
    assert mentions(result.stderr, "$BACKUPSYNC_TARGET = 'cloud'", "local", "cluster")


def test_options_win_over_the_environment(call, home, monkeypatch):
    monkeypatch.setenv("BACKUPSYNC_TARGET", "cluster")
    assert "iteration 212" in call("status", "digits", "--local").stdout


def test_run_with_a_context_points_to_submit(call, tmp_path):
    result = call("run", manifest(tmp_path), "--context", "prod")
    assert result.exit_code == 2
    assert "backupsync submit" in result.stderr


def test_an_unknown_local_job_causes_no_traceback(call):
    result = call("status", "nope", "--local")
    assert result.exit_code == 2
    assert "job nope was not found in" in result.stderr


def test_status_prints_a_view_or_json(call, home):
    assert "iteration 212" in call("status", "digits", "--local").stdout
    document = json.loads(call("status", "digits", "--local", "-o", "json").stdout)
    assert document["job"] == "digits"
    assert document["uid"] == "u-1"
    assert document["pid"] is None
    assert document["progress"]["iteration"] == 212
    assert document["state"] == "Running"


def test_jobs_are_listed(call, home):
    result = call("list", "--local")
    assert result.stdout.splitlines()[1].split() == ["digits", "Running", "212", "-", "no"]
    printed = json.loads(call("list", "--local", "-o", "json").stdout)
    assert printed == [{"name": "digits", "state": "Running", "iteration": 212, "pid": None}]


def test_events_come_in_order_with_their_detail(call, home):
    append_event(home.events_file, event("Normal", "Running", "training has begun"))
    append_event(home.events_file, event("Warning", "Exited", "worker 0 ended", "Traceback\nValueError: x"))
    lines = call("events", "digits", "--local").stdout.splitlines()
    assert lines[0].endswith("Running: training has begun")
    assert lines[1].endswith("warning: Exited: worker 0 ended")
    assert lines[3] == "    ValueError: x"
    printed = json.loads(call("events", "digits", "--local", "-o", "json").stdout)
    assert [event["reason"] for event in printed] == ["Running", "Exited"]
    assert printed[1]["detail"] == "Traceback\nValueError: x"
    assert printed[1]["time"].endswith("Z")


def test_explain_gives_conditions_and_the_planners_reasons(call, home):
    home.write_explanation(("worker 0 (attempt 2) waits 3 s (backoff)",))
    brief = call("explain", "digits", "--local").stdout
    assert "Failed=False" not in brief
    assert "decision" not in brief
    result = call("explain", "digits", "--local", "--all").stdout
    assert "condition Failed=False (Running)" in result
    assert "decision: worker 0 (attempt 2) waits 3 s (backoff)" in result
    printed = json.loads(call("explain", "digits", "--local", "-o", "json").stdout)
    assert printed["job"] == "digits"
    assert printed["reasons"] == result.splitlines()[4:]
    assert re.match(r"[\d-]{10} [\d:]{8} UTC decision: ", printed["reasons"][-1])


def test_logs_are_those_of_the_newest_attempt_of_a_rank(call, home):
    home.worker_log(0, 1, 0).write_text("old\n")
    os.utime(home.worker_log(0, 1, 0), (0, 0))
    home.worker_log(0, 2, 0).write_text("new\n")
    assert call("logs", "digits", "--rank", "0", "--local").stdout == "new\n"
    result = call("logs", "digits", "--rank", "7", "--local")
    assert result.exit_code == 2
    assert "ranks with a log: [0]" in result.stderr
    missing_attempt = call("logs", "digits", "--rank", "0", "--attempt", "3", "--local")
    assert "its attempts with a log: [1, 2]" in missing_attempt.stderr
    assert "pass --rank" in call("logs", "digits", "--previous", "--local").stderr
    assert call("logs", "digits", "--rank", "0", "--attempt", "1", "--local").stdout == "old\n"
    assert call("logs", "digits", "--rank", "0", "--previous", "--local").stdout == "old\n"
    result = call("logs", "digits", "--rank", "0", "--attempt", "3", "--local")
    assert "worker 0 (attempt 3) has no log" in result.stderr


def test_logs_of_all_processes_prefix_each_line_with_its_source(call, home):
    home.aggregator_log(1).write_text("started\n")
    home.worker_log(0, 2, 0).write_text("one\ntwo")
    result = call("logs", "digits", "--all", "--local")
    lines = ["aggregator-1 | started", "worker-0-2-0 | one", "worker-0-2-0 | two"]
    assert result.stdout.splitlines() == lines


@pytest.mark.parametrize(
    "options", [["--rank", "0", "--all"], ["--aggregator", "--rank", "1"], ["--attempt", "1", "--previous"]]
)
def test_mutually_exclusive_log_options_are_refused(call, home, options):
    result = call("logs", "digits", "--local", *options)
    assert result.exit_code == 2
    assert "are mutually exclusive" in result.stderr


def test_scaling_writes_the_spec_of_a_running_job(call, home):
    with home.lock.held("digits"):
        result = call("scale", "digits", "--workers", "5", "--backup-workers", "1", "--local")
    assert mentions(result.stdout, "digits", "N = 5, b = 1")
    aggregation = home.read_job().spec.aggregation
    assert (aggregation.workers, aggregation.backup_workers) == (5, 1)


def test_an_invalid_scale_names_field_value_and_remedy(call, home):
    with home.lock.held("digits"):
        result = call("scale", "digits", "--workers", "0", "--local")
    assert result.exit_code == 2
    assert mentions(result.stderr, "spec.aggregation", "workers = 0", "1")
    assert home.read_job().spec.aggregation.workers == 4
    assert "nothing to change" in call("scale", "digits", "--local").stderr


def test_an_edit_adds_no_field_that_an_older_running_job_would_reject(call, home):
    document = json.loads(home.job_file.read_text())
    del document["spec"]["program"]["argv"], document["spec"]["runPolicy"]["afterLoopSeconds"]
    home.job_file.write_text(json.dumps(document))
    with home.lock.held("digits"):
        assert call("suspend", "digits", "--local").exit_code == 0
    document["spec"]["runPolicy"]["suspend"] = True
    assert json.loads(home.job_file.read_text()) == document


def test_a_stopped_job_must_be_changed_in_its_manifest(call, home):
    result = call("suspend", "digits", "--local")
    assert result.exit_code == 2
    assert "job digits: is not running" in result.stderr


def test_a_stopped_job_with_moved_relative_checkpoints_gets_both_remedies(call, home, tmp_path):
    relative = MANIFEST.rstrip() + "\n  checkpoint: {path: out/digits}\n"
    result = call("run", manifest(tmp_path, relative))
    assert result.exit_code == 2
    assert mentions(result.stderr, str(tmp_path / "checkpoints"), "set that path")
    assert "same working directory" in result.stderr
    absolute = relative.replace("out/digits", str(tmp_path / "out"))
    assert "the same working directory" not in call("run", manifest(tmp_path, absolute)).stderr


def test_delete_keeps_the_checkpoints_by_default(call, home, tmp_path):
    (tmp_path / "checkpoints").mkdir()
    with home.lock.held("digits"):
        assert "is running" in call("delete", "digits", "--local").stderr
    result = call("delete", "digits", "--local")
    assert result.exit_code == 0, result.stderr
    assert not home.path.exists()
    assert (tmp_path / "checkpoints").exists()


def test_a_stopped_job_serves_no_metrics(call, home):
    assert "is not running" in call("metrics", "digits", "--local").stderr
    home.http_file(0).write_text('{"port": 4711, "epoch": 0}')
    with home.lock.held("digits"):
        targets = json.loads(call("metrics", "digits", "--local", "-o", "json").stdout)
    labels = {"namespace": "local", "job_name": "digits", "pod": "digits-aggregator-0", "role": "aggregator"}
    assert targets == [{"targets": ["127.0.0.1:4711"], "labels": labels}]


def test_plotting_a_file_that_is_not_a_report_fails(call, tmp_path):
    (tmp_path / "r.json").write_text("{}")
    result = call("plot", "r.json", "-o", "p.png")
    assert result.exit_code == 2
    assert "r.json" in result.stderr

"""The command `backupsync simulate`."""

import json
from types import SimpleNamespace

import pytest
from documents import job_document, manifest_text
from message_facts import mentions
from typer.testing import CliRunner

from backupsync_client.cli.app import app
from backupsync_client.plotting.rule_comparison import rule_label

FEW = ("--jobs", "1", "--hours", "1")


def run(*arguments):
    return CliRunner().invoke(app, ["simulate", *arguments])


def test_it_prints_tables():
    done = run("persistent", "bursts", *FEW)
    assert done.exit_code == 0, done.output
    lines = done.stdout.splitlines()
    assert mentions(lines[0], "1 job", "1800 iterations", "8 workers", "2 backup", "2 s", "seed: 1000")
    [mine] = [line for line in lines if line.startswith("| ours")]
    assert [cell.strip() for cell in mine.split("|")][2:4] == ["0.00", "1 of 1"]
    tables = [line for line in lines if line.startswith("|")]
    assert {line.count("|") for line in tables} == {10 + 1, 9 + 2}, "columns of the totals, and of the rules"
    job_times = [float(line.split("|")[-2]) for line in tables[2 : 2 + 9]]
    assert job_times == sorted(job_times), "the rules are ranked"
    assert "worker-hours of training in" in done.stderr


def test_json_output_is_deterministic():
    done = run("persistent", *FEW, "-o", "json")
    result = json.loads(done.stdout)
    assert done.stdout == run("persistent", *FEW, "-o", "json").stdout
    assert (result["workers"], result["backupWorkers"], result["firstSeed"]) == (8, 2, 1000)
    assert {line["rule"] for line in result["lines"]} == set(result["rules"])
    [mine] = [line for line in result["totals"] if line["rule"] == "ours"]
    assert (mine["found"], mine["stragglers"], mine["falsePer10000"]) == (1, 1, 0.0)


MANIFEST = manifest_text("workers: 5, backupWorkers: 1") + (
    "  stragglers: {window: {iterations: 40, seconds: 60}, patience: {withSlack: 2, withoutSlack: 1}}\n"
)


def test_size_and_settings_come_from_a_manifest(tmp_path):
    path = tmp_path / "job.yaml"
    path.write_text(MANIFEST)
    result = json.loads(run("persistent", *FEW, "-f", str(path), "-o", "json").stdout)
    assert (
        result["workers"],
        result["backupWorkers"],
        result["windowIterations"],
        result["windowSeconds"],
    ) == (
        5,
        1,
        40,
        60.0,
    )
    [mine] = [line for line in result["totals"] if line["rule"] == "ours"]
    assert mine["delayWindowsMax"] <= 3, "a patience of 2"
    assert mentions(result["rules"]["ours"], "threshold rule")
    assert "break-even" in result["rules"]
    result = json.loads(run("healthy", *FEW, "-f", str(path), "--workers", "9", "-o", "json").stdout)
    assert (result["workers"], result["backupWorkers"]) == (9, 1)


DDP_MANIFEST = """
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata: {name: digits}
spec:
  program: {script: train.py, ddp: true, resumes: true, savesOnSigterm: SAVES}
  aggregation: {workers: 4}
"""


@pytest.mark.parametrize(("field", "is_noted"), [("shuffles: true", False), ("shuffles: false", True)])
def test_backup_workers_in_a_ddp_job_are_said_to_need_shuffled_data(tmp_path, field, is_noted):
    path = tmp_path / "job.yaml"
    path.write_text(DDP_MANIFEST.replace("savesOnSigterm: SAVES", field))
    (tmp_path / "train.py").write_text("import torch\n")
    done = run("even", *FEW, "-f", str(path), "--backup-workers", "1")
    assert done.exit_code == 0, done.output
    assert mentions(done.stderr, "shuffles across the ranks", "--backup-workers 0") == is_noted


@pytest.mark.parametrize(("saves", "rule"), [("true", "break-even rule"), ("false", "threshold rule")])
def test_a_ddp_job_gets_the_break_even_rule_only_if_it_saves_on_sigterm(tmp_path, saves, rule):
    path = tmp_path / "job.yaml"
    path.write_text(DDP_MANIFEST.replace("SAVES", saves))
    (tmp_path / "train.py").write_text("import torch\n")
    done = run("even", *FEW, "-f", str(path), "-o", "json")
    assert done.exit_code == 0, done.output
    assert mentions(json.loads(done.stdout)["rules"]["ours"], rule)


def test_the_break_even_scenarios_have_four_workers_and_print_the_job_times():
    done = run("one-1.4", "rank-1.4", *FEW)
    assert mentions(done.stdout.splitlines()[0], "4 workers", "0 backup")
    assert "minimumPeers lowered to 3" in done.stdout
    _, over_healthy, over_never, *_ = (table_of(text) for text in done.stdout.split("\n\n") if text[0] == "|")
    assert over_healthy["one-1.4"]["ours"].endswith("(1.0)")
    assert over_healthy["one-1.4"]["threshold"] == over_healthy["one-1.4"]["none"]
    assert list(over_never) == ["rank-1.4"]
    assert float(over_never["rank-1.4"]["ours"]) > float(over_never["rank-1.4"]["none"]) == 1


def table_of(text):
    headings, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines())
    return {row[0]: dict(zip(headings, row, strict=True)) for row in rows}


def test_a_job_without_iterations_is_refused(tmp_path):
    path = tmp_path / "job.yaml"
    asynchronous = MANIFEST.replace("{workers: 5, backupWorkers: 1}", "{mode: Async, workers: 5}")
    path.write_text(asynchronous.split("  stragglers")[0])
    done = run("healthy", *FEW, "-f", str(path))
    assert (done.exit_code, "mode Async cannot be simulated" in done.stderr) == (2, True), done.stderr


def test_third_party_rules_can_be_given_patience():
    result = json.loads(run("persistent", *FEW, "--peers-patience", "3", "-o", "json").stdout)
    assert mentions(result["rules"]["hadoop"], "Hadoop", "3", "windows")
    delays = {line["rule"]: line["delayWindowsMedian"] for line in result["totals"]}
    assert delays["nvrx"] in (3, 4)


def test_scrapes_may_be_lost():
    result = json.loads(run("persistent", *FEW, "--lost-scrapes", "0.95", "-o", "json").stdout)
    assert result["lostScrapes"] == 0.95
    assert {line["rule"]: line["found"] for line in result["totals"]}["threshold"] == 0


def test_tuning_takes_seeds_of_its_own():
    assert json.loads(run("healthy", *FEW, "--seeds", "Tuning", "-o", "json").stdout)["firstSeed"] == 0


def test_a_profile_takes_the_place_of_scenarios(tmp_path):
    path = tmp_path / "slow.yaml"
    slow = "{kind: Persistent, factor: 3, ranks: [1], firstIteration: 900, attempts: [1]}"
    path.write_text(f"stepSeconds: 1\nrules: [{slow}]")
    result = json.loads(run("--profile", str(path), *FEW, "-o", "json").stdout)
    assert result["scenarios"] == {"slow": "step times from the profile slow.yaml"}
    assert (result["stepSeconds"], result["iterations"]) == (1.0, 3600)
    assert all(line["stragglers"] == 1 for line in result["lines"])


def test_a_plot_is_drawn(tmp_path):
    path = tmp_path / "rules.svg"
    assert run("persistent", "beyond", *FEW, "--plot", str(path)).exit_code == 0
    drawn = path.read_text()
    for word in (
        "break-even",
        "threshold",
        "dlrover",
        "False positives vs. detection delay",
        "more slow worker",
    ):
        assert word in drawn


def test_a_plot_without_stragglers_is_drawn(tmp_path):
    assert run("healthy", *FEW, "--plot", str(tmp_path / "rules.png")).exit_code == 0


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["helthy"], ["unknown scenario helthy; choose from healthy"]),
        (["healthy", "--trace", "t.jsonl"], ["--profile", "--trace", "exclusive"]),
        (["--trace", "none.jsonl"], ["none.jsonl: cannot be read"]),
        (["--profile", "none.yaml"], ["none.yaml"]),
        (["--plot", "rules.txt"], ["rules.txt", ".png, .svg, .pdf"]),
        (["--hours", "100000"], ["20000000", "--jobs", "--hours"]),
    ],
)
def test_usage_errors_name_the_remedy(arguments, expected):
    done = run(*arguments)
    assert done.exit_code == 2
    assert mentions(done.stderr, *expected)
    assert "Traceback" not in done.output


def rows_of(done, scenario):
    assert done.exit_code == 0, done.output
    lines = (line for line in done.stdout.splitlines() if line.startswith(f"| {scenario}"))
    return [[cell.strip() for cell in line.split("|")[2:-1]] for line in lines]


def test_a_scenario_on_a_finite_cluster_runs_both_kinds_of_job():
    parameter_server, ddp = rows_of(run("long-steps", "--jobs", "2"), "long-steps")
    assert parameter_server[2:] == ddp[2:] == ["1.0", "0.0", "0", "0"]
    assert float(ddp[1]) < 1 < float(ddp[0])


def test_a_scenario_on_spot_machines_compares_two_policies():
    waiting, redistributing = rows_of(run("spot-g4dn", *FEW), "spot-g4dn")
    assert (waiting[:2], redistributing[:2]) == (["Wait", "7 + 1"], ["Redistribute", "8 + 0"])
    results = json.loads(run("spot", *FEW, "-o", "json").stdout)
    assert f"{results[-1]['trainedShare']:.3f}" == redistributing[2]


@pytest.mark.parametrize("other", ["--workers 4", "--nodes 8x1", "cluster"])
def test_spot_machines_exclude_other_sizes_and_scenarios(other):
    done = run("spot", *other.split())
    assert done.exit_code == 2
    assert mentions(done.stderr, other.split()[0], "spot machines")


def test_a_failed_job_has_a_reason_and_no_time():
    rows = rows_of(run("--nodes", "4x1", "--pull-seconds", "4000", *FEW), "your-cluster")
    assert rows == [["-", "-", "0.0", "0.0", "0", "1 (PendingDeadlineExceeded)"]] * 2


def test_options_describe_a_cluster_for_the_job_of_a_manifest(tmp_path):
    manifest = tmp_path / "job.yaml"
    manifest.write_text(manifest_text("workers: 5") + "  stragglers: {replacementSeconds: 77}\n")
    cluster = "--nodes 2x1,1.5 --slots 2 --quota 7 --competing-pods 1 --add-node-seconds 90 --pull-seconds 20"
    timing = "--start-seconds 15 --step-seconds 10"
    done = run("-f", str(manifest), *cluster.split(), *timing.split(), *FEW, "-o", "json")
    [result] = json.loads(done.stdout)
    assert (result["ddp"], result["workers"], result["iterations"], result["startSeconds"]) == (
        False,
        5,
        360,
        15,
    )
    assert result["cluster"] == {
        "nodes": [{"slowdown": 1}, {"slowdown": 1}, {"slowdown": 1.5}],
        "slots": 2,
        "quota": 7,
        "competingPods": [{"arrivalSeconds": 0, "runSeconds": 7200, "sharesQuota": False}],
        "addNodeSeconds": 90,
        "pullSeconds": 20,
    }
    [job] = result["jobs"]
    assert job["replacements"] == 1
    assert any("77 s" in event["message"] for event in job["events"])


@pytest.mark.parametrize(
    ("program", "replaces", "repeats"),
    [
        ({}, False, False),
        ({"resumes": True}, True, True),
        ({"resumes": True, "savesOnSigterm": True}, True, False),
    ],
)
def test_a_ddp_manifest_says_what_a_stop_loses(tmp_path, program, replaces, repeats):
    spec = {
        "program": {"script": "train.py", "ddp": True, **program},
        "aggregation": {"workers": 5},
        "training": {},
        "checkpoint": {"path": "out"},
    }
    manifest = tmp_path / "job.yaml"
    manifest.write_text(json.dumps(job_document({}, spec)))
    (tmp_path / "train.py").touch()
    [row] = rows_of(run("-f", str(manifest), "--nodes", "2,5x1", *FEW), "your-cluster")
    assert (float(row[2]) > 0, int(row[4]) > 0) == (replaces, repeats)


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        ("--quota 4", ("--quota 4", "--nodes")),
        ("--nodes 1,fast", ("--nodes", "'fast'", "1.4,5x1")),
        ("--nodes 4x0.5", ("--nodes", "'4x0.5'", "1 to 20")),
        ("--nodes 4x21", ("--nodes", "'4x21'", "1 to 20")),
        ("--nodes 8", ("--nodes 8", "1 node", "4 workers", "--slots")),
        ("--nodes 4x1 --quota 3", ("--quota 3", "at least 4")),
        ("--nodes 4x1 --hours 10000", ("too large", "--hours")),
        ("--nodes 4x1 healthy", ("healthy", "--nodes", "only one")),
        ("autoscaler healthy", ("healthy", "autoscaler", "separately")),
        ("8-of-16 --backup-workers 0", ("--backup-workers", "8-of-16", "--nodes")),
        ("cluster --sweep-backups 2", ("--sweep-backups", "omit")),
    ],
)
def test_an_impossible_cluster_or_an_option_without_effect_is_refused(arguments, facts):
    done = run(*arguments.split())
    assert done.exit_code == 2
    assert mentions(done.stderr, *facts)


@pytest.mark.parametrize(("other", "label"), [("threshold", "break-even"), ("break-even", "threshold")])
def test_the_plot_calls_each_of_our_two_rules_by_its_name(other, label):
    result = SimpleNamespace(rules={"ours": "", other: ""})
    assert (rule_label(result, "ours"), rule_label(result, other)) == (label, other)

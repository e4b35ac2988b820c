"""The first event of a counter, which rate() and increase() miss, is still annotated and counted."""

import subprocess

import yaml
from tools import tool

from backupsync_dashboards.job_actions import ACTIONS, NEW_POD_MARKS, REMEDIATION_MARKS
from backupsync_dashboards.job_training_panels import MEMBERS
from backupsync_dashboards.query_helpers import JOB, increase
from backupsync_dashboards.runner import substitute_variables

CHOSEN = {"namespace": "team", "job_name": "digits", "__interval": "1m"}
OF_JOB = 'namespace="team",job_name="digits",action="Restart",reason="compute"'
RESTARTS = f'backupsync_remediations_total{{{OF_JOB},pod="%s"}}'
ACTION = '{action="Restart", reason="compute"}'


def check_queries(tmp_path, series, checks, labels=ACTION):
    """Check with promtool the values of expressions at given times. An empty list means no result."""
    tests = [
        {
            "expr": substitute_variables(expr, CHOSEN),
            "eval_time": at,
            "exp_samples": [{"labels": labels, "value": value} for value in values],
        }
        for expr, at, values in checks
    ]
    given = [{"series": name, "values": values} for name, values in series.items()]
    file = tmp_path / "test.yaml"
    whole = {
        "rule_files": [],
        "tests": [{"interval": "1m", "input_series": given, "promql_expr_test": tests}],
    }
    file.write_text(yaml.safe_dump(whole))
    command = [str(tool("promtool")), "test", "rules", str(file)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_each_remediation_is_annotated_once_including_the_first(tmp_path):
    checks = [
        (REMEDIATION_MARKS.expr, f"{minute}m", [1] if minute in (10, 30) else []) for minute in range(9, 33)
    ]
    done = check_queries(tmp_path, {RESTARTS % "operator-a": "_x10 1x19 2x30"}, checks)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_panels_count_the_missing_workers_and_the_work_of_the_others(tmp_path):
    aggregator = 'namespace="team",job_name="digits",role="aggregator"'
    series = {
        f'backupsync_workers{{{aggregator},state="Live"}}': "6 5 4 2 0",
        f"backupsync_required_gradients{{{aggregator}}}": "4x4",
        f"backupsync_backup_workers{{{aggregator}}}": "1x4",
    }
    missing, work = (panel.queries[0].expr for panel in MEMBERS.panels[:2])
    checks = [(missing, f"{minute}m", [count]) for minute, count in enumerate((0, 0, 1, 3, 5))]
    checks += [(work, f"{minute}m", values) for minute, values in enumerate(([1], [1], [1], [2], []))]
    done = check_queries(tmp_path, series, checks, labels="{}")
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_restarted_operator_repeats_no_annotation(tmp_path):
    series = {RESTARTS % "operator-a": "0x5 3x10 stale", RESTARTS % "operator-b": "_x25 1x20"}
    checks = [
        (REMEDIATION_MARKS.expr, f"{minute}m", {6: [3], 25: [1]}.get(minute, [])) for minute in range(1, 30)
    ]
    done = check_queries(tmp_path, series, checks)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_hourly_count_includes_the_first_event(tmp_path):
    expr = f"sum by (action, reason) {increase('backupsync_remediations_total', '1h', JOB)}"
    series = {RESTARTS % "operator-a": "_x10 1x200"}
    checks = [(expr, "5m", []), (expr, "30m", [1]), (expr, "60m", [1]), (expr, "2h", [0])]
    done = check_queries(tmp_path, series, checks)
    assert done.returncode == 0, done.stdout + done.stderr


def test_failed_scrapes_repeat_no_annotation(tmp_path):
    checks = [(REMEDIATION_MARKS.expr, f"{minute}m", []) for minute in range(1, 15)]
    done = check_queries(tmp_path, {RESTARTS % "operator-a": "1x5 stale _x3 1x10"}, checks)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_replacement_is_annotated_once_and_a_first_pod_never(tmp_path):
    worker = 'up{namespace="team",job_name="digits",role="worker",rank="2",attempt="%d"}'
    series = {worker % 1: "1x5 stale", worker % 2: "_x5 0 1x10"}
    checks = [(NEW_POD_MARKS.expr, f"{minute}m", [1] if minute == 5 else []) for minute in range(12)]
    done = check_queries(tmp_path, series, checks, labels='{rank="2", attempt="2"}')
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_operators_panel_shows_a_restart_as_that_action_only(tmp_path):
    (acted,) = [int(value) for value, text, _ in ACTIONS.states if text == "acted"]
    shown = {("restarted a slow worker", "10m"): [acted]}
    checks = [
        (query.expr, at, shown.get((query.legend, at), []))
        for query in ACTIONS.queries
        for at in ("9m", "10m", "11m")
    ]
    done = check_queries(tmp_path, {RESTARTS % "operator-a": "_x10 1x5"}, checks, labels='{action="Restart"}')
    assert done.returncode == 0, done.stdout + done.stderr

"""The panels keep an observed job apart from a BackupSyncJob of the same name, and name the slow nodes."""

import subprocess

import yaml
from tools import tool

from backupsync_dashboards.registry import DASHBOARDS
from backupsync_dashboards.runner import substitute_variables

OWN = 'namespace="team",job_name="digits"'
OWN_AGGREGATOR = f'{OWN},role="aggregator",pod="digits-aggregator-1"'
OBSERVED = 'namespace="team",job_name="JobSet/digits",role="aggregator",pod="digits-node-0-0"'
SERIES = {
    f"backupsync_job_info{{{OWN}}}": 1,
    f"backupsync_job_stragglers{{{OWN}}}": 1,
    f'backupsync_straggler_info{{{OWN},rank="0",rank_node="b",cause="compute"}}': 1,
    f"backupsync_iteration{{{OWN_AGGREGATOR}}}": 7,
    f'backupsync_ddp_worker_info{{{OWN_AGGREGATOR},rank="0",rank_node="b"}}': 1,
    f'backupsync_worker_slow{{{OWN_AGGREGATOR},rank="0",attempt="1",cause="compute"}}': 1,
    f"backupsync_iteration{{{OBSERVED}}}": 900,
    f'backupsync_ddp_worker_info{{{OBSERVED},rank="0",rank_node="a"}}': 1,
    f'backupsync_ddp_worker_info{{{OBSERVED},rank="1",rank_node="b"}}': 1,
    f'backupsync_worker_slow{{{OBSERVED},rank="0",attempt="1",cause="compute"}}': 0,
    f'backupsync_worker_slow{{{OBSERVED},rank="1",attempt="1",cause="compute"}}': 1,
    f'backupsync_worker_slowdown_ratio{{{OBSERVED},rank="1",attempt="1",cause="compute"}}': 1.4,
    f'backupsync_ddp_hang_seconds{{{OBSERVED},rank="3",cause="Stuck"}}': 70,
    f'backupsync_ddp_hang_seconds{{{OBSERVED},rank="4",cause="Stuck"}}': 70,
    f'backupsync_ddp_missing_rank_info{{{OBSERVED},rank="3",rank_node="b"}}': 1,
}


def shows(title, samples, job_name=None):
    """Return a promtool test of what a panel's queries return together, as values by labels."""
    dashboard = DASHBOARDS["job" if job_name else "platform"]
    (panel,) = [panel for panel in dashboard.panels if panel.title == title]
    numbered = [
        f'label_replace({query.expr}, "query", "{number}", "", "")'
        for number, query in enumerate(panel.queries)
    ]
    expr = f"sum without (query) ({' or '.join(numbered)})"
    return {
        "expr": substitute_variables(expr, {"namespace": "team", "job_name": job_name}),
        "eval_time": "2m30s",
        "exp_samples": [{"labels": f"{{{labels}}}", "value": value} for labels, value in samples.items()],
    }


def state_of(title, text):
    (panel,) = [panel for panel in DASHBOARDS["job"].panels if panel.title == title]
    return next(int(value) for value, shown, _ in panel.states if shown.lower() == text)


def check(tmp_path, *tests):
    given = [{"series": name, "values": f"{value}x3"} for name, value in SERIES.items()]
    test = {"interval": "1m", "input_series": given, "promql_expr_test": list(tests)}
    file = tmp_path / "test.yaml"
    file.write_text(yaml.safe_dump({"tests": [test]}))
    command = [str(tool("promtool")), "test", "rules", str(file)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_platform_counts_each_job_and_each_slow_worker_once(tmp_path):
    on_node = 'rank_node="b",namespace="team",cause="compute"'
    slow_seconds = {f'{on_node},job_name="digits"': 180, f'{on_node},job_name="JobSet/digits"': 180}
    check(
        tmp_path,
        shows("Jobs", {"": 2}),
        shows("Slow workers", {"": 2}),
        shows("Jobs with a slow worker, by node", {'rank_node="b"': 2}),
        shows("Slow nodes of the last 24 hours", slow_seconds),
    )


def test_each_job_shows_only_its_own_figures_and_names_the_nodes(tmp_path):
    slowdown = {'rank="1",attempt="1",rank_node="b",cause="compute"': 1.4}
    hangs = {'rank="3",rank_node="b",cause="Stuck"': 70, 'rank="4",cause="Stuck"': 70}
    check(
        tmp_path,
        shows("Iteration", {"": 7}, "digits"),
        shows("Iteration", {"": 900}, "JobSet/digits"),
        shows("Slowdown of each slow worker", {}, "digits"),
        shows("Slowdown of each slow worker", slowdown, "JobSet/digits"),
        shows("Hangs and silent workers", hangs, "JobSet/digits"),
    )


def test_the_first_screen_says_what_does_not_apply_only_for_the_observed_job(tmp_path):
    age = "Checkpoint age"
    actions = "What the operator did"
    check(
        tmp_path,
        shows(age, {}, "digits"),
        shows(age, {"": state_of(age, "does not apply")}, "JobSet/digits"),
        shows(actions, {'rank="0",rank_node="b"': state_of(actions, "observed")}, "digits"),
        shows(actions, {"": state_of(actions, "does not apply")}, "JobSet/digits"),
    )

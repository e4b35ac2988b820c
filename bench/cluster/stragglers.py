"""Throttles two workers and measures iteration time until the operator has replaced both.

With N + b = 3 + 1 workers on one node, two get a CFS quota of 5 % of a CPU, so every iteration waits for one
of them. The operator detects them through the bundled Prometheus and replaces them on the other node. The
straggler rule uses the short windows of the end-to-end tests.
"""

import os
import time
from contextlib import closing
from typing import Any, Final

import replacement_analysis
from cluster_setup import BenchCluster, load_average
from job_startup import Watch
from replacement_analysis import ORDER, PHASES, STEPS, Timeline
from rich.console import Console
from rich.table import Table

from cluster.images import PROMETHEUS
from support.api import name_of
from support.cpu_throttling import SLOW_SHARE, Throttler
from support.fault_injection import FaultInjector
from support.job import Job, rank_of
from support.manifest import prefer_node, worker_template
from support.namespace import Namespace
from support.prometheus import Prometheus
from support.stragglers import BACKUPS, REQUIRED, RULE, detection_spec, event_ranks, wait_until_healthy
from support.trace_invariants import check_rounds
from support.traces import read_traces
from support.waiting import wait

SLOW: Final = (0, 2)
"""The ranks that are throttled."""
GOAL: Final = 1.05
"""Maximum ratio of the iteration time after the replacements to that before."""
DEADLINE: Final = 600.0
PLOT_TITLE: Final = (
    f"N = {REQUIRED}, b = {BACKUPS}: two workers on one node get {SLOW_SHARE:.0%} of a CPU each and are "
    "replaced on another node"
)
echo = Console(width=110).print


def measure(env: BenchCluster, repeats: int, before: int, after: int) -> dict[str, Any]:
    """Run each trial with a new job; `before` and `after` are minimum iteration counts."""
    _prepare(env)
    trials = []
    for number in range(repeats):
        trials.append(_trial(env, number, before, after))
        last = trials[-1]
        echo(f"  trial {number + 1}: after / before {last['ratio']:.3f}, load {last['load'][0]:.1f}")
    return {
        "workers": REQUIRED,
        "backupWorkers": BACKUPS,
        "rule": RULE | _NO_RESTART,
        "share_of_a_cpu": SLOW_SHARE,
        "goal": GOAL,
        "ratio": replacement_analysis.over_trials(trials, "ratio"),
        "turns": trials,
    }


def _prepare(env: BenchCluster) -> None:
    """Add a second node for the replacements, and the bundled Prometheus with 1 s scrapes."""
    if len(env.cluster.node_names()) < 2:
        env.cluster.add_node()
    repository, _, tag = PROMETHEUS.rpartition(":")
    values = ["bundled=true", "scrapeInterval=1s", "intervalSeconds=1"]
    values += [f"image.repository={repository}", f"image.tag={tag}"]
    env.operator.install("operator.progressSeconds=3", *(f"prometheus.{value}" for value in values))
    env.operator.wait_until_ready()
    prometheus = Prometheus(env.api)
    wait(prometheus.pod, explain=prometheus.explain)
    os.environ["CLUSTER_HOME"] = str(env.cluster.settings.home)  # read by Machine


def _trial(env: BenchCluster, number: int, before: int, after: int) -> dict[str, Any]:
    machine = FaultInjector(env.api, env.operator)
    node, slowness = machine.victim, Throttler(machine)
    space = Namespace(env.api, f"bench-slow-{int(time.time())}-{number}", None).make()
    template = worker_template(prefer_node(node))
    job = space.start(
        "slow", **detection_spec(_NO_RESTART), worker={"template": template}, checkpoint=_RARE_CHECKPOINTS
    )
    try:
        wait_until_healthy(job)
        found = {pod["spec"]["nodeName"] for pod in job.pods("worker")}
        assert found == {node}, f"all workers must run on {node}, but run on {found}"
        healthy_at = time.time()
        job.wait_for_more(before, timeout=DEADLINE)
        load = load_average()
        with (
            closing(Watch(env, space.name, "pods")) as pods,
            closing(Watch(env, space.name, "events")) as events,
        ):
            slow = _slow_down(job, slowness)
            job.wait_for_more(after, timeout=DEADLINE)
        lines = read_traces(job)[1]
        assert check_rounds(lines) > 0
        others = sorted(set(event_ranks(job, "StragglerDetected")) - set(SLOW))
        watched = {rank: replacement_analysis.watched(pods.seen, events.seen, rank) for rank in SLOW}
        followed = replacement_analysis.replacement_times(lines, attempt=2)
        steps = {rank: watched[rank] | followed[rank] for rank in SLOW}
        figures = replacement_analysis.measured(
            replacement_analysis.updates(lines), Timeline(healthy_at, slow, steps)
        )
        return {"node": node, "load": load, "named_besides": others, **figures}
    finally:
        slowness.lift()
        space.clean()
        job.wait_until_gone()


_NO_RESTART: Final = {"restartFirst": False}
"""With a backup to spare again, the second straggler would first be restarted, which cannot lift a quota."""
_RARE_CHECKPOINTS: Final = {"everyIterations": 1_000_000}
"""Keeps checkpoints out of the timings."""


def _slow_down(job: Job, slowness: Throttler) -> float:
    """Throttle the workers and wait until they are replaced. Return when the throttling started."""
    slow = [pod for pod in job.pods("worker") if rank_of(pod) in SLOW]
    started_at = time.time()
    for pod in slow:
        slowness.throttle(pod)
    job.wait(lambda: set(SLOW) <= set(event_ranks(job, "StragglerReplaced")), timeout=DEADLINE)
    old = {name_of(pod) for pod in slow}
    job.wait(lambda: not old & {name_of(pod) for pod in job.pods()})
    return started_at


def show(result: dict[str, Any]) -> None:
    """Print iteration time by phase, the ratio, and the delays."""
    trials = result["turns"]
    title = (
        f"Two of N + b = {REQUIRED} + {BACKUPS} workers slow down (median and range of {len(trials)} trials)"
    )
    table = Table("phase", "iterations", "median iteration time", "range", "relative to before", title=title)
    for phase, label in PHASES.items():
        stats = [trial["phases"][phase] for trial in trials]
        seconds = replacement_analysis.over_trials(stats, "median_seconds")
        base = replacement_analysis.over_trials(
            [trial["phases"]["before"] for trial in trials], "median_seconds"
        )
        table.add_row(
            label,
            str(sum(int(figures["iterations"]) for figures in stats)),
            f"{seconds['median']:.3f} s",
            f"{seconds['low']:.3f}-{seconds['high']:.3f}",
            f"{seconds['median'] / base['median']:.2f}",
        )
    echo(table)
    ratio = result["ratio"]
    text = f"{ratio['median']:.3f} ({ratio['low']:.3f}-{ratio['high']:.3f}; goal ≤ {result['goal']})"
    echo(f"iteration time after the replacements relative to before, per trial: {text}")
    _show_delays(trials)
    if any(trial["named_besides"] for trial in trials):
        echo(f"healthy workers reported as stragglers: {[trial['named_besides'] for trial in trials]}")


def _show_delays(trials: list[dict[str, Any]]) -> None:
    columns = [f"{which}, {unit}" for which in ORDER for unit in ("s", "iterations")]
    title = "Time from throttling to the first and the second replacement (median and range)"
    table = Table("step", *columns, title=title)
    table.columns[0].no_wrap = True
    for step, label in {**STEPS, "replaced": "total: slowed down → promoted"}.items():
        cells = []
        for which in ORDER:
            for unit, digits in (("seconds", 1), ("iterations", 0)):
                rows = [trial["delays"][which][unit] for trial in trials]
                found = replacement_analysis.over_trials(rows, step)
                low, high = (f"{found[end]:.{digits}f}" for end in ("low", "high"))
                cells.append(f"{found['median']:.{digits}f} ({low}-{high})")
        table.add_row(label, *cells)
    echo(table)

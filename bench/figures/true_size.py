"""Benchmark `true-size`: the template against DDP, with the tensors of ResNet-50 and GPT-2, in slow motion.

Steps, links and each thread are slowed by one factor, so CPU time counts as it does on real machines. Times
are divided by the factor again.
"""

import tempfile
from collections import defaultdict
from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil
from harness import network_namespaces as network
from harness import pattern_sides, slow_motion
from harness.interleaving import endless, printed_timings
from harness.measurement import Config, Row, write
from harness.pattern_sides import TEMPLATE, TEMPLATE_FILE
from harness.side_processes import Call
from programs import real_shapes
from programs.paced_model import SLOWDOWN_VARIABLE

from backupsync.trace import Iteration, read_trace
from figures import link_model
from figures.link_model import GIGABITS
from figures.pattern_times import TRIALS
from figures.shard_links import MTU
from figures.straggler_speedup import MACHINES

GLOO: Final = "DDP over gloo"
HOOK: Final = "DDP over gloo with bf16_compress_hook"
LINK_LIMITED: Final = "DDP that only the link limits"
GPU_THREADS: Final = {("rank", slow_motion.MAIN), ("worker", "backupsync-stag")}
"""The threads that copy, measure and cast gradients are not slowed, because a GPU would do that work. Linux
cuts a name after 15 characters."""
FULL_SPEED_ITERATIONS: Final = 2
"""The first iterations allocate memory and start threads, which need not happen in slow motion."""
WARM_UP_ITERATIONS: Final = {TEMPLATE: 6, GLOO: 3, HOOK: 3}
"""By then, the forward pass overlaps, `adaptiveWait` knows the step time, and DDP has its final buckets."""
TRIAL_ITERATIONS: Final = {TEMPLATE: 3, GLOO: 2, HOOK: 2}
"""DDP's iterations vary less."""


class Case(NamedTuple):
    """A model, and the machines that train it."""

    model: str
    step_seconds: float
    machines: int
    slowdown: int
    """Enough for two cores to serve all threads."""
    goal: str
    """For eight machines, relative to DDP that only the link limits."""
    straggler: float = 1.0
    """How many times longer the last machine's steps take."""

    @property
    def title(self) -> str:
        """Its description in the results."""
        speeds = "equal" if self.straggler == 1 else f"one {self.straggler} times slower"
        return f"{self.model}, {self.machines} machines, {speeds}"


_RESNET: Final = Case("ResNet-50", 0.143, machines=MACHINES, slowdown=30, goal="<= 1.07")
_GPT: Final = Case("GPT-2", 0.25, machines=4, slowdown=20, goal="<= 0.98")
"""Four machines need 15 GB of memory."""
ROWS: Final = {
    "resnet-equal": _RESNET,
    "resnet-slow": _RESNET._replace(straggler=2.36, goal="<= 0.55"),
    "resnet-four": _RESNET._replace(machines=4, slowdown=20),  # checks the prediction of eight machines
    "gpt-equal": _GPT,
    "gpt-slow": _GPT._replace(straggler=2.36, goal="<= 0.72"),
}


class Update(NamedTuple):
    """One iteration of a side."""

    seconds: float
    mini_batches: int
    """Those that it has trained."""


class Run(NamedTuple):
    """The measurements of one side after its warm-up."""

    updates: list[Update]
    host_load_percent: float
    cpu_milliseconds: dict[str, float]
    """Per iteration and machine, by role and thread name."""


def manifest(case: Case) -> dict[str, Any]:
    """Return the template's job with AdamW and autocast, and with heartbeats in slow motion."""
    arguments = {"name": case.model, "seconds": case.step_seconds * case.slowdown}
    template = pattern_sides.template_side(TEMPLATE_FILE, case.machines).aggregation
    assert template is not None
    wire = {"transport": "Tcp", "heartbeatSeconds": case.slowdown, **template.get("wire", {})}
    sizes = {"mode": "BackupSync", "workers": case.machines - 1, "backupWorkers": 1}
    return endless(
        {"entrypoint": "programs.real_shapes:RealShapes", "args": arguments},
        {**sizes, **template, "wire": wire},
        optimizer={"name": "AdamW", "lr": 0.001},
        autocast="bfloat16",
    )


def _processes(side: str, case: Case) -> tuple[list[Call], list[str]]:
    """Return the processes of a side, and the role of each."""
    if side == TEMPLATE:
        run_launch = partial(slow_motion.call_in_slow_motion, case.slowdown, network.run_launch)
        placed = network.place_job(manifest(case), aggregator_machine=0)
        calls = [network.on_machine(machine, run_launch, (launch,)) for machine, launch in placed]
        roles = [*["worker"] * case.machines, *["shard"] * case.machines, "aggregator"]
    else:
        arguments = (case.model, case.step_seconds * case.slowdown, side == HOOK)
        calls = pattern_sides.ddp_calls(real_shapes.train_ddp, arguments, case.machines, 0)
        roles = ["rank"] * case.machines
    last = calls[case.machines - 1]
    calls[case.machines - 1] = last._replace(
        variables={**last.variables, SLOWDOWN_VARIABLE: str(case.straggler)}
    )
    return calls, roles


def _updates(side: str, case: Case, directory: Path) -> list[Update]:
    if side != TEMPLATE:
        return [Update(timing.seconds, case.machines) for timing in printed_timings("", directory)]
    trace = directory / network.TRACE
    lines = read_trace(trace) if trace.exists() else []
    return [Update(line.seconds, line.accepted) for line in lines if isinstance(line, Iteration)]


def _slow_down(limits: slow_motion.ThreadLimits, roles: Mapping[int, str], factor: int) -> None:
    for pid, role in roles.items():
        for thread in slow_motion.threads_of(pid):
            limits.slow_down(thread, 1 if (role, thread.name) in GPU_THREADS else factor)


def _cpu_seconds(roles: Mapping[int, str]) -> defaultdict[str, float]:
    """Return the CPU time so far of an average process, by role and thread name."""
    seconds = defaultdict[str, float](float)
    for pid, role in roles.items():
        for thread in slow_motion.threads_of(pid):
            seconds[f"{role}: {thread.name}"] += thread.cpu_seconds / list(roles.values()).count(role)
    return seconds


def run(side: str, case: Case, trials: int) -> Run:
    """Measure one side on existing machines. Raises RuntimeError if it does not train."""
    warm_up = WARM_UP_ITERATIONS[side]
    iterations = trials * TRIAL_ITERATIONS[side]
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="backupsync-bench-")))
        calls, role_names = _processes(side, case)
        group = stack.enter_context(network.machine_group(calls, lambda _: [])(directory))
        limits = stack.enter_context(slow_motion.thread_limits())
        roles = dict(zip(group.pids, role_names, strict=True))
        updates = partial(_updates, side, case, directory)

        def train(first: int, last: int) -> None:
            for count in range(first, last + 1):
                group.wait(count, updates, pattern_sides.POLL_SECONDS)
                _slow_down(limits, roles, case.slowdown)  # also the threads that have started since

        train(FULL_SPEED_ITERATIONS, warm_up)
        before = _cpu_seconds(roles)
        psutil.cpu_percent()
        train(warm_up, warm_up + iterations)
        after = _cpu_seconds(roles)
        used = {name: round(1000 * (after[name] - before[name]) / iterations, 1) for name in after}
        return Run(updates()[warm_up : warm_up + iterations], psutil.cpu_percent(), used)


def _milliseconds(side: str, case: Case, updates: list[Update]) -> list[float]:
    """Return the time for one trained mini-batch per machine: overall, and then in each trial."""
    length = TRIAL_ITERATIONS[side]
    trials = [updates[first : first + length] for first in range(0, len(updates), length)]
    scale = 1000 * case.machines / case.slowdown
    return [
        scale * sum(update.seconds for update in span) / sum(update.mini_batches for update in span)
        for span in (updates, *trials)
    ]


def predicted_on_eight(case: Case, updates: list[Update]) -> list[Update]:
    """Change each iteration by the difference in the links' time, and drop as many mini-batches as it has.

    This assumes that the threads delay an iteration by as much as on fewer machines.
    """
    seconds = partial(link_model.template_seconds, real_shapes.MODELS[case.model], case.step_seconds)
    longer = case.slowdown * (seconds(MACHINES) - seconds(case.machines))
    more = MACHINES - case.machines
    return [Update(update.seconds + longer, update.mini_batches + more) for update in updates]


def _row(title: str, values: list[float], unit: str = "ms", goal: str = "", peer: str = "") -> Row:
    return Row(title, unit, goal, values[0], min(values), max(values), peer)


def _compare(title: str, case: Case, updates: Mapping[str, list[Update]]) -> list[Row]:
    """Return the sides' times, the calculated ones, and the ratio to DDP that only the link limits."""
    layers = real_shapes.MODELS[case.model]
    ddp_seconds = partial(link_model.ddp_seconds, layers, case.step_seconds * case.straggler, case.machines)
    trained = case.machines if case.straggler == 1 else case.machines - 1
    own_seconds = link_model.template_seconds(layers, case.step_seconds, case.machines)
    times = {side: _milliseconds(side, case, own) for side, own in updates.items()}
    times[LINK_LIMITED] = [1000 * ddp_seconds()]
    times[f"{LINK_LIMITED}, in bfloat16"] = [1000 * ddp_seconds(value_bytes=2)]
    times[f"{TEMPLATE} if only the link limited it"] = [1000 * own_seconds * case.machines / trained]
    ratios = [own / times[LINK_LIMITED][0] for own in times[TEMPLATE]]
    goal = case.goal if case.machines == MACHINES else ""
    return [
        _row(f"{title}: time per trained example", ratios, "ratio", goal, LINK_LIMITED),
        *(_row(f"{title}: {side}", values) for side, values in times.items()),
    ]


def case_rows(case: Case, updates: Mapping[str, list[Update]]) -> list[Row]:
    """Compare the sides, and predict eight machines from fewer.

    Each value covers all trials, and its range is that of the trials.
    """
    rows = _compare(case.title, case, updates)
    if case.machines < MACHINES:
        larger = case._replace(machines=MACHINES)
        predicted = {TEMPLATE: predicted_on_eight(case, updates[TEMPLATE])}
        rows += _compare(f"{larger.title}, predicted from {case.machines}", larger, predicted)
    return rows


def measure(config: Config) -> list[Row]:
    """Measure the chosen rows. Raises RuntimeError without network namespaces or cgroup v1."""
    network.require()
    trials = min(TRIALS, config.repeats)
    rows = list[Row]()
    details = dict[str, Any]()
    for name in config.chosen_rows(ROWS):
        case = ROWS[name]
        with network.machines(case.machines, GIGABITS / case.slowdown, MTU, config.congestion):
            runs = {side: run(side, case, trials) for side in (TEMPLATE, GLOO, HOOK)}
        print(f"{name}: the host's CPUs were {runs[TEMPLATE].host_load_percent:.0f} % busy", flush=True)
        rows += case_rows(case, {side: own.updates for side, own in runs.items()})
        details[name] = {side: own._asdict() for side, own in runs.items()}
        write(config, "true-size", rows, details)
    return rows

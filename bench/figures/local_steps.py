"""Benchmark `across`: time per step with local steps over slow links, vs. DDP and PeriodicModelAverager.

It uses eight rate-limited namespaces. The step time of 0.1 s is injected, because one machine cannot compute
eight such models at once. `make paper FIGURES=steps` measures how many steps each method needs.
"""

import json
import tempfile
from typing import Any, Final, NamedTuple

from harness import network_namespaces as network
from harness.interleaving import Start, alternate
from harness.measurement import Config, Row, Trial, row, split_budget, write

from figures import slow_networks, straggler_speedup

STEPS: Final = 16
STEP_SECONDS: Final = 0.1
PROGRAM: Final = {
    "entrypoint": "programs.linear_model:TrivialGradient",
    "args": {"million_parameters": slow_networks.MILLION},
}


class Case(NamedTuple):
    """A link speed, a straggler profile and the variants to compare."""

    gigabits: float
    rules: list[dict[str, Any]]
    peer_steps: int = 1
    compressions: tuple[str, ...] = ("Int8",)


CASES: Final = {
    "1 Gbit": Case(1, [], compressions=("Int8", "None")),
    "1 Gbit, one machine 2.36 times slower": Case(1, [straggler_speedup.ONE_SLOW]),
    "10 Gbit, one machine 2.36 times slower": Case(10, [straggler_speedup.ONE_SLOW], compressions=("None",)),
    "1 Gbit, transient stragglers": Case(1, [straggler_speedup.GUMBEL], STEPS),
}


def measure(config: Config) -> list[Row]:
    """Measure every case. Raises RuntimeError if network namespaces are unavailable."""
    network.require()
    found, details = list[Row](), dict[str, list[Trial]]()
    for (name, case), seconds in zip(
        CASES.items(), split_budget(config.seconds, [1.5, 1, 1, 1]), strict=True
    ):
        trials = details[name] = _trials(config, case, seconds)
        peer = "DDP" if case.peer_steps == 1 else "PeriodicModelAverager"
        for compression in case.compressions:
            ratios = [trial[compression] / STEPS / (trial["DDP"] / case.peer_steps) for trial in trials]
            found.append(
                row(
                    f"step time / {peer}, H = {STEPS}, compression {compression}, {name}",
                    ratios,
                    f"torch {peer}, gloo",
                )
            )
        write(config, "across", found, details)
    return found


def _trials(config: Config, case: Case, seconds: float) -> list[Trial]:
    profile = {"stepSeconds": STEP_SECONDS, "rules": case.rules}
    with (
        tempfile.NamedTemporaryFile("w") as file,
        network.machines(straggler_speedup.MACHINES + 1, case.gigabits),
    ):
        print(json.dumps(profile), file=file, flush=True)
        peer = slow_networks.ddp(
            straggler_speedup.MACHINES,
            slow_networks.MILLION,
            program=PROGRAM,
            profile=file.name,
            local_steps=case.peer_steps,
        )
        ours = [
            _ours(compression, profile, port)
            for port, compression in enumerate(case.compressions, network.PORT)
        ]
        return alternate([peer, *ours], config, seconds)


def _ours(compression: str, profile: dict[str, Any], port: int) -> Start:
    sizes = {
        "mode": "BackupSync",
        "workers": straggler_speedup.N,
        "backupWorkers": straggler_speedup.B,
        "localSteps": STEPS,
    }
    return network.start_job(
        compression, PROGRAM, sizes | {"wire": {"compression": compression}}, profile, port
    )

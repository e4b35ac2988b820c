"""Local steps between machines: seconds for a step, beside DDP and PyTorch's own periodic averaging.

Eight machines behind shaped links; a step takes 0.1 s by injection, as a model of this size cannot be
computed eight times at once here. How many steps each side needs is `make paper FIGURES=steps`.
"""

import json
import tempfile
from typing import Any, Final, NamedTuple

import apart
import network
import slower
import tail
from alternating import Start, alternate
from rows import Plan, Row, Turn, portions, row, write

STEPS: Final = 16
STEP_SECONDS: Final = 0.1
PROGRAM: Final = {"entrypoint": "wide:Still", "args": {"million_parameters": slower.MILLION}}


class Case(NamedTuple):
    """Links and slowness, and who else runs under them."""

    gigabits: float
    rules: list[dict[str, Any]]
    peer_steps: int = 1
    compressions: tuple[str, ...] = ("Int8",)


CASES: Final = {
    "1 Gbit": Case(1, [], compressions=("Int8", "None")),
    "1 Gbit, one machine 2.36 times slower": Case(1, [tail.ONE_SLOW]),
    "10 Gbit, one machine 2.36 times slower": Case(10, [tail.ONE_SLOW], compressions=("None",)),
    "1 Gbit, slow moments": Case(1, [tail.GUMBEL], STEPS),
}


def measure(plan: Plan) -> list[Row]:
    """Take turns in every case. Raises RuntimeError where there are no namespaces."""
    if not network.possible():
        raise RuntimeError("machines with shaped links need root and iproute2: this figure is left out")
    found, details = list[Row](), dict[str, list[Turn]]()
    for (name, case), seconds in zip(CASES.items(), portions(plan.seconds, [1.5, 1, 1, 1]), strict=True):
        turns = details[name] = _turns(plan, case, seconds)
        peer = "DDP" if case.peer_steps == 1 else "PeriodicModelAverager"
        for compression in case.compressions:
            ratios = [turn[compression] / STEPS / (turn["DDP"] / case.peer_steps) for turn in turns]
            found.append(
                row(
                    f"step / {peer}, H = {STEPS}, compression {compression}, {name}",
                    ratios,
                    f"torch {peer}, gloo",
                )
            )
        write(plan, "across", found, details)
    return found


def _turns(plan: Plan, case: Case, seconds: float) -> list[Turn]:
    profile = {"stepSeconds": STEP_SECONDS, "rules": case.rules}
    with tempfile.NamedTemporaryFile("w") as file, network.machines(tail.MACHINES + 1, case.gigabits):
        print(json.dumps(profile), file=file, flush=True)
        peer = slower.ddp(
            tail.MACHINES, slower.MILLION, program=PROGRAM, profile=file.name, local_steps=case.peer_steps
        )
        ours = [
            _ours(compression, profile, port)
            for port, compression in enumerate(case.compressions, apart.PORT)
        ]
        return alternate([peer, *ours], plan, seconds)


def _ours(compression: str, profile: dict[str, Any], port: int) -> Start:
    sizes = {"mode": "BackupSync", "workers": tail.N, "backupWorkers": tail.B, "localSteps": STEPS}
    return apart.job(compression, PROGRAM, sizes | {"wire": {"compression": compression}}, profile, port)

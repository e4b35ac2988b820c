"""What local steps and 8 bits cost: steps to the held-out loss that one exchange a step has reached."""

from functools import partial
from operator import truediv
from typing import Final

from matplotlib.axes import Axes

from backupsync.inject import Profile
from backupsync.report import Report
from backupsync_client.plotting.sheet import COLOURS
from paper.evidence import Finding, Mean, quality_at, reached, sheet, table
from paper.lab import TUNING_SEED, Lab, Setup, final, side_by_side

STEPS: Final = 320
"""Of N = 6 with one exchange a step: its loss then is the target of a seed."""
LOCAL: Final = 16
METRIC: Final = "test_loss"
MODELS: Final = {
    "Language model": ("charlm", {"length": 32, "layers": 1, "tested": 512}, 0.005),
    "CNN": ("cnn", {"data": "fashion", "train_examples": 59_000}, 0.02),
}
"""Example, its arguments, and the rate that tuning begins with."""
TRAINING: Final = {
    "batchSize": 8,
    "optimizer": {"name": "AdamW"},
    "warmup": {"examples": 1536},
    "clipMeanNorm": 1.0,
    "emaDecay": 0.999,  # by its warm-up it spans the last ninth of a run, whatever H is
}
LARGE: Final = {"width": 324, "layers": 4, "length": 32, "tested": 256}
"""5.1 M parameters, as in the figure `across`. With 4 examples a step takes about 0.1 s of one core."""
_SHORT_MEMORY: Final = [0.5, 0.999]
_PLAIN, _DDP, _AVERAGER = "N = 6, H = 1", "N = 8, H = 1 (as DDP)", f"N = 8, H = {LOCAL}, plain mean"


def find(lab: Lab) -> Finding:
    figure, panels = sheet(len(MODELS))
    rows = []
    for (title, (example, args, rate)), axes in zip(MODELS.items(), panels, strict=True):
        setups = _setups(lab, Setup(example, {}, TRAINING, Profile(step_seconds=1), args).stepped(lr=rate))
        steps = _steps(lab, setups, axes)
        for name, made in steps.items():
            over = [
                "1" if other == name else Mean.of(map(truediv, made, steps[other]))
                for other in (_PLAIN, _DDP, _AVERAGER)
            ]
            rows.append((title if name == _PLAIN else "", name, _tuning(setups[name]), *over))
        axes.set(title=title)
    panels[0].legend(frameon=False)
    heading = ("", "", "rate, β₁", "steps over N = 6, H = 1", "over DDP's", "over the plain mean's")
    return Finding(table(heading, rows), figure)


def find_large(lab: Lab) -> Finding:
    """DDP and ours alone, and β₁ is tried at the best rate only: a run takes minutes."""
    figure, (axes,) = sheet(1)
    base = Setup("charlm", {}, TRAINING, Profile(step_seconds=1), LARGE)
    base = base.trained(batchSize=4, warmup={"examples": 768}).stepped(lr=0.001, betas=_SHORT_MEMORY)
    ours = {"workers": 6, "localSteps": LOCAL, "wire": {"compression": "Int8"}}
    ddp = base.split(8, 0).trained(iterations=STEPS, evaluation={"everyIterations": 2 * LOCAL})
    local = base._replace(aggregation=ours)
    local = local.trained(iterations=STEPS // LOCAL, evaluation={"everyIterations": 2})

    def tuned(setup: Setup) -> Setup:
        short = lab.tuned(METRIC, setup)
        usual = short.stepped(betas=[0.9, 0.999])
        return min(short, usual, key=lambda one: final(lab.run(one, TUNING_SEED), METRIC))

    setups = dict(zip((_DDP, f"N = 6, H = {LOCAL}, Int8"), side_by_side(tuned, (ddp, local)), strict=True))
    steps = _steps(lab, setups, axes)
    rows = [
        (name, _tuning(setups[name]), "1" if name == _DDP else Mean.of(map(truediv, made, steps[_DDP])))
        for name, made in steps.items()
    ]
    axes.set(title="Language model of 5.1 M parameters")
    axes.legend(frameon=False)
    return Finding(table(("", "rate, β₁", "steps over DDP's"), rows), figure)


def _tuning(setup: Setup) -> str:
    return f"{setup.rate:g}, {setup.training['optimizer'].get('betas', [0.9])[0]}"


def _setups(lab: Lab, base: Setup) -> dict[str, Setup]:
    plain = base.trained(iterations=STEPS, evaluation={"everyIterations": LOCAL})
    local = base.trained(iterations=STEPS // LOCAL, evaluation={"everyIterations": 1})
    ours = {"workers": 6, "localSteps": LOCAL}
    six, eight, averager, local = side_by_side(
        lambda setup: lab.tuned(METRIC, setup, setup.stepped(betas=_SHORT_MEMORY)),
        (
            plain.split(6, 0),
            plain.split(8, 0),
            local._replace(aggregation=ours | {"workers": 8, "outerOptimizer": {"lr": 1}}),
            local._replace(aggregation=ours),
        ),
    )
    return {
        _PLAIN: six,
        _DDP: eight,
        _AVERAGER: averager,
        f"N = 6, H = {LOCAL}": local,
        f"N = 6, H = {LOCAL}, Int8": local._replace(aggregation=ours | {"wire": {"compression": "Int8"}}),
    }


def _steps(lab: Lab, setups: dict[str, Setup], axes: Axes) -> dict[str, list[float]]:
    """Return the steps that each seed took to where the first setup ends, and draw the way there."""
    first = next(iter(setups))
    plain = lab.runs(setups[first])
    targets = {seed: quality_at(run, METRIC, 1) for seed, run in zip(lab.seeds, plain, strict=True)}
    steps = {}
    for (name, setup), colour in zip(setups.items(), COLOURS, strict=False):
        runs = plain if name == first else side_by_side(partial(_until, lab, setup, targets), lab.seeds)
        each = setup.aggregation.get("localSteps", 1)
        steps[name] = [
            each * reached(run, METRIC, target).iterations
            for run, target in zip(runs, targets.values(), strict=True)
        ]
        for run in runs:
            at, losses = zip(*run.series()[f"evaluation/{METRIC}"], strict=True)
            label = name if run is runs[0] else None
            axes.plot([each * one for one in at], losses, color=colour, linewidth=0.9, label=label)
    axes.set(xlabel="steps of each worker", ylabel="held-out loss")
    axes.set_ylim(0.95 * min(targets.values()), 1.7 * min(targets.values()))
    return steps


def _until(lab: Lab, setup: Setup, targets: dict[int, float], seed: int) -> Report:
    stop = {"metric": METRIC, "below": targets[seed]}
    return lab.run(setup.trained(iterations=4 * setup.training["iterations"], stopWhen=stop), seed)

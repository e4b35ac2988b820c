"""What local steps and 8 bits cost: steps to the held-out loss that one exchange a step has reached."""

from functools import partial
from operator import truediv
from typing import Final

from backupsync.inject import Profile
from backupsync.report import Report
from backupsync_client.plotting.sheet import COLOURS
from paper.evidence import Finding, Mean, quality_at, reached, sheet, table
from paper.lab import Lab, Setup, side_by_side

STEPS: Final = 320
"""Of N = 6 with one exchange a step: its loss then is the target of a seed."""
LOCAL: Final = 16
METRIC: Final = "test_loss"
MODELS: Final = {
    "Language model": ("charlm", {"length": 32, "layers": 1}),
    "CNN": ("cnn", {"data": "digits"}),
}
_TRAINING: Final = {
    "batchSize": 8,
    "optimizer": {"name": "AdamW", "lr": 0.01},
    "warmup": {"examples": 1536},
    "clipMeanNorm": 1.0,
    "emaDecay": 0.999,  # by its warm-up it spans the last ninth of a run, whatever H is
}


def find(lab: Lab) -> Finding:
    figure, panels = sheet(len(MODELS))
    rows = []
    for (title, (example, args)), axes in zip(MODELS.items(), panels, strict=True):
        setups = _setups(lab, Setup(example, {}, _TRAINING, Profile(step_seconds=1), args))
        plain = next(iter(setups.values()))
        targets = {
            seed: quality_at(run, METRIC, 1) for seed, run in zip(lab.seeds, lab.runs(plain), strict=True)
        }
        steps = {}
        for (name, setup), colour in zip(setups.items(), COLOURS, strict=False):
            runs = (
                lab.runs(plain)
                if setup is plain
                else side_by_side(partial(_until, lab, setup, targets), lab.seeds)
            )
            each = setup.aggregation.get("localSteps", 1)
            steps[name] = [
                each * reached(run, METRIC, target).iterations
                for run, target in zip(runs, targets.values(), strict=True)
            ]
            for run in runs:
                at, losses = zip(*run.series()[f"evaluation/{METRIC}"], strict=True)
                axes.semilogy(
                    [each * one for one in at],
                    losses,
                    color=colour,
                    linewidth=0.9,
                    label=name if run is runs[0] else None,
                )
        for name, made in steps.items():
            over = [
                "1" if other is made else Mean.of(map(truediv, made, other))
                for other in list(steps.values())[:2]
            ]
            rows.append((title if setups[name] is plain else "", name, f"{setups[name].rate:g}", *over))
        axes.set(title=title, xlabel="steps of each worker", ylabel="held-out loss")
        axes.yaxis.set_major_formatter("{x:g}")
        axes.yaxis.set_minor_formatter("{x:g}" if example == "charlm" else "")
    panels[0].legend(frameon=False)
    return Finding(table(("", "", "rate", "steps over N = 6, H = 1", "over N = 8, H = 1"), rows), figure)


def _setups(lab: Lab, base: Setup) -> dict[str, Setup]:
    plain = base.trained(iterations=STEPS, evaluation={"everyIterations": LOCAL})
    local = base.trained(iterations=STEPS // LOCAL, evaluation={"everyIterations": 1}).stepped(lr=0.005)
    local = local._replace(aggregation={"workers": 6, "localSteps": LOCAL})
    six, eight, local = side_by_side(
        partial(lab.tuned, METRIC), (plain.split(6, 0), plain.split(8, 0), local)
    )
    packed = local._replace(aggregation=local.aggregation | {"wire": {"compression": "Int8"}})
    return {
        "N = 6, H = 1": six,
        "N = 8, H = 1": eight,
        f"N = 6, H = {LOCAL}": local,
        f"N = 6, H = {LOCAL}, Int8": packed,
    }


def _until(lab: Lab, setup: Setup, targets: dict[int, float], seed: int) -> Report:
    stop = {"metric": METRIC, "below": targets[seed]}
    return lab.run(setup.trained(iterations=4 * setup.training["iterations"], stopWhen=stop), seed)

"""Which learning rate goes with another N: the rules of `training.scaling`, from one tuned for N = 4."""

from typing import Final

from backupsync_client.plotting.sheet import COLOURS
from paper.evidence import Finding, Mean, bars, sheet, table
from paper.lab import Lab, Setup, final, side_by_side

REFERENCE: Final = 4
RULES: Final = ("Adaptive", "Linear", "None")
UPDATES: Final = 40
TRAINING: Final = {
    "iterations": UPDATES,
    "batchSize": 2,
    "optimizer": {"lr": 0.4},
    "referenceWorkers": REFERENCE,
    "emaDecay": 0.9,
}


def find(lab: Lab) -> Finding:
    tuned = lab.tuned("test_loss", Setup("digits", {"workers": REFERENCE}, TRAINING))
    tried = [REFERENCE, 32] if lab.quick else [2, REFERENCE, 8, 16, 32]

    def loss(workers: int, rule: str) -> Mean:
        setup = tuned if workers == REFERENCE else tuned.split(workers, 0).trained(scaling=rule)
        return Mean.of(final(run, "test_loss") for run in lab.runs(setup))

    rows = side_by_side(lambda workers: [loss(workers, rule) for rule in RULES], tried)
    heading = ("N", *(f"test loss, `scaling: {rule}`" for rule in RULES))
    figure, (axes,) = sheet(1)
    for place, rule in enumerate(RULES):
        bars(axes, tried, [row[place] for row in rows], color=COLOURS[place], label=rule)
    axes.set_xscale("log", base=2)
    axes.set_xticks(tried, map(str, tried))
    title = f"After {UPDATES} updates of SGD; rate {tuned.rate:g} at N = {REFERENCE}"
    axes.set(title=title, xlabel="N", ylabel="test loss", ylim=(0, None))
    axes.legend(title="scaling", frameon=False)
    return Finding(table(heading, ((n, *row) for n, row in zip(tried, rows, strict=True))), figure)

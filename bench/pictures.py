"""The figures as pictures: each is drawn from the file that its figure has written, where there is one.

`python bench/pictures.py bench/results docs/images` draws those of the documentation anew.
"""

import json
import statistics
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from saturation import BOUND

from backupsync_client.plotting.sheet import COLOURS, dress, write

Data = dict[str, Any]
SIDES: Final = {"Auto": COLOURS[0], "Tcp": COLOURS[5], "DDP": COLOURS[1]}
NAMES: Final = {"Auto": "BackupSync, one host's transport", "Tcp": "BackupSync, tcp", "DDP": "DDP over gloo"}
GOALS: Final = {"Tcp": 0.9, "Auto": 0.45}
WORKERS: Final = (10, 20, 50, 100, 200)
SECONDS: Final = (1, 2, 5, 10, 20, 50)

FASTER: Final = {
    "8 simulated machines, slow moments,\none is 2.36 times slower all the time:\ntime to the same loss": (
        "time to the same loss, DDP / ours, Gumbel tail and one",
        "",
    ),
    "8 simulated machines, slow moments:\ntime to the same loss": (
        "time to the same loss, DDP / ours, Gumbel tail alone",
        "",
    ),
    "8 workers on 2 cores, nobody is slow,\nnearly no compute: iteration": (
        "iteration / DDP, ",
        "Auto float32",
    ),
    "the same over tcp, still on one host": ("iteration / DDP, ", "Tcp float32"),
}
"""Situations, by how the names of their rows begin and end: of several, the last has most workers."""


def summary(told: Sequence[Data], axes: Sequence[Axes]) -> None:
    """How many times as fast as DDP, where that was measured."""
    found = {
        situation: [row for row in told if row["name"].startswith(begin) and row["name"].endswith(end)]
        for situation, (begin, end) in FASTER.items()
    }
    shown = {situation: rows[-1] for situation, rows in found.items() if rows}
    if not shown:
        return
    for place, row in enumerate(shown.values()):
        low, median, high = row["low"], row["median"], row["high"]
        if row["name"].startswith("iteration / DDP"):
            low, median, high = 1 / high, 1 / median, 1 / low
        axes[0].barh(place, median, 0.6, color=COLOURS[0] if median >= 1 else "0.45")
        axes[0].hlines(place, low, high, color="0.15", linewidth=1.5)
        axes[0].annotate(f"{median:.2g} ×", (0, place), xytext=(5, 0), textcoords="offset points",
                         va="center", color="white", fontsize=12, fontweight="bold")  # fmt: skip
    axes[0].axvline(1, color="0.15", linewidth=1, label="DDP")
    axes[0].set_yticks(range(len(shown)), shown)
    axes[0].invert_yaxis()
    axes[0].set(title="Beside PyTorch DDP over gloo", xlabel="times as fast")
    axes[0].margins(x=0.12)


def cost(told: Data, axes: Sequence[Axes]) -> None:
    """An iteration over DDP's by number of workers: float32 left, bfloat16 right."""
    counts = list(told["details"])
    for one, dtype in zip(axes, ("float32", "bfloat16"), strict=True):
        for shift, transport in ((-0.2, "Tcp"), (0.2, "Auto")):
            for place, count in enumerate(counts):
                side, turns = f"{transport} {dtype}", told["details"][count]
                ratios = [turn[side] / turn[dtype] for turn in turns if side in turn]
                label = NAMES[transport] if place == 0 else None
                height = statistics.median(ratios)
                one.bar(place + shift, height, 0.36, color=SIDES[transport], label=label)
                one.vlines(place + shift, min(ratios), max(ratios), color="0.15", linewidth=1.5)
                one.annotate(f"{height:.2f}", (place + shift, max(ratios)), xytext=(0, 4),
                             textcoords="offset points", ha="center", fontsize=9)  # fmt: skip
        one.axhline(1, color="0.15", linewidth=1, label="DDP")
        for transport, goal in GOALS.items():
            one.axhline(goal, color=SIDES[transport], linestyle="--", linewidth=1.2, label=f"goal, {goal}")
        one.set_xticks(range(len(counts)), counts)
        one.set(title=f"{dtype} on the wire, on both sides", ylabel="iteration time / DDP's")
        one.margins(y=0.12)


def tail(told: Data, axes: Sequence[Axes]) -> None:
    """Iteration times in order, all turns together, with the N-th fastest injected step."""
    colours = {"DDP": SIDES["DDP"], "ours": SIDES["Auto"], "ideal": "0.15"}
    names = {"DDP": "DDP on 8", "ours": "BackupSync, N = 6, b = 2", "ideal": "ideal: 6th fastest step"}
    for one, (title, turns) in zip(axes, told["details"].items(), strict=True):
        for side, colour in colours.items():
            seconds = sorted(value for turn in turns for value in turn["iterations"][side])
            shares = [100 * (place + 1) / len(seconds) for place in range(len(seconds))]
            style = "--" if side == "ideal" else "-"
            one.plot([s * 1e3 for s in seconds], shares, style, color=colour, linewidth=2, label=names[side])
        one.set(title=title, xlabel="iteration time (ms)", ylabel="% of iterations", ylim=(0, 102))
        one.set_xlim(left=0)


def growth(told: Data, axes: Sequence[Axes]) -> None:
    """Iteration time by size of the model, and by number of workers."""
    points = told["details"]
    most = max(point["million"] for point in points)
    fixed = next(point["workers"] for point in points if point["million"] == most)
    usual = statistics.mode(point["million"] for point in points)
    for one, along, kept, value in (
        (axes[0], "million", "workers", fixed),
        (axes[1], "workers", "million", usual),
    ):
        chosen = sorted((p for p in points if p[kept] == value), key=lambda point: point[along])
        for side, colour in SIDES.items():
            taken = [[turn[side] for turn in point["turns"]] for point in chosen]
            places = [point[along] for point in chosen]
            one.plot(places, list(map(statistics.median, taken)), "o-", color=colour, label=NAMES[side])
            one.vlines(places, list(map(min, taken)), list(map(max, taken)), color=colour, alpha=0.5)
        one.set(ylabel="seconds of an iteration", ylim=(0, None), xlim=(0, None))
        one.xaxis.get_major_locator().set_params(integer=True)
    axes[0].set(title=f"{fixed} workers", xlabel="million parameters")
    axes[1].set(title=f"{usual} M parameters", xlabel="workers")


def saturation(told: Data, axes: Sequence[Axes]) -> None:
    """Simulated iterations by number of workers, for each aggregator's machine."""
    details = told["details"]
    for colour, (name, seconds) in zip(COLOURS, details["iteration"].items(), strict=False):
        axes[0].plot(details["workers"], seconds, "o-", markersize=4, color=colour, label=name)
    axes[0].plot(details["workers"], details["step"], "--", color="0.15", label="the step alone")
    bound = [BOUND * step for step in details["step"]]
    axes[0].plot(details["workers"], bound, ":", color="0.15", label="twice the step")
    axes[0].set(title="One aggregator, simulated", xlabel="workers", ylabel="seconds of an iteration")
    axes[0].set(xscale="log", yscale="log", xticks=WORKERS, yticks=SECONDS)
    axes[0].xaxis.set_major_formatter("{x:g}")
    axes[0].yaxis.set_major_formatter("{x:g}")
    axes[0].minorticks_off()


def slower(told: Data, axes: Sequence[Axes]) -> None:
    """An iteration over DDP's by number of workers, one line for each rate of the links."""
    rates: dict[str, list[tuple[int, float]]] = {}
    for name, turns in told["details"].items():
        if "beats DDP" in name:
            continue
        rate, workers = name.split(", ")[:2]
        median = statistics.median(turn["ours"] / turn["DDP"] for turn in turns)
        rates.setdefault(rate, []).append((int(workers.split()[0]), median))
    for colour, (rate, points) in zip(COLOURS, rates.items(), strict=False):
        axes[0].plot(*zip(*points, strict=True), "o-", color=colour, label=rate)
    axes[0].axhline(1, color="0.15", linewidth=1, label="DDP")
    axes[0].set(title="Links between machines", xlabel="workers", ylabel="iteration time / DDP's")
    axes[0].set_ylim(bottom=0)


PICTURES: Final[dict[str, tuple[Callable[[Any, Sequence[Axes]], None], int]]] = {
    "summary": (summary, 1),
    "cost": (cost, 2),
    "tail": (tail, 2),
    "growth": (growth, 2),
    "saturation": (saturation, 1),
    "slower": (slower, 1),
}


def draw(results: Path, out: Path) -> list[Path]:
    """Draw whatever was measured; return the pictures."""
    made = []
    for name, (picture, count) in PICTURES.items():
        file = results / f"{name}.json"
        if not file.exists():
            continue
        figure = Figure(figsize=(6.2 * count, 4.6), layout="constrained")
        FigureCanvasAgg(figure)
        axes = list(figure.subplots(1, count, squeeze=False).flat)
        for one in axes:
            dress(one)
        picture(json.loads(file.read_text()), axes)
        if not any(one.has_data() for one in axes):
            continue
        # Columns are filled one after the other: lines first, then bars.
        handles, labels = axes[0].get_legend_handles_labels()
        figure.legend(handles, labels, loc="outside lower center", ncols=3, frameon=False)
        made.append(out / f"performance-{name}.png")
        write(figure, made[-1])
    return made


if __name__ == "__main__":
    drawn = draw(Path(sys.argv[1]), Path(sys.argv[2]))
    if not drawn:
        sys.exit(f"{sys.argv[1]}: holds no results; `make bench` takes them")
    print("\n".join(map(str, drawn)))

"""`make paper`: run the experiments and write their tables and plots to out/paper.

Runs are cached in out/paper/runs, so an interrupted command resumes. Delete the cache when BackupSync
changes.
"""

import argparse
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from backupsync_client.plotting.report import save_figure
from paper import (
    backup_count,
    compression_loss,
    local_step_cost,
    lr_scaling,
    plan_accuracy,
    staleness,
    sync_vs_async,
)
from paper.analysis import ExperimentResult
from paper.runner import EXAMPLES, Runner

EXPERIMENTS: Final[dict[str, Callable[[Runner], ExperimentResult]]] = {
    "planning": plan_accuracy.run_experiment,
    "planning-longer": partial(plan_accuracy.run_experiment, cases=plan_accuracy.LONGER),
    "rates": lr_scaling.run_experiment,
    "dropping": backup_count.run_experiment,
    "models": sync_vs_async.run_experiment,
    "staleness": staleness.run_experiment,
    "compression": compression_loss.run_experiment,
    "steps": local_step_cost.run_experiment,
    "steps-large": local_step_cost.run_large_experiment,
    "steps-shards": local_step_cost.run_shards_experiment,
}
NEED_FASHION_MNIST: Final = ("planning-longer", "steps")
"""These need the Debian package dataset-fashion-mnist."""
LONG: Final = (*NEED_FASHION_MNIST, "compression", "steps-large", "steps-shards")
"""`--quick` skips these."""
FASHION: Final = Path("/usr/share/datasets/fashion-mnist")
ROOT: Final = EXAMPLES.parent
PAGES: Final = ("bench/paper/results.md", "bench/paper/README.md", "bench/results.md")
"""These hold each table between `<!-- NAME -->` or `<!-- NAME-details -->`, and `<!-- end -->`."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--figures", nargs="+", choices=EXPERIMENTS)
    parser.add_argument("--seeds", type=int, default=5, help="number of seeds per point (default: 5)")
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "paper")
    tier = parser.add_mutually_exclusive_group()
    tier.add_argument(
        "--quick", action="store_true", help="use fewer points and shorter runs, without tuning"
    )
    tier.add_argument("--publish", action="store_true", help="also write the results into the documentation")
    args = parser.parse_args()
    if args.seeds < 2:
        parser.error(f"--seeds {args.seeds}: a confidence interval needs at least 2 seeds")
    with closing(Runner(args.out / "runs", args.seeds, quick=args.quick)) as runner:
        for name in args.figures or [name for name in EXPERIMENTS if not (args.quick and name in LONG)]:
            print(f"## {name}\n", flush=True)
            if name in NEED_FASHION_MNIST and not FASHION.exists():
                print(f"skipped: {FASHION} is missing; run apt install dataset-fashion-mnist\n")
                continue
            found = EXPERIMENTS[name](runner)
            text = _text([*found.lines, "", *found.details])
            (args.out / f"{name}.md").write_text(text, encoding="utf-8")
            save_figure(found.figure, args.out / f"{name}.png")
            print(f"{text}\n{args.out / name}.png\n", flush=True)
            if args.publish:
                if (shown := ROOT / "docs" / "images" / f"paper-{name}.png").exists():
                    save_figure(found.figure, shown)
                publish(ROOT, name, found.lines)
                if found.details:
                    publish(ROOT, f"{name}-details", found.details)


def publish(root: Path, name: str, lines: Sequence[str]) -> None:
    """Replace the table of this name on the page that holds it. Raises LookupError if none does."""
    for page in (root / page for page in PAGES):
        before, marker, rest = page.read_text(encoding="utf-8").partition(f"<!-- {name} -->\n")
        if marker:
            after = rest[rest.index("<!-- end -->") :]
            page.write_text(f"{before}{marker}{_text(lines)}\n{after}", encoding="utf-8")
            return
    raise LookupError(f"--publish: add <!-- {name} --> and <!-- end --> to one of {', '.join(PAGES)}")


def _text(lines: Sequence[str]) -> str:
    return "\n".join(lines).strip() + "\n"


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)

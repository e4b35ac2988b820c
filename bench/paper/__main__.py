"""`make paper`: tables and pictures of the paper's claims beside ours, into out/paper.

Every run is kept in out/paper/runs, so what was interrupted goes on. Delete them when the product changes.
"""

import argparse
import re
import sys
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from backupsync_client.plotting.sheet import write
from paper import dropping, models, planning, rates, staleness, steps
from paper.evidence import Finding
from paper.lab import EXAMPLES, Lab

FIGURES: Final[dict[str, Callable[[Lab], Finding]]] = {
    "planning": planning.find,
    "planning-longer": partial(planning.find, cases=planning.LONGER),
    "rates": rates.find,
    "dropping": dropping.find,
    "models": models.find,
    "staleness": staleness.find,
    "steps": steps.find,
    "steps-large": steps.find_large,
}
OF_FASHION: Final = ("planning-longer", "steps")
"""They need Debian's package dataset-fashion-mnist."""
LONG: Final = (*OF_FASHION, "steps-large")
"""The quick tier leaves them out."""
FASHION: Final = Path("/usr/share/datasets/fashion-mnist")
PAGE: Final = EXAMPLES.parent / "docs" / "does-it-pay.md"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--figures", nargs="+", choices=FIGURES)
    parser.add_argument("--seeds", type=int, default=5, help="of each point (5)")
    parser.add_argument("--out", type=Path, default=EXAMPLES.parent / "out" / "paper")
    tier = parser.add_mutually_exclusive_group()
    tier.add_argument("--quick", action="store_true", help="fewer points, shorter runs, no tuning")
    tier.add_argument("--publish", action="store_true", help="also into the manual")
    asked = parser.parse_args()
    if asked.seeds < 2:
        parser.error(f"--seeds {asked.seeds}: an interval needs at least 2")
    with closing(Lab(asked.out / "runs", asked.seeds, quick=asked.quick)) as lab:
        for name in asked.figures or [name for name in FIGURES if not (asked.quick and name in LONG)]:
            print(f"## {name}\n", flush=True)
            if name in OF_FASHION and not FASHION.exists():
                print(f"left out: {FASHION} is missing; apt install dataset-fashion-mnist\n")
                continue
            found = FIGURES[name](lab)
            text = "\n".join(found.lines).strip() + "\n"
            (asked.out / f"{name}.md").write_text(text, encoding="utf-8")
            write(found.picture, asked.out / f"{name}.png")
            print(f"{text}\n{asked.out / name}.png\n", flush=True)
            if asked.publish:
                write(found.picture, PAGE.parent / "images" / f"paper-{name}.png")
                place = PAGE.with_name("performance.md") if name.startswith("steps") else PAGE
                page = place.read_text(encoding="utf-8")
                page = re.sub(rf"(?s)(<!-- {name} -->\n).*?(<!-- end -->)", rf"\g<1>{text}\n\g<2>", page)
                place.write_text(page, encoding="utf-8")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)

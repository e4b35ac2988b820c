"""Copies each example's program into the ConfigMap of its manifest: `python examples/embed.py`.

A cluster sees only the manifest, so the manifest holds a copy of the program between two marker comments.
It also writes the template of `backupsync init` that is a copy of an example.
"""

import re
import sys
from pathlib import Path

HERE = Path(__file__).parent
DDP_TEMPLATE = HERE.parent / "client/backupsync_client/templates/train_ddp.py"
MARKS = re.compile(r"^  # (?P<name>\S+), by embed\.py\n.*?^  # end of (?P=name)\n", re.DOTALL | re.MULTILINE)


def embedded(manifest: str, directory: Path = HERE) -> str:
    """Return `manifest` with each file inserted between its markers."""

    def block(found: re.Match[str]) -> str:
        name = found["name"]
        lines = (directory / name).read_text(encoding="utf-8").splitlines()
        body = "".join(f"    {line}\n" if line else "\n" for line in lines)
        return f"  # {name}, by embed.py\n  {name}: |\n{body}  # end of {name}\n"

    return MARKS.sub(block, manifest)


if __name__ == "__main__":
    script = (HERE / "ddp_digits.py").read_text(encoding="utf-8")
    DDP_TEMPLATE.write_text(script.replace("ddp_digits.py", "train.py"), encoding="utf-8")
    for path in sorted(HERE.glob("*.yaml")):
        text = path.read_text(encoding="utf-8")
        new = embedded(text)
        if new != text:
            path.write_text(new, encoding="utf-8")
            sys.stdout.write(f"{path}\n")

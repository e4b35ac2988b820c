"""Writes Markdown tables, for the reference pages, the benchmarks and the command line."""

from collections.abc import Container, Iterable, Sequence


def markdown_table(
    headings: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    right: Container[int] = (),
    pad: bool = False,
) -> str:
    """Return a table without a final newline. The columns in `right` are aligned right."""
    cells = [[" ".join(str(cell).split()).replace("|", "\\|") for cell in row] for row in (headings, *rows)]
    widths = [max(map(len, column)) if pad else 0 for column in zip(*cells, strict=True)]

    def line(row: list[str]) -> str:
        padded = (
            cell.rjust(widths[i]) if i in right else cell.ljust(widths[i]) for i, cell in enumerate(row)
        )
        return f"| {' | '.join(padded)} |"

    rules = (("--:" if i in right else "---").rjust(width + 2, "-") for i, width in enumerate(widths))
    return "\n".join([line(cells[0]), f"|{'|'.join(rules)}|", *map(line, cells[1:])])

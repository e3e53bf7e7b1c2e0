"""Formats Markdown tables that are also readable in a terminal."""


def table(header, rows, left):
    """Returns a Markdown table with padded cells.

    `left` is the number of leading columns to align left. The other columns are aligned right."""
    widths = [max(len(cells[i]) for cells in [header, *rows]) for i in range(len(header))]

    def joined(cells):
        padded = [
            cell.ljust(width) if i < left else cell.rjust(width)
            for i, (cell, width) in enumerate(zip(cells, widths, strict=False))
        ]
        return f"| {' | '.join(padded)} |"

    rule = ["-" * width if i < left else "-" * (width - 1) + ":" for i, width in enumerate(widths)]
    return "\n".join([joined(header), joined(rule), *map(joined, rows)])

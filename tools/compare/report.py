"""Tables, for the terminal and for docs/reference/benchmarks.md alike: Markdown that reads well as it is."""

from run import ROOT, STARTED, say

BEGIN = "<!-- tools/compare.sh writes from here -->"
END = "<!-- to here -->"


def figure(number):
    """Formats a number with about three significant digits."""
    if number >= 100 or number == 0:
        return f"{number:,.0f}"
    if number >= 10:
        return f"{number:.1f}"
    return f"{number:.2f}" if number >= 0.1 else f"{number:.4f}"


def table(header, rows, left):
    """A Markdown table, its columns aligned as text too; all but the first `left` are numbers."""
    widths = [max(len(cells[i]) for cells in [header, *rows]) for i in range(len(header))]

    def joined(cells):
        padded = [
            cell.ljust(width) if i < left else cell.rjust(width)
            for i, (cell, width) in enumerate(zip(cells, widths, strict=False))
        ]
        return f"| {' | '.join(padded)} |"

    rule = ["-" * width if i < left else "-" * (width - 1) + ":" for i, width in enumerate(widths)]
    return "\n".join([joined(header), joined(rule), *map(joined, rows)])


def section(described, options, text):
    """Returns the section for the manual: the date, the machine and the tables."""
    machine = "\n".join(f"- {what}: {which}" for what, which in described.items())
    rounds = "one round" if options.rounds == 1 else f"the median of {options.rounds} rounds"
    return (
        f"Each throughput figure is {rounds} of {options.seconds} seconds. "
        f"The benchmark ran on {STARTED:%-d %B %Y} with this setup:\n\n"
        f"{machine}\n\n{text}"
    )


def write(path, text):
    """Replaces the text between the markers in the repository's document `path`."""
    document = ROOT / path
    content = document.read_text(encoding="utf-8")
    before, begins, rest = content.partition(BEGIN)
    _, ends, after = rest.partition(END)
    if not begins or not ends:
        raise ValueError(f"{document} has no lines {BEGIN} and {END}")
    document.write_text(f"{before}{BEGIN}\n\n{text}\n\n{END}{after}", encoding="utf-8")
    say(f"Written to {document}.")

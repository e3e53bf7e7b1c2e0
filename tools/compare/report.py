"""Tables, for the terminal and for docs/reference/benchmarks.md alike: Markdown that reads well as it is."""

from run import STARTED, say

BEGIN = "<!-- tools/compare.sh writes from here -->"
END = "<!-- to here -->"
# Something else took so much of the machine that a row says little.
OTHERS_SHARE_MAX = 0.15


def line(row):
    """One row, as it is measured."""
    return (
        f"round {row.round}  {row.load:<40} {row.callers:>3} {row.rate:>8,.0f}/s"
        f"  p50 {row.p50_ms:>6.2f}  p99 {row.p99_ms:>6.2f} ms  CPU {row.load_cpu_us:>5.0f} µs"
        + (f"  others {row.others_share:.0%}" if row.others_share > OTHERS_SHARE_MAX else "")
    )


def figure(number):
    """Formats a number with about three significant digits, or None as an empty string."""
    if number is None:
        return ""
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


def write(document, text, begin=BEGIN, end=END):
    """Replaces the text between the markers `begin` and `end` in a document."""
    content = document.read_text(encoding="utf-8")
    before, begins, rest = content.partition(begin)
    _, ends, after = rest.partition(end)
    if not begins or not ends:
        raise ValueError(f"{document} has no lines {begin} and {end}")
    document.write_text(f"{before}{begin}\n\n{text}\n\n{end}{after}", encoding="utf-8")
    say(f"Written to {document}.")

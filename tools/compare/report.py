"""Tables, for the terminal and for docs/reference/benchmarks.md alike: Markdown that reads well as it is."""

import dataclasses

from run import say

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


@dataclasses.dataclass(frozen=True)
class Target:
    """A performance target, and its measured value."""

    what: str
    aim: float
    # What must be reached at the least, if anything.
    must: float | None
    # Whether less is better.
    at_most: bool
    # None if it was not measured.
    measured: float | None

    def against(self, bound):
        """The bound, and whether it is met."""
        if bound is None:
            return ""
        if self.measured is None:
            verdict = "not measured"
        else:
            is_met = self.measured <= bound if self.at_most else self.measured >= bound
            verdict = "met" if is_met else "missed"
        return f"{'≤' if self.at_most else '≥'} {bound:g}: {verdict}"


def targets_table(targets):
    """Returns a table of the targets, their measured values, and whether they are met."""
    bounds = ["must", "aim"] if any(target.must for target in targets) else ["aim"]
    rows = [
        [one.what, figure(one.measured), *(one.against(getattr(one, name)) for name in bounds)]
        for one in targets
    ]
    return table(["target", "measured", *bounds], rows, left=1)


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


def section(started, described, options, text):
    """Returns the section for the manual: the date, the machine and the tables."""
    machine = "\n".join(f"- {what}: {which}" for what, which in described.items())
    rounds = "one round" if options.rounds == 1 else f"the median of {options.rounds} rounds"
    return (
        f"Each throughput figure is {rounds} of {options.seconds} seconds. "
        f"The benchmark ran on {started:%-d %B %Y} with this setup:\n\n"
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

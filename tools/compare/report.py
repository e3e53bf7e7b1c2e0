"""Formats results as aligned Markdown tables, for both the terminal and the manual."""

from tallykeep_testing import ROOT
from tallykeep_testing.run import STARTED, say

BEGIN = "<!-- tools/compare.sh writes from here -->"
END = "<!-- to here -->"


def figure(number):
    """Formats a number with about three significant digits."""
    if number >= 100 or number == 0:
        return f"{number:,.0f}"
    if number >= 10:
        return f"{number:.1f}"
    return f"{number:.2f}" if number >= 0.1 else f"{number:.4f}"


def section(machine_info, options, text):
    """Returns the section for the manual: the date, the machine and the tables."""
    machine = "\n".join(
        f"- {component}: {description}" for component, description in machine_info.items()
    )
    rounds = "one round" if options.rounds == 1 else f"the median of {options.rounds} rounds"
    return (
        f"Each throughput figure is {rounds} of {options.seconds} seconds. "
        f"The benchmark ran on {STARTED:%-d %B %Y} with this setup:\n\n"
        f"{machine}\n\n{text}"
    )


def write(path, text):
    """Replaces the text between `BEGIN` and `END` in a file. `path` is relative to `ROOT`."""
    document = ROOT / path
    content = document.read_text(encoding="utf-8")
    before, begin_marker, rest = content.partition(BEGIN)
    _, end_marker, after = rest.partition(END)
    if not begin_marker or not end_marker:
        raise ValueError(f"{document} has no lines {BEGIN} and {END}")
    document.write_text(f"{before}{BEGIN}\n\n{text}\n\n{END}{after}", encoding="utf-8")
    say(f"Written to {document}.")

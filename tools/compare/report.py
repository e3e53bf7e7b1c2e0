"""Formats results as aligned Markdown tables, for both the terminal and the manual."""

from tallykeep_testing import ROOT, Failure
from tallykeep_testing.run import say

END = "<!-- end -->"


def figure(number):
    """Formats a number with about three significant digits."""
    if number >= 100 or number == 0:
        return f"{number:,.0f}"
    if number >= 10:
        return f"{number:.1f}"
    return f"{number:.2f}" if number >= 0.1 else f"{number:.4f}"


def write(path, name, text):
    """Replaces the table `name` in a file. `path` is relative to `ROOT`."""
    begin = f"<!-- tools/compare.sh writes {name} -->"
    document = ROOT / path
    content = document.read_text(encoding="utf-8")
    before, begin_marker, rest = content.partition(begin)
    _, end_marker, after = rest.partition(END)
    if not begin_marker or not end_marker:
        raise Failure(f"{document} has no lines {begin} and {END}")
    document.write_text(f"{before}{begin}\n\n{text}\n\n{END}{after}", encoding="utf-8")
    say(f"Written to {document}.")

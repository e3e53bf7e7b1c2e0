"""Formats the results of a run as Markdown."""

import re

from tallykeep_testing import tables

# Maximum number of violations shown per round. The JSON file contains all.
REPORTED_MAX = 3
HEADER = [
    "fault",
    "result",
    "times",
    "operations",
    "longest pause",
    "of changes",
    "failed",
    "unknown",
    "violations",
]


def table(rounds, skipped, failed):
    """Returns a table with one row per fault and a total, followed by notes."""
    names = list(dict.fromkeys(result.fault for result in rounds))
    rows = [_row(name, [result for result in rounds if result.fault == name]) for name in names]
    rows += [[name, f"skipped: {reason}", *[""] * 7] for name, reason in skipped.items()]
    if len(names) > 1:
        rows.append(_row("all", rounds))
    parts = [tables.table(HEADER, rows, left=2)]
    notes = []
    for result in rounds:
        notes += [f"{result.fault}: {note}" for note in result.notes]
        violations = result.violations[:REPORTED_MAX]
        if len(result.violations) > REPORTED_MAX:
            violations.append(f"and {len(result.violations) - REPORTED_MAX} more")
        problems = {
            "FAILED": result.failures,
            "VIOLATION": violations,
            "Undecided": result.undecided,
        }
        for kind, texts in problems.items():
            heading = f"{kind} in round {result.number}, {result.fault}"
            notes += [f"{heading}: {_first_line(text)}" for text in texts]
    notes += [f"FAILED: {_first_line(reason)}" for reason in failed]
    if notes:
        parts.append("\n".join(_group_notes(notes)))
    return "\n\n".join(parts)


def _group_notes(notes):
    """Yields the notes as Markdown bullets. Notes that differ only in their digits are merged."""
    groups = {}
    for note in notes:
        groups.setdefault(re.sub(r"\d+", "0", note), []).append(note)
    for first, *others in groups.values():
        more = f" (and {len(others)} similar)" if others else ""
        yield f"- {first}{more}"


def _row(name, rounds):
    failed_count = sum(not result.passed for result in rounds)
    return [
        name,
        "held" if not failed_count else f"FAILED {failed_count} of {len(rounds)}",
        str(len(rounds)),
        f"{sum(result.operations for result in rounds):,}",
        f"{max(result.pause_s for result in rounds):.2f} s",
        f"{max(result.write_pause_s for result in rounds):.2f} s",
        f"{sum(result.failed for result in rounds):,}",
        f"{sum(result.unknown for result in rounds):,}",
        str(sum(len(result.violations) for result in rounds)),
    ]


def _first_line(text):
    return text.splitlines()[0][:400]

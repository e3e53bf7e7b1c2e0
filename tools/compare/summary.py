"""Formats the benchmark results as tables. Each figure is a median over the rounds."""

import statistics

import scenarios as names
from apart import ROUND_TRIP_MS
from load import median
from report import figure
from tallykeep_testing.tables import table

# The output includes a warning if unrelated processes used more than this share of the CPU time
# during a measurement.
OTHERS_SHARE_MAX = 0.15
WAITAOF = "Valkey with `WAITAOF`"


def format_tables(results):
    """Returns the tables of the scenarios that ran."""
    formats = {
        "node": ("From Node", _format_application),
        "python": ("From Python", _format_application),
        "credits": ("Credits", _format_credits),
        "own_keys": ("Calls with their own idempotency keys", _format_application),
        "random_arrivals": ("Debits at random times", _format_arrivals),
        "server": ("Without our clients", _format_speed),
        "distant": (f"Nodes {ROUND_TRIP_MS} ms apart", _format_latency),
        "slow_paths": ("Reports, exports and atomic checks", _format_costs),
    }
    parts, shares = [], []
    for scenario, rows in results.items():
        title, format_table = formats[scenario]
        parts += [f"### {title}", format_table(rows)]
        shares += [median(row["rounds"], "others_share") for row in rows]
    if disturbed := [share for share in shares if share > OTHERS_SHARE_MAX]:
        parts.append(
            f"In {len(disturbed)} of the {len(shares)} rows, other processes or VMs used between"
            f" {OTHERS_SHARE_MAX:.0%} and {max(disturbed):.0%} of the CPU time."
        )
    return "\n\n".join(parts)


def _format_application(rows):
    return _format_speed(sorted(rows, key=lambda row: row["callers"]), "application")


def _format_speed(rows, generator="load"):
    header = ["", "callers", "checks/s", "range", "p50 ms", "p99 ms"]
    header += [f"{generator}'s CPU µs", "servers' CPU µs"]
    rest = ("p50_ms", "p99_ms", "load_cpu_us", "servers_cpu_us")
    cells = [
        [row["name"], str(row["callers"]), *_spread(row, "rate"), *_medians(row, *rest)]
        for row in rows
    ]
    return table(header, cells, left=1)


def _format_credits(rows):
    header, cells = ["", "callers"], []
    for system in ("tallykeep", "PostgreSQL"):
        header += [f"{system} per s", "p50 ms"]
    for pair in zip(rows[::2], rows[1::2], strict=True):
        ours, theirs = (_medians(row, "rate", "p50_ms") for row in pair)
        cells.append([pair[0]["name"], str(pair[0]["callers"]), *ours, *theirs])
    return table(header, cells, left=1)


def _format_arrivals(rows):
    header = ["", "tallykeep p50 ms", "p90", "p99", "PostgreSQL p50 ms", "p90", "p99"]
    latencies = ("p50_ms", "p90_ms", "p99_ms")
    cells = [
        [ours["name"], *_medians(ours, *latencies), *_medians(theirs, *latencies)]
        for ours, theirs in zip(rows[::2], rows[1::2], strict=True)
    ]
    return table(header, cells, left=1)


def format_ratios(comparisons):
    """Formats results of `compare` by workload. Ratios are the first row's figure ÷ each other's.

    The figure is the p90 latency if the workloads have a fixed rate, and otherwise the rate."""
    is_rate_fixed = all("p90_ms" in rows[0]["rounds"][0] for rows in comparisons.values())
    name, title = ("p90_ms", "p90 ms") if is_rate_fixed else ("rate", "per s")
    header = ["", "", title, "first ÷ this", "range", "p99 ms"]
    header += ["application's CPU µs", "servers' CPU µs", "others' CPU share"]
    cells = []
    for workload, (first, *others) in comparisons.items():
        for row in (first, *others):
            # Divide within each round, because the machine's speed drifts between rounds.
            pairs = zip(first["rounds"], row["rounds"], strict=True)
            rounds = [{"ratio": ours[name] / theirs[name]} for ours, theirs in pairs]
            ratio = ("", "") if row is first else _spread({"rounds": rounds}, "ratio")
            rest = _medians(row, "p99_ms", "load_cpu_us", "servers_cpu_us", "others_share")
            cells.append([workload, row["name"], *_medians(row, name), *ratio, *rest])
    return table(header, cells, left=2)


def _format_latency(rows):
    cells = [
        [row["name"], *_spread(row, "p50_ms", ROUND_TRIP_MS), *_medians(row, "p50_ms", "p99_ms")]
        for row in rows
    ]
    return table(["", "p50 in round trips", "range", "p50 ms", "p99 ms"], cells, left=1)


def _format_costs(rows):
    cells = []
    for row in rows:
        cpu_ms = [median(row["rounds"], name) / 1000 for name in ("load_cpu_us", "servers_cpu_us")]
        times = [*_spread(row, "p50_ms"), *map(figure, cpu_ms)]
        cells.append([row["name"], str(row["callers"]), *times])
    header = ["", "callers", "p50 ms", "range", "client's CPU ms", "node's CPU ms"]
    return table(header, cells, left=1)


def _medians(row, *names):
    return [figure(median(row["rounds"], name)) for name in names]


def _spread(row, name, unit=1):
    values = [result[name] / unit for result in row["rounds"]]
    return figure(statistics.median(values)), f"{figure(min(values))} to {figure(max(values))}"


def format_headline(results):
    """Formats the table for README.md, with the better result of each row in bold."""

    def find(scenario, name, callers):
        (row,) = [it for it in results[scenario] if (it["name"], it["callers"]) == (name, callers)]
        return row

    def compare_checks(label, measure, callers, peer, load):
        pair = [find("node", name, callers) for name in (names.OURS, load)]
        return label, measure, peer, pair

    debits = [it for it in results["credits"] if it["name"] == "debit, many customers"]
    rows = [
        compare_checks("checks/s, 256 callers", "rate", 256, WAITAOF, names.IOREDIS_WAITAOF),
        compare_checks("checks/s, 16 callers", "rate", 16, "plain Valkey", names.IOREDIS),
        compare_checks(
            "median ms per check, one caller", "p50_ms", 1, "plain Valkey", names.IOREDIS
        ),
        (
            "debits of credits/s, 256 callers",
            "rate",
            "PostgreSQL",
            [it for it in debits if it["callers"] == 256],
        ),
        (
            f"p90 ms per debit, {results['random_arrivals'][0]['name']}, at random times",
            "p90_ms",
            "PostgreSQL",
            results["random_arrivals"][:2],
        ),
    ]
    cells = []
    for label, measure, peer, pair in rows:
        values = [median(row["rounds"], measure) for row in pair]
        best = (max if measure == "rate" else min)(values)
        cells.append(
            [label, peer, *(f"**{figure(it)}**" if it == best else figure(it) for it in values)]
        )
    return table(["", "peer", "tallykeep", "the peer"], cells, left=2)

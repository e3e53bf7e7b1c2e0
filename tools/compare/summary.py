"""Formats the benchmark results as tables. Each figure is a median over the rounds."""

import statistics

import scenarios as names
from load import list_ratios, median
from report import figure
from tallykeep_testing.tables import table

WAITAOF = "Valkey with `WAITAOF`"


def format_details(rows):
    """Formats everything that `compare` has measured, for the terminal."""
    header = ["", "servers", "callers", "per s", "range", "p50 ms", "p99 ms"]
    header += ["application's CPU µs", "servers' CPU µs", "others' CPU share"]
    rest = ("p50_ms", "p99_ms", "load_cpu_us", "servers_cpu_us", "others_share")
    cells = []
    for row in rows:
        rates = _spread([result["rate"] for result in row["rounds"]])
        cells.append(
            [row["name"], row["servers"], str(row["callers"]), *rates, *_medians(row, *rest)]
        )
    return table(header, cells, left=2)


def format_checks(rows, release):
    rates = {}
    for row in rows:
        rates.setdefault(row["name"], {})[row["callers"]] = figure(median(row["rounds"], "rate"))
    cells = [[name, *(own.get(it, "") for it in names.CALLERS)] for name, own in rates.items()]
    return table([f"{release}, callers:", *map(str, names.CALLERS)], cells, left=1)


def format_pairs(rows, release, measure):
    """Formats loads that ran on tallykeep and then on PostgreSQL."""
    cells = [
        [ours["name"], *_medians(ours, measure), *_medians(theirs, measure)]
        for ours, theirs in zip(rows[::2], rows[1::2], strict=True)
    ]
    return table(["", release, "PostgreSQL"], cells, left=1)


def format_server(rows, release):
    cells = [[row["name"], str(row["callers"]), *_medians(row, "rate")] for row in rows]
    return table([release, "callers", "per s"], cells, left=1)


def format_figures(columns):
    """Formats each system's recorded figures as a column."""
    cells = [
        [label, *(figure(own[label]) if label in own else "" for own in columns.values())]
        for label in next(iter(columns.values()))
    ]
    return table(["", *columns], cells, left=1)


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
            ratio = ("", "") if row is first else _spread(list_ratios(first, row, name))
            rest = _medians(row, "p99_ms", "load_cpu_us", "servers_cpu_us", "others_share")
            cells.append([workload, row["name"], *_medians(row, name), *ratio, *rest])
    return table(header, cells, left=2)


def _medians(row, *names):
    return [figure(median(row["rounds"], name)) for name in names]


def _spread(values):
    return figure(statistics.median(values)), f"{figure(min(values))} to {figure(max(values))}"


def format_headline(results, release):
    """Formats the table for README.md, with the better result of each row in bold."""

    def find(scenario, name, callers):
        (row,) = [it for it in results[scenario] if (it["name"], it["callers"]) == (name, callers)]
        return row

    def compare_checks(label, measure, callers, peer, load):
        pair = [find("checks", name, callers) for name in (names.OURS, load)]
        return label, measure, peer, pair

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
            [it for it in results["credits"] if it["name"] == "debit, 256 callers"],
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
    return table(["", "peer", release, "the peer"], cells, left=2)

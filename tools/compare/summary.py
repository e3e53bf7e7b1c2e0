"""What the rows of the scenarios come to: medians over rounds, ratios, and their tables."""

import statistics

import scenarios as names
from apart import ROUND_TRIP_MS
from report import OTHERS_SHARE_MAX, figure, table

# The title of each scenario's table, and what makes its load.
TITLES = {
    "node": ("From Node", "application"),
    "python": ("From Python", "application"),
    "server": ("Without our clients", "load"),
}


class Results:
    """The rows of all rounds, by the key (scenario, load, callers)."""

    def __init__(self, rows):
        self.rounds = {}
        for scenario, some in rows.items():
            for row in some:
                self.rounds.setdefault((scenario, row.load, row.callers), []).append(row)

    def of(self, scenario):
        return [key for key in self.rounds if key[0] == scenario]

    def each(self, name, key):
        """A figure of each round; none if the scenario did not run."""
        return [getattr(row, name) for row in self.rounds.get(key, [])]

    def median(self, name, key):
        return statistics.median(self.each(name, key))

    def ratios(self, name, scenario, ours, theirs, callers):
        """A figure of the first load over that of the second, in each round."""
        figures = [self.each(name, (scenario, load, callers)) for load in (ours, theirs)]
        return [one / other for one, other in zip(*figures, strict=True)]


def _ratios(results):
    """Returns a row for each ratio whose scenario ran."""
    rows = []

    def add(what, rounds):
        if rounds:
            rows.append([what, figure(statistics.median(rounds))])

    for callers in (16, 256):
        ratios = results.ratios("rate", "node", names.OURS, names.IOREDIS_WAITAOF, callers)
        add(f"checks/s from Node ÷ {names.IOREDIS_WAITAOF}, {callers} callers", ratios)
    for scenario, theirs in (("node", names.IOREDIS), ("python", names.REDIS_PY)):
        ratios = results.ratios("load_cpu_us", scenario, names.OURS, theirs, 1)
        add(f"client CPU per check, one caller, ÷ {theirs}", ratios)
    ratios = results.ratios("rate", "python", names.OURS_ASYNCIO, names.REDIS_PY_ASYNCIO, 256)
    add("checks/s from asyncio ÷ redis-py, 256 callers", ratios)
    ratios = results.ratios("rate", "server", names.CHECK_KEY, names.CHECK, 256)
    add(f"checks/s of {names.CHECK_KEY} ÷ without", ratios)
    return rows


def tables(results):
    """All tables of a run."""
    parts = []
    if rows := _ratios(results):
        parts += ["### Ratios", table(["", "ratio"], rows, left=1)]
    for scenario, (title, maker) in TITLES.items():
        if keys := results.of(scenario):
            if maker == "application":
                keys.sort(key=lambda key: key[2])
            header = ["", "callers", "checks/s", "range", "p50 ms", "p99 ms"]
            header += [f"{maker}'s CPU µs", "servers' CPU µs"]
            parts += [f"### {title}", table(header, [_speed(results, key) for key in keys], left=1)]
    if keys := results.of("apart"):
        header = ["", "p50 in round trips", "range", "p50 ms", "p99 ms"]
        rows = [_latency(results, key) for key in keys]
        parts += [f"### Nodes {ROUND_TRIP_MS} ms apart", table(header, rows, left=1)]
    shares = [results.median("others_share", key) for key in results.rounds]
    if disturbed := [share for share in shares if share > OTHERS_SHARE_MAX]:
        parts.append(
            f"In {len(disturbed)} of the {len(shares)} rows, other processes or VMs used between"
            f" {OTHERS_SHARE_MAX:.0%} and {max(disturbed):.0%} of the CPU time."
        )
    return "\n\n".join(parts)


def _speed(results, key):
    rest = ("p50_ms", "p99_ms", "load_cpu_us", "servers_cpu_us")
    cells = [key[1], str(key[2]), *_spread(results.each("rate", key))]
    return cells + [figure(results.median(name, key)) for name in rest]


def _latency(results, key):
    round_trips = [p50_ms / ROUND_TRIP_MS for p50_ms in results.each("p50_ms", key)]
    cells = [key[1], *_spread(round_trips)]
    return cells + [figure(results.median(name, key)) for name in ("p50_ms", "p99_ms")]


def _spread(rounds):
    return figure(statistics.median(rounds)), f"{figure(min(rounds))} to {figure(max(rounds))}"


def headline(results):
    """The table of README.md. The best figure of each row is bold, whoever has it."""
    node = (names.OURS, names.IOREDIS_WAITAOF, names.IOREDIS)
    asyncio = (names.OURS_ASYNCIO, names.REDIS_PY_WAITAOF, names.REDIS_PY_ASYNCIO)
    # A lone WAITAOF waits for a timer of the replicas, which says nothing about speed.
    lone_node, lone_python = (names.OURS, None, names.IOREDIS), (names.OURS, None, names.REDIS_PY)
    rows = []
    for what, name, scenario, loads, callers in (
        ("Node, 16 callers: checks/s", "rate", "node", node, 16),
        ("Node, 256 callers: checks/s", "rate", "node", node, 256),
        ("Node, 256 callers: client CPU per check, µs", "load_cpu_us", "node", node, 256),
        ("Node, one caller: client CPU per check, µs", "load_cpu_us", "node", lone_node, 1),
        ("Node, one caller: median latency, ms", "p50_ms", "node", lone_node, 1),
        ("Python, 256 callers with asyncio: checks/s", "rate", "python", asyncio, 256),
        ("Python, one caller: client CPU per check, µs", "load_cpu_us", "python", lone_python, 1),
    ):
        found = {load: results.median(name, (scenario, load, callers)) for load in loads if load}
        best = (max if name == "rate" else min)(found, key=found.get)
        cells = {load: figure(median) for load, median in found.items()}
        cells[best] = f"**{cells[best]}**"
        rows.append([what, *(cells.get(load, "–") for load in loads)])
    header = ["in the application", "tallykeep", "Valkey with `WAITAOF`", "Valkey without it"]
    return table(header, rows, left=1)

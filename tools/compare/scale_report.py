"""The tables of the scale run: one column for each size, and further figures of the largest."""

from report import figure, table

BEGIN = "<!-- tools/compare.sh --scale writes from here -->"
END = "<!-- to here: scale -->"

# The label and the key of each row.
LINES = [
    ("entries written per second, in batches", "entries_fill_per_s"),
    ("identifiers created per second, in batches", "identifiers_fill_per_s"),
    ("checks per second at full load", "check_rate_per_s"),
    ("check at full load, p99 ms", "check_p99_ms"),
    ("check at half load, p50 ms", "half_p50_ms"),
    ("check at half load, p99 ms", "half_p99_ms"),
    ("peak memory, MiB", "memory_most_mib"),
    ("memory used for counts, MiB", "counts_memory_mib"),
    ("data directory, MiB", "disk_mib"),
    ("table files, bytes per entry", "entry_disk_bytes"),
    ("table files, bytes per identifier", "identifier_disk_bytes"),
    ("query, p50 ms", "query_p50_ms"),
    ("query, p99 ms", "query_p99_ms"),
    ("proof of an entry, p99 ms", "proof_p99_ms"),
    ("export, MB/s", "export_first_mb_per_s"),
    ("restart after SIGTERM, s", "ready_s"),
    ("restart after SIGKILL, s", "ready_killed_s"),
    ("building a snapshot, ms", "snapshot_ms"),
    ("rebuilding a node at 2,000 checks/s, s", "rejoin_s"),
    ("rebuilding a node at half load, s", "sending_s"),
    ("check during that rebuild, p99 ms", "sending_p99_ms"),
    ("check in its worst two seconds, p99 ms", "sending_worst_p99_ms"),
    ("deleting an expired day, s", "expiry_s"),
    ("check during that deletion, p99 ms", "expiry_p99_ms"),
    ("CPU share of other processes", "others_share"),
]


def tables(found, failures):
    """`found`: figures by decade. The tables as Markdown, and what failed."""
    counts = sorted(found)
    rows = [
        [what, *(figure(found[count].get(name)) for count in counts)]
        for what, name in LINES
        if any(name in found[count] for count in counts)
    ]
    header = ["number of identifiers and of entries", *(f"{count:,}" for count in counts)]
    parts = [table(header, rows, left=1), _largest_table(found)]
    parts += ["\n".join(f"- Failed: {failure}" for failure in failures)]
    return "\n\n".join(part for part in parts if part)


def _largest_table(found):
    """Returns the table of further figures of the largest decade."""
    least, most = found[min(found)], found[max(found)]
    among = f"{max(found):,}"
    cost, hot = "check_cpu_per_1000_s", "hot_cpu_per_1000_s"

    across = most[cost] / least[cost] if len(found) > 1 and cost in least and cost in most else None
    # Of one cluster in one minute: steadier than what was measured half an hour apart.
    within = most[cost] / most[hot] if hot in most else None

    # How much memory counts may take is a setting.
    rest = None
    if "memory_most_mib" in most and "counts_memory_mib" in most:
        rest = most["memory_most_mib"] - most["counts_memory_mib"]

    figures = {
        f"CPU per check, {among} identifiers ÷ {min(found):,}": across,
        "CPU per check, all identifiers active ÷ 10,000 active": within,
        "peak memory excluding counts, MiB": rest,
        "additional memory for an export, MiB": most.get("export_growth_mib"),
        "repeated query, p99 ms": most.get("query_again_p99_ms"),
        "check during a snapshot, p99 ms": most.get("building_p99_ms"),
        "failed checks during a rebuild": most.get("sending_errors"),
    }
    rows = [[what, figure(value)] for what, value in figures.items()]
    return table(["number of identifiers and of entries", among], rows, left=1)

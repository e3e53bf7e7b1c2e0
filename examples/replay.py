"""Replays a web server's access log through a tallykeep cluster, and prints the counts.

For each line, it checks a rate limit of the client's address on the line's date, and logs one audit
entry. The client retries each request on other nodes with the same idempotency key. So the counts
are exact, and each line is logged once, even if the leader is killed meanwhile.

Install the client first: pip install clients/python
"""

import argparse
import asyncio
import os
import re
from collections import Counter
from collections.abc import Iterator

from tallykeep import AsyncClient, NoResponseError

LOCAL_CLUSTER = "tallykeep://127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003"
WINDOW_MS = 24 * 60 * 60 * 1000
# The common log format, with which the lines of Apache and nginx begin.
LINE = re.compile(r'(?P<address>\S+) \S+ .+? \[(?P<time>.+?)\] "(?P<request>.*?)" (?P<status>\d+) ')


async def replay_line(client: AsyncClient, args: argparse.Namespace, number: int, line: str) -> str:
    """Checks and logs one line. Returns "allowed", "denied" or "malformed"."""
    fields = LINE.match(line)
    if fields is None:
        return "malformed"
    address = fields["address"]
    # The cluster's windows run in the present, so each of the log's days needs its own identifier.
    visitor = f"{address} {fields['time'].partition(':')[0]}"
    decision = await client.check(visitor, args.type, requests=args.requests, window_ms=WINDOW_MS)
    if not decision.counted:
        # The client's fallback has decided. A web server would go on, but these counts must be exact.
        raise NoResponseError(f"the cluster did not decide line {number}")
    details = {
        "line": number,
        "time": fields["time"],
        "request": fields["request"],
        "status": int(fields["status"]),
        "allowed": decision.allowed,
    }
    await client.log(args.type, "http_request", ip=address, details=details)
    return "allowed" if decision.allowed else "denied"


async def replay(args: argparse.Namespace, lines: Iterator[tuple[int, str]]) -> Counter[str]:
    """Replays numbered lines concurrently, and counts their results. Stops at the first error."""
    counts: Counter[str] = Counter()
    url = os.environ.get("TALLYKEEP_URL", LOCAL_CLUSTER)
    # The timeout covers all retries of a call, so it has to outlast an election.
    client = AsyncClient(url, timeout_s=60, fallback="deny")

    async def replay_remaining_lines() -> None:
        for number, line in lines:
            result = await replay_line(client, args, number, line)
            counts[result] += 1

    # The tasks share one iterator. The client sends their concurrent calls in batches.
    async with client, asyncio.TaskGroup() as tasks:
        for _ in range(args.concurrency):
            tasks.create_task(replay_remaining_lines())
    return counts


def main() -> None:
    """Runs the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="TALLYKEEP_URL is the cluster's connection string; the default is the local cluster.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("file", help="an access log of Apache or nginx")
    parser.add_argument("--type", default="visits", help="the type of the checks and entries")
    parser.add_argument("--requests", type=int, default=100, help="the limit per address and day")
    parser.add_argument("--concurrency", type=int, default=64, help="lines in progress at once")
    args = parser.parse_args()
    with open(args.file, encoding="utf-8", errors="replace") as file:
        counts = asyncio.run(replay(args, enumerate(file, start=1)))
    for result in ("allowed", "denied", "malformed"):
        print(f"{result:<10}{counts[result]:>8}")


if __name__ == "__main__":
    main()

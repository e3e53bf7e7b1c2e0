"""Simulates distant nodes with relays that delay peer traffic, and measures request latency.

`apart.py ADDRESS TARGET` runs one relay."""

import asyncio
import concurrent.futures
import contextlib
import json
import random
import sys
import time

from load import WINDOW_MS
from reading import Connection, percentile
from tallykeep_testing.ports import free_address

ROUND_TRIP_MS = 20
# The one-way delay. Subtract 0.5 ms, because asyncio rounds timers up to whole milliseconds.
DELAY_S = (ROUND_TRIP_MS / 2 - 0.5) / 1000
# The mean pause between a caller's requests. Pauses are random, so that callers do not synchronize.
PAUSE_S = 4 * ROUND_TRIP_MS / 1000


def relay(servers):
    """Returns a function `start(target)`, which starts a relay and returns the relay's address."""

    def start(target):
        address = free_address()
        servers.spawn(address, [sys.executable, "-B", __file__, address, target])
        return address

    return start


def check(connection, caller):
    config = {"requests": 1_000_000_000, "windowMs": WINDOW_MS}
    body = {"identifier": f"user-{caller}", "config": config}
    return connection.post("/check", json.dumps(body).encode())


def put(connection, caller):
    body = {"key": f"{caller:04}", "value": "MQ=="}  # etcd requires Base64.
    return connection.post("/v3/kv/put", json.dumps(body).encode())


def load(system, send, at_leader):
    """Returns a `Load.run` function whose callers send requests to all nodes.

    It reports the latencies at the leader if `at_leader` is set, and otherwise at the followers."""

    def run(seconds, _verify, callers):
        nodes, leader, end = list(system.http), system.leader(), time.monotonic() + seconds

        def call(caller):
            node, latencies_ms = nodes[caller % len(nodes)], []
            with contextlib.closing(Connection(system.http[node])) as connection:
                while (pause_s := random.expovariate(1 / PAUSE_S)) < end - time.monotonic():
                    time.sleep(pause_s)
                    latency_s, _ = send(connection, caller)
                    latencies_ms.append(latency_s * 1000)
            return (node == leader) == at_leader, latencies_ms

        with concurrent.futures.ThreadPoolExecutor(callers) as threads:
            results = list(threads.map(call, range(callers)))
        selected = [
            latency for is_selected, latencies in results if is_selected for latency in latencies
        ]
        return {
            "requests": sum(len(latencies) for _, latencies in results),
            "seconds": seconds,
            "p50_ms": percentile(selected, 0.5),
            "p99_ms": percentile(selected, 0.99),
        }

    return run


async def _delay(reader, writer):
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError):
        while data := await reader.read(1 << 20):
            loop.call_later(DELAY_S, lambda data=data: writer.is_closing() or writer.write(data))
    loop.call_later(DELAY_S, writer.close)


async def _serve(address, target):
    async def connect(reader, writer):
        try:
            target_reader, target_writer = await asyncio.open_connection(*target.split(":"))
        except OSError:
            writer.close()
            return
        await asyncio.gather(_delay(reader, target_writer), _delay(target_reader, writer))

    server = await asyncio.start_server(connect, *address.split(":"))
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(_serve(*sys.argv[1:]))

"""Sends debits at random times to random nodes, as independent users behind a proxy do.

Both systems are called through bare sockets, so no client library is measured. The generator is
not a Node application, because Node's timers would round each arrival to a whole millisecond."""

import contextlib
import itertools
import random
import select
import socket
import struct
import time

import fill
from load import IDENTIFIERS, PRICE, Load
from reading import TIMEOUT_S, percentile
from tallykeep_testing import Failure

RATES = (300, 1000)
CONNECTIONS = 48


class Tallykeep:
    """Debits the credits of `scenarios.grant_credits` over HTTP."""

    receive = staticmethod(fill.expect_success)

    def __init__(self, nodes):
        self.servers, self.addresses = nodes, list(nodes.http.values())

    def prepare(self, _connection):
        pass

    def encode(self, customer):
        body = f'{{"type":"plan","identifier":"{customer}","cost":{{"tokens":{PRICE}}}}}'
        return fill.encode_post("/check", body)


class Postgres:
    """Debits a wallet with a prepared statement, in PostgreSQL's extended query protocol."""

    DEBIT = f"update wallet set balance = balance - {PRICE} where id = $1 and balance >= {PRICE}"

    def __init__(self, postgres):
        self.servers, self.addresses = postgres.servers, [postgres.url.partition("@")[2]]

    def prepare(self, connection):
        connection.sendall(_frame(b"", b"\0\3\0\0user\0postgres\0\0"))
        self.receive(connection, b"server_version")
        connection.sendall(_frame(b"P", b"d\0%s\0\0\0" % self.DEBIT.encode()) + _frame(b"S"))
        self.receive(connection, _frame(b"1"))

    def encode(self, customer):
        bind = b"\0d\0" + struct.pack(">hhi", 0, 1, len(customer)) + customer.encode() + bytes(2)
        return _frame(b"B", bind) + _frame(b"E", bytes(5)) + _frame(b"S")

    def receive(self, connection, expected=b"UPDATE 1"):
        response = b""
        while not response.endswith(b"Z\0\0\0\5I") and (part := connection.recv(4096)):
            response += part
        if expected not in response:
            raise Failure(f"unexpected response: {response!r}")


def _frame(kind, body=b""):
    return kind + struct.pack(">i", len(body) + 4) + body


def loads(system, disk):
    """Yields a load for each rate, first on the disk as it is, and then with slow syncs."""
    for is_slow, rate in itertools.product((False, True), RATES):
        load = Load(f"{rate:,} debits/s", system.servers, CONNECTIONS, arrive(system, rate))
        yield disk.slow_down(load) if is_slow else load


def arrive(system, rate):
    """Returns a `Load.run` function whose requests arrive as a Poisson process."""

    def run(seconds, _verify, callers):
        pools = {address: [] for address in system.addresses}
        with contextlib.ExitStack() as stack:
            for address in itertools.islice(itertools.cycle(pools), callers):
                connection = socket.create_connection(address.split(":"), TIMEOUT_S)
                system.prepare(stack.enter_context(connection))
                pools[address].append(connection)
            latencies_ms = _send(system, list(pools.values()), rate, seconds)
        report = {f"p{rank}_ms": percentile(latencies_ms, rank / 100) for rank in (50, 90, 99)}
        return report | {"requests": len(latencies_ms), "seconds": seconds}

    return run


def _send(system, pools, rate, seconds):
    """Returns each request's latency in ms. `pools` has a list of idle connections for each node.

    A latency starts when the request is due, not when it is sent. Otherwise a stall that occupies
    all connections would not count against the requests that had to wait for one."""
    due, pool = time.perf_counter(), random.choice(pools)
    end, pending, latencies_ms = due + seconds, {}, []
    while due < end or pending:
        wait_s = due - time.perf_counter() if due < end and pool else TIMEOUT_S
        if wait_s <= 0:
            pending[connection := pool.pop()] = due, pool
            connection.sendall(system.encode(f"user-{random.randrange(IDENTIFIERS)}"))
            due, pool = due + random.expovariate(rate), random.choice(pools)
            continue
        readable, _, _ = select.select(pending, [], [], wait_s)
        if not readable and wait_s == TIMEOUT_S:
            raise Failure("a debit got no response")
        for connection in readable:
            system.receive(connection)
            was_due, home = pending.pop(connection)
            latencies_ms.append((time.perf_counter() - was_due) * 1000)
            home.append(connection)
    return latencies_ms

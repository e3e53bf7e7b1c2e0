"""Simulates a distant node with a relay that delays its peer traffic.

`apart.py ADDRESS TARGET` runs one relay."""

import asyncio
import contextlib
import socket
import sys
from functools import partial

from tallykeep_testing.ports import free_address

ROUND_TRIP_MS = 80
# The one-way delay. Subtract 0.5 ms, because asyncio rounds timers up to whole milliseconds.
DELAY_S = (ROUND_TRIP_MS / 2 - 0.5) / 1000
START_TIMEOUT_S = 60


def relay(servers):
    """Returns a function `start(target)`, which starts a relay and returns the relay's address."""

    def start(target):
        address = free_address()
        servers.spawn(address, [sys.executable, "-B", __file__, address, target])
        connect = partial(socket.create_connection, address.split(":"))
        servers.wait_until(connect, START_TIMEOUT_S, "the relay listens")
        return address

    return start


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

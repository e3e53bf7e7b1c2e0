"""Puts an installed cluster at a distance from its clients, behind a link that can be cut."""

import asyncio
import contextlib
import os
import signal
from unittest.mock import patch
from urllib.parse import urlsplit

from tallykeep_testing.ports import free_port


class Relay:
    """Listens at the nodes' announced addresses, so that no client can bypass its delay."""

    def __init__(self, round_trip_s):
        self.round_trip_s = round_trip_s
        # The event loop does not protect tasks from garbage collection.
        self.connections = []
        # While one of these is cleared, that direction is silent. Its data arrives later, as if TCP
        # had retransmitted it.
        self.to_nodes, self.to_clients = asyncio.Event(), asyncio.Event()
        self.connect()
        self._port = free_port()

    def connect(self):
        """Lets both directions pass."""
        self.to_nodes.set()
        self.to_clients.set()

    async def insert(self, cluster, stack):
        """Moves each node to another port, and relays to it until `stack` is closed."""
        for node, url in zip(cluster.ids, map(urlsplit, cluster.endpoints), strict=True):
            cluster.signal(node, signal.SIGTERM)
            server = await asyncio.start_server(self._serve, url.hostname, url.port, backlog=1024)
            stack.callback(server.close)
            with patch.dict(os.environ, TALLYKEEP__HTTP_LISTEN=f"{url.hostname}:{self._port}"):
                await asyncio.to_thread(cluster.start, node)

    async def _serve(self, reader, writer):
        self.connections.append(asyncio.current_task())
        host = writer.get_extra_info("sockname")[0]
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            # TCP's handshake takes one round trip.
            await asyncio.sleep(self.round_trip_s)
            hello = await reader.read(65_536)
            await self.to_nodes.wait()
            # A node never sees a connection that was both opened and closed while the link was cut.
            if reader.at_eof():
                return
            from_node, to_node = await asyncio.open_connection(host, self._port)
            asyncio.get_running_loop().call_later(self.round_trip_s / 2, to_node.write, hello)
            await asyncio.gather(
                self._copy(reader, to_node, self.to_nodes),
                self._copy(from_node, writer, self.to_clients),
            )

    async def _copy(self, reader, writer, passes):
        with contextlib.closing(writer):
            while data := await reader.read(65_536):
                await passes.wait()
                asyncio.get_running_loop().call_later(self.round_trip_s / 2, writer.write, data)
            await passes.wait()
            await asyncio.sleep(self.round_trip_s / 2)

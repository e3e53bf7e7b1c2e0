"""A client knows of each request what can be known of it."""

import asyncio
import unittest

from checkers import history
from harness import wire


class Network:
    def __init__(self, port):
        self.port = port

    def http(self, _node):
        return "127.0.0.1", self.port


class Responses(unittest.IsolatedAsyncioTestCase):
    async def serve(self, *responses):
        """A client of a server that gives these answers, one a request, and closes when one is None."""
        left = list(responses)

        async def talk(reader, writer):
            try:
                while True:
                    head = await reader.readuntil(b"\r\n\r\n")
                    await reader.readexactly(
                        int(head.rpartition(b"content-length: ")[2].split()[0])
                    )
                    response = left.pop(0)
                    if response is None:
                        break
                    writer.write(response)
                    if not left:
                        break
            except asyncio.IncompleteReadError:
                pass
            writer.close()

        server = await asyncio.start_server(talk, "127.0.0.1", 0)
        client = wire.Client(Network(server.sockets[0].getsockname()[1]))

        async def end():
            client.close()
            server.close()
            await server.wait_closed()

        self.addAsyncCleanup(end)
        return client

    async def test_a_response(self):
        client = await self.serve(b"HTTP/1.1 429 No\r\nContent-Length: 2\r\n\r\n{}")
        self.assertEqual(await client.request("POST", 1, "/", {"a": 1}), (429, b"{}"))

    async def test_a_response_in_chunks_and_one_after_it(self):
        client = await self.serve(
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\nx",
        )
        self.assertEqual(await client.request("GET", 1, "/"), (200, b"abcde"))
        self.assertEqual(await client.request("GET", 1, "/"), (200, b"x"))

    async def test_a_connection_that_ends_with_its_response_is_not_used_again(self):
        response = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
        client = await self.serve(response, response)
        await client.request("GET", 1, "/")
        self.assertEqual(client.connections, {})

    async def test_a_connection_that_is_closed_instead_of_a_response(self):
        client = await self.serve(None)
        self.assertEqual(await client.request("POST", 1, "/"), (None, history.CLOSED))

    async def test_a_response_that_is_cut(self):
        for cut in (b"HTTP/1.1 2", b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nabc"):
            client = await self.serve(cut)
            self.assertEqual(await client.request("POST", 1, "/"), (None, history.BROKEN))

    async def test_nobody_listens(self):
        client = await self.serve()
        client.network.port = 1
        self.assertEqual(await client.request("POST", 1, "/"), (None, history.NOT_CONNECTED))

    async def test_no_response_in_time(self):
        client = await self.serve(b"", b"")
        response = await client.request("GET", 1, "/", timeout_s=0.05)
        self.assertEqual(response, (None, history.TIMED_OUT))

"""Tests that the HTTP client parses responses and classifies connection failures."""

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
        """Starts a server that sends one of `responses` per request, and returns a client for it.

        A response of None closes the connection."""
        pending = list(responses)

        async def handle_connection(reader, writer):
            try:
                while True:
                    head = await reader.readuntil(b"\r\n\r\n")
                    await reader.readexactly(
                        int(head.rpartition(b"content-length: ")[2].split()[0])
                    )
                    response = pending.pop(0)
                    if response is None:
                        break
                    writer.write(response)
                    if not pending:
                        break
            except asyncio.IncompleteReadError:
                pass
            writer.close()

        server = await asyncio.start_server(handle_connection, "127.0.0.1", 0)
        client = wire.Client(Network(server.sockets[0].getsockname()[1]))

        async def clean_up():
            client.close()
            server.close()
            await server.wait_closed()

        self.addAsyncCleanup(clean_up)
        return client

    async def test_http_client_returns_status_and_body(self):
        client = await self.serve(b"HTTP/1.1 429 No\r\nContent-Length: 2\r\n\r\n{}")
        self.assertEqual(await client.request("POST", 1, "/", {"a": 1}), (429, b"{}"))

    async def test_connection_is_reusable_after_a_chunked_response(self):
        client = await self.serve(
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\nx",
        )
        self.assertEqual(await client.request("GET", 1, "/"), (200, b"abcde"))
        self.assertEqual(await client.request("GET", 1, "/"), (200, b"x"))

    async def test_connection_close_header_prevents_reuse(self):
        response = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
        client = await self.serve(response, response)
        await client.request("GET", 1, "/")
        self.assertEqual(client.connections, {})

    async def test_http_client_classifies_eof_before_a_response_as_a_closed_connection(self):
        client = await self.serve(None)
        self.assertEqual(await client.request("POST", 1, "/"), (None, history.CLOSED))

    async def test_http_client_classifies_a_truncated_response_as_a_broken_connection(self):
        for truncated in (b"HTTP/1.1 2", b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nabc"):
            client = await self.serve(truncated)
            self.assertEqual(await client.request("POST", 1, "/"), (None, history.BROKEN))

    async def test_http_client_classifies_a_refused_connection_as_not_connected(self):
        client = await self.serve()
        client.network.port = 1
        self.assertEqual(await client.request("POST", 1, "/"), (None, history.NOT_CONNECTED))

    async def test_http_client_classifies_a_missing_response_as_a_timeout(self):
        client = await self.serve(b"", b"")
        response = await client.request("GET", 1, "/", timeout_s=0.05)
        self.assertEqual(response, (None, history.TIMED_OUT))

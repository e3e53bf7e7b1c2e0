"""An HTTP/1.1 client that distinguishes unsent requests from lost responses."""

import asyncio
import json

from checkers import history

# A node times out a request after 5 s. Wait a little longer, to receive its error response.
CALL_TIMEOUT_S = 5.5
CONNECT_TIMEOUT_S = 1.0


class Client:
    """A client with one connection to each node, and one request at a time."""

    def __init__(self, network):
        self.network = network
        self.connections = {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    async def request(self, method, node, path, content=None, timeout_s=CALL_TIMEOUT_S, key=None):
        """Sends `content` as JSON, and returns (status, body).

        If no response arrives, returns (None, reason), with a reason such as `history.TIMED_OUT`.
        """
        try:
            reader, writer = await self._connection(node)
        except OSError:
            return None, history.NOT_CONNECTED
        body = json.dumps(content).encode() if content else b""
        host = "%s:%d" % self.network.http(node)
        head = f"{method} {path} HTTP/1.1\r\nhost: {host}\r\ncontent-length: {len(body)}\r\n"
        head += f"idempotency-key: {key}\r\n" if key else ""
        head += "content-type: application/json\r\n\r\n" if body else "\r\n"
        # Only a complete response leaves the connection usable.
        should_close = True
        try:
            async with asyncio.timeout(timeout_s):
                writer.write(head.encode() + body)
                status, text, should_close = await _read_response(reader)
        except TimeoutError:
            return None, history.TIMED_OUT
        except asyncio.IncompleteReadError as error:
            return None, history.BROKEN if error.partial else history.CLOSED
        except (OSError, ValueError, asyncio.LimitOverrunError):
            return None, history.BROKEN
        finally:
            if should_close:
                self.close(node)
        return status, text

    async def _connection(self, node):
        if node not in self.connections:
            # The stream's default buffer limit of 64 KiB is enough for the response headers.
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                self.connections[node] = await asyncio.open_connection(*self.network.http(node))
        return self.connections[node]

    def close(self, *nodes):
        for node in nodes or list(self.connections):
            if connection := self.connections.pop(node, None):
                connection[1].transport.abort()


async def _read_response(reader):
    """Reads a response. Returns (status, body, whether the server will close the connection)."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
    status_line, *lines = head.split("\r\n")
    headers = {}
    for line in lines:
        name, _, value = line.partition(":")
        headers[name.lower()] = value.strip()
    try:
        if "chunked" in headers.get("transfer-encoding", ""):
            body = await _read_chunks(reader)
        else:
            body = await reader.readexactly(int(headers.get("content-length", "0")))
    except asyncio.IncompleteReadError as error:
        # Raise a different error, because the caller could mistake `IncompleteReadError` for a
        # connection that was closed cleanly before the response began.
        raise ConnectionResetError("the response is truncated") from error
    return int(status_line.split(" ")[1]), body, headers.get("connection") == "close"


async def _read_chunks(reader):
    chunks = []
    while True:
        size = int((await reader.readuntil(b"\r\n")).split(b";")[0], 16)
        chunk = await reader.readexactly(size + 2)
        if size == 0:
            return b"".join(chunks)
        chunks.append(chunk[:-2])


def error_code(body):
    """Returns the `code` of an error response, or "" for any other body."""
    try:
        return json.loads(body).get("code", "")
    except (ValueError, AttributeError):
        return ""

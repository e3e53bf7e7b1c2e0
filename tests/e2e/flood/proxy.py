"""A proxy that injects delays and errors in front of a node."""

import asyncio
import contextlib
import json
import re
from dataclasses import dataclass


@dataclass(frozen=True)
class Fault:
    """The delays and errors that a proxy injects."""

    # The latency that is added to each request.
    delay_s: float = 0
    # These delays simulate a busy server that handles one request at a time. A request with N rate
    # limit checks takes `request_s + N * check_s` seconds.
    request_s: float = 0
    check_s: float = 0
    # The HTTP status and error code to inject. One in every `error_every` requests fails this way.
    error: tuple[int, str] | None = None
    error_every: int = 1


class Proxy:
    """Forwards requests to the node at `host`, and applies the current `fault`."""

    def __init__(self, host):
        self.fault = Fault()
        self._host = host
        self._lock = asyncio.Lock()
        self._requests = 0
        # Keep references to the tasks, because the event loop does not protect them from garbage
        # collection.
        self._tasks = []

    async def listen(self, stack):
        """Returns the proxy's URL, and listens until `stack` is closed."""
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        stack.callback(server.close)
        return f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def _serve(self, reader, writer):
        self._tasks.append(asyncio.current_task())
        with (
            contextlib.closing(writer),
            contextlib.suppress(OSError, EOFError, asyncio.CancelledError),
        ):
            while True:
                request, fault = await _read_message(reader), self.fault
                await asyncio.sleep(fault.delay_s)
                async with self._lock:
                    if reader.at_eof():
                        return
                    await asyncio.sleep(
                        fault.request_s + fault.check_s * request.count(b'"identifier"')
                    )
                self._requests += 1
                fails = fault.error and self._requests % fault.error_every == 0
                writer.write(_problem(*fault.error) if fails else await self._forward(request))

    async def _forward(self, request):
        # Use a new connection, because the node closes idle ones.
        reader, writer = await asyncio.open_connection(*self._host.split(":"))
        with contextlib.closing(writer):
            # Strip the discovery header, or the client would learn the nodes' addresses and bypass
            # this proxy.
            writer.write(re.sub(rb"(?i)\r\ntallykeep-discover:[^\r]*", b"", request))
            return await _read_message(reader)


async def _read_message(reader):
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"(?i)\r\ncontent-length: *(\d+)", head)
    return head + await reader.readexactly(int(length[1]))


def _problem(status, code):
    body = json.dumps(
        {
            "type": "about:blank",
            "title": code,
            "status": status,
            "detail": code,
            "code": code,
            "error": code,
        }
    )
    retry = "Retry-After: 1\r\n" if status == 503 else ""
    head = f"HTTP/1.1 {status} Error\r\nContent-Type: application/problem+json\r\n{retry}Content-Length: {len(body)}"
    return f"{head}\r\n\r\n{body}".encode()

"""Reserves ports for test servers, so that a stopped server can restart on the same port.

The ports lie below the ephemeral range, so the kernel never assigns them to outgoing connections.
Each port has a lock file, so parallel tests never choose the same port.
tests/cluster/support/ports.rs uses the same range and the same lock files."""

import fcntl
import os
import secrets
import socket
import tempfile
from pathlib import Path

from . import Failure

RANGE = range(12_000, 32_000)
ATTEMPTS_MAX = 1_000


def free_port() -> int:
    """Reserves a port until this process exits."""
    directory = Path(tempfile.gettempdir(), "tallykeep-test-ports")
    directory.mkdir(exist_ok=True)
    for _ in range(ATTEMPTS_MAX):
        port = secrets.choice(RANGE)
        lock = os.open(directory / str(port), os.O_CREAT | os.O_RDONLY, 0o666)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Probe the wildcard address, because some of the proxies under test bind to it.
            with socket.socket() as probe:
                probe.bind(("", port))
        except OSError:
            os.close(lock)
        else:
            # The descriptor stays open, because closing it would release the lock.
            return port
    raise Failure("no port is free")


def free_ports(count: int) -> list[int]:
    """Reserves `count` different ports."""
    return [free_port() for _ in range(count)]


def free_address() -> str:
    """Reserves a port, and returns its loopback address as `HOST:PORT`."""
    return f"127.0.0.1:{free_port()}"


def dead_endpoint() -> str:
    """Returns a URL on which no server listens."""
    return f"http://{free_address()}"

"""Sends plain HTTP requests. Never retries, and ignores variables such as HTTP_PROXY."""

import json
from contextlib import closing
from http.client import HTTPConnection
from typing import NamedTuple

TIMEOUT_S = 300
# The timeout for requests in polling loops. It is short, so that one hanging request leaves time
# for more attempts.
POLL_TIMEOUT_S = 10


class Response(NamedTuple):
    status: int
    content: bytes


def get(url: str, timeout_s: float = TIMEOUT_S) -> Response:
    """Sends a GET request. An error status does not raise an exception."""
    return send("GET", url, None, timeout_s)


def send(method: str, url: str, body: object, timeout_s: float = TIMEOUT_S) -> Response:
    """Sends a request with `body` as JSON, or without a body if it is None."""
    address, _, path = url.removeprefix("http://").partition("/")
    content = None if body is None else json.dumps(body)
    headers = {} if body is None else {"Content-Type": "application/json"}
    with closing(HTTPConnection(address, timeout=timeout_s)) as connection:
        connection.request(method, f"/{path}", content, headers)
        response = connection.getresponse()
        return Response(response.status, response.read())


def fetch(url: str) -> bytes:
    """Sends a GET request that must succeed, and returns the response body."""
    response = get(url)
    assert response.status == 200, response
    return response.content

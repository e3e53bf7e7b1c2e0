"""Generates realistic audit entries, for the volume test and for tools/compare."""

import itertools
import json
import os
import random
import re
import zlib
from pathlib import Path

from . import ROOT

USERS = 100_000
# A request id is the entry's number times this odd constant, modulo 2^64. The ids look random, but
# the multiplication is invertible, so each id can be decoded to its entry's number.
_MULTIPLIER = 0x9E3779B97F4A7C15
_INVERSE = pow(_MULTIPLIER, -1, 1 << 64)
_MASK = (1 << 64) - 1


def encode_request_id(number):
    return "%016x" % (number * _MULTIPLIER & _MASK)


def decode_request_id(text):
    return int(text, 16) * _INVERSE & _MASK


class Entries:
    """Generates entries from random lines of an access log, with Zipf-distributed users."""

    def __init__(self):
        # Set ACCESS_LOG to a larger log to get more varied, less compressible entries.
        log = Path(os.environ.get("ACCESS_LOG", ROOT / "examples/access.log"))
        text = log.read_text(errors="replace")
        pattern = r'(?m)^\S+ \S+ \S+ \[.*?\] "(\S+) (\S+).*?" (\d+) (\S+) ".*?" "(.*?)"'
        self.requests = []
        for method, path, status, size, agent in re.findall(pattern, text):
            details = {"path": path, "method": method, "status": int(status)}
            details |= {"bytes": int(size) if size.isdigit() else 0, "userAgent": agent}
            unclosed = json.dumps(details, separators=(",", ":"))[:-1]
            action = "api_call" if int(status) < 400 else "api_error"
            for kind in ("wix_request", "wix_request", "gamma_request"):
                self.requests.append((kind, action, unclosed))
        self.users = [
            (f"user-{user}", ".".join(map(str, zlib.crc32(b"%d" % user).to_bytes(4, "big"))))
            for user in range(USERS)
        ]
        self.weights = list(itertools.accumulate(1 / (rank + 1) for rank in range(USERS)))

    def draw(self, numbers):
        """Returns a (request, user, request id) tuple for each entry number in the range.

        The range's start seeds the random choices, so the result is reproducible."""
        rng = random.Random(numbers.start)
        requests = rng.choices(self.requests, k=len(numbers))
        users = rng.choices(self.users, cum_weights=self.weights, k=len(numbers))
        return zip(requests, users, map(encode_request_id, numbers), strict=True)

    def format(self, numbers):
        """Returns the JSON text of each entry in a range."""
        return [
            f'{{"type":"{kind}","action":"{action}","userId":"{user}","ip":"{ip}",'
            f'"details":{details},"requestId":"{request}"}}}}'
            for (kind, action, details), (user, ip), request in self.draw(numbers)
        ]

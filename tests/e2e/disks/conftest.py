"""Helpers that run the command and send checks."""

import subprocess

from tallykeep_testing import BINARY
from tallykeep_testing.http import send


def run(cluster, line, timeout_s=300):
    url = "tallykeep://" + ",".join(cluster.hosts)
    arguments = [BINARY, *line.split(), "--url", url]
    return subprocess.run(arguments, capture_output=True, text=True, timeout=timeout_s, check=False)


def is_check_decided(endpoint, timeout_s=6):
    body = {"identifier": "ann", "config": {"requests": 10**9, "windowMs": 60_000}}
    try:
        return send("POST", f"{endpoint}/check", body, timeout_s).status == 200
    except OSError:
        return False

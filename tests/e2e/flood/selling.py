"""Drives the sellers, and reads what they have logged and what the cluster has billed.

An account is a pair of a customer and a type."""

import json
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from tallykeep_testing.wait import wait_for


class Seller:
    """Runs seller.py or one of its ports. The names of its customers begin with its own name."""

    def __init__(self, name, process, log):
        self.name = name
        # The number of allowed calls, by account.
        self.allowed = Counter()
        self.fallback_calls = 0
        self._process = process
        self._log = log

    def sell(self, calls):
        """Makes the calls `(customer, types, key)` at once. Returns whether each was allowed, and
        whether the cluster decided each."""
        own = self.name
        calls = [(f"{own}-{name}", types, key and f"{own}-{key}") for name, types, key in calls]
        print(json.dumps(calls), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, f"{self.name} has exited: {self._log.read_text()[-4000:]}"
        allowed, counted = zip(*json.loads(line), strict=True)
        for (customer, types, _), is_allowed in zip(calls, allowed, strict=True):
            self.allowed.update((customer, type) for type in types if is_allowed)
        self.fallback_calls += counted.count(False)
        return allowed, counted

    def wait_until_served(self):
        """Sells calls of both types until the cluster decides them."""
        calls = [("regular", [type], None) for type in ("soft", "hard")]
        description = f"the cluster serves {self.name}"
        wait_for(description, lambda: all(self.sell(calls)[1]), interval_s=0.2, retry_on=())

    def close(self):
        """Ends the program."""
        self._process.stdin.close()
        assert self._process.wait(60) == 0

    def count_logged(self, text):
        """Returns the calls in the log's lines that contain `text`, by account."""
        logged = Counter()
        for line in re.findall(f".*{text}.*", self._log.read_text()):
            call, _ = json.JSONDecoder().raw_decode(line, line.index("{"))
            logged[call["identifier"], call["type"]] += call["cost"]["calls"]
        return logged


def run_each(sellers, function):
    """Calls `function` for all sellers at once, and returns the results."""
    with ThreadPoolExecutor(len(sellers)) as threads:
        return list(threads.map(function, sellers))


class Bills:
    """Closes the sellers, and counts by account what they were told, and what the cluster bills."""

    def __init__(self, cluster, sellers):
        run_each(sellers, Seller.close)
        self.allowed, self.given_up, self.denied = Counter(), Counter(), Counter()
        for seller in sellers:
            self.allowed += seller.allowed
            self.given_up += seller.count_logged("may be billed already")
            self.denied += seller.count_logged("a denied check may be billed")
        self.billed, self.refunded = Counter(), Counter()
        for period in map(json.loads, cluster.run("usage", "--format", "ndjson").splitlines()):
            self.billed[period["identifier"], period["type"]] += period["total"]
            self.refunded[period["identifier"], period["type"]] += period["refunded"]
        print({name: counts.total() for name, counts in vars(self).items()})

    def verify_differences_are_logged(self):
        """Asserts that the logs name each difference between the bills and the allowed calls."""
        assert not self.billed - self.allowed - self.denied, "these calls were billed silently"
        assert not self.allowed - self.billed - self.given_up, "these calls have vanished"

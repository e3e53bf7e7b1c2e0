"""Runs the steps of tests/data/scenarios.json, which explains them. All clients finish a step before any begins the next."""

import json
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from signal import SIGCONT, SIGKILL, SIGSTOP

from tallykeep_testing import ROOT
from tallykeep_testing.wait import wait_for

FILE = json.loads((ROOT / "tests/data/scenarios.json").read_text())
WITHOUT_IDENTIFIER = ("reopen", "checkAll", "reserveAll")
WITH_USER_ID = ("log", "logInBackground", "query")
DECISION_FIELDS = ("allowed", "reason", "name", "remaining")


def is_match(actual, expected):
    if isinstance(expected, list):
        actual = actual or []
        return len(actual) == len(expected) and all(map(is_match, actual, expected))
    if not isinstance(expected, dict):
        return (type(actual), actual) == (type(expected), expected)
    if expected.keys() == {"min", "max"}:
        return actual is not None and expected["min"] <= actual <= expected["max"]
    return actual is not None and all(
        is_match(actual.get(name), one) for name, one in expected.items()
    )


def summarize(decision):
    """Returns the fields of a decision that do not depend on the time."""
    summary = {name: decision.get(name) for name in DECISION_FIELDS}
    # Rust has 0 where the others have no limit.
    summary["limit"] = decision.get("limit") or 0
    summary["canRetry"] = decision.get("retryAfterMs") is not None
    return summary | {
        parts: list(map(summarize, decision.get(parts) or [])) for parts in ("limits", "results")
    }


def run_each(function, items):
    with ThreadPoolExecutor(len(items)) as threads:
        return list(threads.map(function, items))


class Scenario:
    def __init__(self, cluster, drivers):
        self._cluster = cluster
        self._drivers = drivers
        self._signals = {}

    def run(self, steps):
        for step in steps:
            for _ in range(step.get("times", 1)):
                self.run_step(step)

    def restart(self):
        """Resumes or starts the nodes that a step has signalled."""
        for id, number in self._signals.items():
            if number == SIGSTOP:
                self._cluster.signal(id, SIGCONT)
            else:
                self._cluster.start(id)
        self._signals.clear()

    def run_step(self, step):
        """Returns each client's result by its name, if the step is a single call."""
        match step["call"]:
            case "stop":
                self._signal(1, SIGKILL)
            case "hang":
                self._signal(1, SIGSTOP)
            case "restart":
                self.restart()
            case "sleep":
                time.sleep(step["args"]["durationMs"] / 1000)
            case "loseLeader":
                self._lose_leader(step["steps"], **step["args"])
            case "finish" | "fail":
                self.run_step({"call": "enter", "on": step["on"], "expect": None})
                self.run(step.get("steps", []))
                self.run_step(
                    {
                        "call": "leave",
                        "on": step["on"],
                        "args": {"hasFailed": step["call"] == "fail"},
                    }
                )
            case "failToConfirm":
                self.run_step(step | {"call": "enter"})
            case _:
                return self._call_all(step)
        return None

    def _signal(self, id, number):
        self._signals[id] = number
        self._cluster.signal(id, number)

    def _call_all(self, step):
        """Also asserts that the clients agree, if one has decided without the cluster."""
        replies = run_each(lambda driver: self._call(driver, step), self._drivers)
        results = {
            driver.name: reply["result"]
            for driver, reply in zip(self._drivers, replies, strict=True)
        }
        if any(isinstance(one, dict) and one.get("counted") is False for one in results.values()):
            summaries = {
                name: summarize(one) | {"counted": one["counted"]} for name, one in results.items()
            }
            for name, summary in summaries.items():
                assert summary == summaries["js"], json.dumps(
                    {"step": step, name: summary, "js": summaries["js"]}
                )
        return results

    def _call(self, driver, step):
        if step.get("eventually"):
            return wait_for(
                step,
                lambda: self._call(driver, step | {"eventually": False}),
                retry_on=(AssertionError,),
            )
        began_ms = time.time() * 1000
        if step["call"] == "readLog":
            reply = {"result": driver.read_log()}
        else:
            reply = driver.send(step | {"args": build_arguments(step, driver.identifier)})
        result, ended_ms = reply.get("result"), time.time() * 1000
        if step["call"] == "queryUsage" and result:
            result["periods"].sort(key=lambda period: period["limit"])
        if isinstance(result, dict) and "resetTime" in result:
            result |= {
                "elapsedMs": ended_ms - began_ms,
                "resetInMs": max(0, result["resetTime"] - ended_ms),
            }
        context = f"{driver.name}: {json.dumps(step)}: {json.dumps(reply)}"
        assert reply.get("error") == step.get("error"), context
        assert "expect" not in step or is_match(result, step["expect"]), context
        return reply | {"result": result}

    def _lose_leader(self, steps, callers, rounds):
        leader = self._cluster.leader()
        pid = self._cluster.read_pid(leader)
        all_callers = [(driver, index) for driver in self._drivers for index in range(callers)]
        # A shell script would start so slowly that all calls might finish before the kill.
        first_round = threading.Barrier(
            len(all_callers), lambda: os.kill(pid, SIGKILL), timeout=120
        )

        def run_rounds(caller):
            driver, index = caller
            for round in range(rounds):
                if round == 1:
                    first_round.wait()
                for step in steps:
                    self._call(
                        driver,
                        step | {key: f"{step[key]}{index}" for key in ("on", "as") if key in step},
                    )

        try:
            run_each(run_rounds, all_callers)
        finally:
            self._signal(leader, SIGKILL)


def build_arguments(step, identifier):
    arguments = json.loads(json.dumps(step.get("args", {})).replace("$", identifier))
    if "idempotencyKey" in arguments:
        arguments["idempotencyKey"] = identifier + arguments["idempotencyKey"]
    for check in arguments.get("checks", []):
        check.setdefault("identifier", identifier)
    if step["call"] == "reopen":
        arguments.setdefault("timeoutMs", 60_000)
    if "on" not in step and step["call"] not in WITHOUT_IDENTIFIER:
        arguments.setdefault("userId" if step["call"] in WITH_USER_ID else "identifier", identifier)
    return arguments

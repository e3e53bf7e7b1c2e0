"""Starts and stops server processes, and measures their CPU time."""

import contextlib
import os
import resource
import subprocess
from pathlib import Path

from . import Failure
from .wait import wait_for

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
STOP_TIMEOUT_S = 60


def run_program(command, timeout_s=None, environment=None, directory=None):
    """Runs a program with additional environment variables, and returns its standard output.

    Raises `Failure` if the program cannot start, times out or fails."""
    try:
        result = subprocess.run(
            [str(part) for part in command],
            cwd=directory,
            env=os.environ | (environment or {}),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failure(f"{command[0]}: {error}") from error
    if result.returncode != 0:
        output = (result.stderr.strip() or result.stdout.strip())[-500:]
        raise Failure(f"{command[0]} {command[1]} exited with code {result.returncode}: {output}")
    return result.stdout


class CpuMeter:
    """Measures CPU time since the meter was created. `pids` are the servers' process ids."""

    def __init__(self, pids):
        self.pids = pids
        self.before = self._read()

    def elapsed_s(self):
        """Returns the CPU seconds of the servers, of the load generators, and of the machine."""
        return [now - then for now, then in zip(self._read(), self.before, strict=True)]

    def _read(self):
        # Count this process and its exited children as the load generators.
        usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
        own_s = sum(usage.ru_utime + usage.ru_stime for usage in usages)
        ticks = Path("/proc/stat").read_text(encoding="ascii").split()[1:9]
        user, nice, system, _idle, _iowait, irq, softirq, steal = map(int, ticks)
        machine_s = (user + nice + system + irq + softirq + steal) / TICKS_PER_SECOND
        return _read_cpu_s(self.pids), own_s, machine_s


def _read_cpu_s(pids):
    """Returns the total CPU seconds (user and system) of `pids` and their child processes."""
    ticks = 0
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            # Split after the last ")", because the command name before it may contain spaces or
            # parentheses.
            fields = (process / "stat").read_bytes().rpartition(b")")[2].split()
            if int(process.name) in pids or int(fields[1]) in pids:
                ticks += sum(map(int, fields[11:15]))
    return ticks / TICKS_PER_SECOND


class Servers:
    """The server processes of one cluster, by node id.

    A method that takes `*nodes` acts on all nodes if none are given."""

    def __init__(self, directory):
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self.processes = {}

    def spawn(self, node, command, environment=None, before_exec=None):
        """Starts a node's process with additional environment variables, and logs its output."""
        with open(self._log(node), "ab") as log:
            try:
                self.processes[node] = subprocess.Popen(
                    [str(part) for part in command],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd=self.directory,
                    env=os.environ | (environment or {}),
                    # Shield the server from Ctrl-C, so that this program can stop it cleanly.
                    start_new_session=True,
                    preexec_fn=before_exec,
                )
            except OSError as error:
                raise Failure(f"{command[0]} failed to start: {error}") from error

    def _select(self, nodes):
        return [process for node, process in self.processes.items() if not nodes or node in nodes]

    def pids(self, *nodes):
        return [process.pid for process in self._select(nodes)]

    def is_running(self, node):
        return node in self.processes and self.processes[node].poll() is None

    def check_alive(self, *nodes):
        """Raises `Failure` if a node has exited. The message quotes that node's last log lines."""
        for node in nodes or self.processes:
            if (code := self.processes[node].poll()) is not None:
                raise Failure(f"node {node} exited with code {code}{self.log_tail(node)}")

    def wait_until(self, condition, timeout_s, description):
        """Waits until `condition()` is true. Fails at the deadline, or as soon as a node exits."""
        wait_for(
            description, lambda: self.check_alive() or condition(), timeout_s, retry_on=(OSError,)
        )

    def kill(self, *nodes):
        """Sends SIGKILL to the given nodes at once, and then waits for them to exit."""
        for process in self._select(nodes):
            process.kill()
        for process in self._select(nodes):
            process.wait()

    def terminate(self, *nodes):
        """Sends SIGTERM to the given nodes, and kills those that do not exit in time."""
        for process in self._select(nodes):
            process.terminate()
        for process in self._select(nodes):
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(STOP_TIMEOUT_S)
        self.kill(*nodes)

    def data(self, node):
        return self.directory / f"node{node}"

    def _log(self, node):
        return self.directory / f"node{node}.log"

    def log_sizes(self):
        """Returns each node's log size in bytes. Pass a size to `read_log` to get newer lines."""
        return {node: self._log(node).stat().st_size for node in self.processes}

    def read_log(self, node, offset=0):
        with open(self._log(node), "rb") as file:
            file.seek(offset)
            return file.read().decode(errors="replace")

    def log_tail(self, node):
        """Returns the last lines of a node's log, ready to append to an error message."""
        return "".join(f"\n  | {line}" for line in self.read_log(node).splitlines()[-5:])

"""The systems that tallykeep is compared with.

Each constructor starts its system, and waits until the system is ready.
docs/reference/benchmarks.md describes what each system guarantees."""

import os
import socket
import subprocess
from functools import partial

from load import wrk
from tallykeep_testing import ROOT
from tallykeep_testing.nodes import free_addresses
from tallykeep_testing.ports import free_port
from tallykeep_testing.processes import run_program

START_TIMEOUT_S = 60
# A lone PostgreSQL only serves queries. It gets a node's cache, and loads its rows without a log.
UNREPLICATED = ["--shared_buffers=256MB", "--wal_level=minimal", "--max_wal_senders=0"]


class Valkey:
    """A primary and two replicas, each of which syncs its log on every write."""

    def __init__(self, servers):
        self.servers = servers
        ports = [address.rpartition(":")[2] for address in free_addresses().values()]
        self.port = ports[0]
        self.url = f"redis://127.0.0.1:{self.port}"
        for port in ports:
            (servers.directory / port).mkdir()
            command = ["valkey-server", "--port", port, "--bind", "127.0.0.1", "--dir", port]
            command += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
            # By default, the primary waits 5 s before it starts replicating. Skip that wait.
            command += ["--repl-diskless-sync-delay", "0"]
            if port != self.port:
                command += ["--replicaof", "127.0.0.1", self.port]
            servers.spawn(port, command)
        servers.wait_until(
            lambda: self.send("INFO", "replication").count("state=online") == 2,
            START_TIMEOUT_S,
            "two replicas of Valkey",
        )

    def send(self, *command):
        return _run_client("valkey-cli", "-p", self.port, *command)


class Postgres:
    """A primary and two standbys. A commit waits until the primary and one standby have synced it."""

    def __init__(self, servers, environment=None, is_replicated=True):
        self.servers, port = servers, free_port()
        self.url = f"postgresql://postgres@127.0.0.1:{port}"
        # PostgreSQL refuses to run as root. A user namespace makes it appear to run as `nobody`,
        # while it keeps access to the data directories that root owns.
        user = ["unshare", "--map-user=nobody"] if os.getuid() == 0 else []
        serve = [*user, "postgres", "-h", "127.0.0.1", "-k", ""]
        create = [*user, "initdb", "-U", "postgres", "-E", "UTF8", "--no-locale"]
        run_program([*create, "-D", servers.data(1)])
        settings = ["--synchronous_standby_names=ANY 1 (*)"] if is_replicated else UNREPLICATED
        servers.spawn(1, [*serve, "-D", servers.data(1), "-p", port, *settings], environment)
        servers.wait_until(lambda: self.send("select 1"), START_TIMEOUT_S, "PostgreSQL starts")
        if not is_replicated:
            return
        for node in (2, 3):
            run_program(["pg_basebackup", "-d", self.url, "-D", servers.data(node), "-Rcfast"])
            servers.spawn(node, [*serve, "-D", servers.data(node), "-p", free_port()], environment)
        standbys = "select count(*) from pg_stat_replication where sync_state = 'quorum'"
        servers.wait_until(lambda: self.send(standbys) == "2", START_TIMEOUT_S, "two standbys")

    def send(self, sql):
        return _run_client("psql", "-XAt", "-c", sql, self.url)


class Workerd:
    """A Durable Object rate limiter in one workerd process, with one SQLite file per object."""

    def __init__(self, servers):
        self.servers = servers
        port = free_port()
        address = f"127.0.0.1:{port}"
        config = ROOT / "tools/compare/applications/workerd/config.capnp"
        command = [self.program(), "serve", config]
        command += [
            f"--socket-addr=http={address}",
            f"--directory-path=objects={servers.directory}",
        ]
        servers.spawn(1, command)
        connect = partial(socket.create_connection, ("127.0.0.1", port))
        servers.wait_until(connect, START_TIMEOUT_S, "workerd listens")
        # Give workerd its best case. With only 100 objects, all their SQLite files stay open. With
        # a one-day window, no cleanup alarm fires during the benchmark.
        self.load = wrk([address], "check", identifiers=100, window_ms=24 * 60 * 60 * 1000)

    @staticmethod
    def program():
        """Returns the path of the workerd binary, bypassing npm's wrapper script."""
        return next(ROOT.glob("clients/js/node_modules/@cloudflare/workerd-*/bin/workerd"))


def _run_client(*command):
    """Runs a command-line client, and returns its standard output. Ignores the exit code."""
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()

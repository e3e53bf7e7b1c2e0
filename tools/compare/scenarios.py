"""What is measured. A scenario starts its systems, and gives pairs of a system and a load for it.

The loads that are compared with each other are neighbours, so that they meet the same machine."""

import json
import os

import apart
from load import BATCH_CHECKS, Application, Load, pipelines, wrk
from machine import first_line
from nodes import Nodes, free_addresses
from peers import Etcd, Valkey, Workerd
from processes import Servers
from run import ROOT

CALLERS = (1, 16, 256)
# Batches in flight.
BATCHES = 24
APART_CALLERS = 48
# The loads that the ratios and README.md refer to.
OURS = "tallykeep"
OURS_ASYNCIO = "tallykeep, asyncio"
IOREDIS = "ioredis"
IOREDIS_WAITAOF = "ioredis with `WAITAOF`"
REDIS_PY = "redis-py"
REDIS_PY_ASYNCIO = "redis-py, asyncio"
REDIS_PY_WAITAOF = "redis-py, asyncio, with `WAITAOF`"
CHECK = "`/check`"
CHECK_KEY = "`/check` with a key"


class Stage:
    """Starts the systems and applications of a scenario, and has `stack` end them."""

    def __init__(self, options, directory, stack):
        self.options = options
        self.directory = directory
        self.stack = stack

    def servers(self, name):
        servers = Servers(self.directory / name)
        self.stack.callback(servers.kill)
        return servers

    def nodes(self, tls=False, relay=None):
        directory = self.directory / ("tls" if tls else "plain")
        nodes = Nodes(self.options.binary, directory, free_addresses(), relay)
        self.stack.callback(nodes.kill)
        if tls:
            nodes.secure()
        nodes.configure()
        nodes.start()
        return nodes

    def node(self, client, addresses, environment=None):
        program = self.options.node_application / "application.mjs"
        return self._application(["node", program, client, *addresses], environment or {})

    def python(self, client, addresses):
        program = ROOT / "tools/compare/applications/application.py"
        return self._application([self.options.python, program, client, *addresses], {})

    def _application(self, command, environment):
        application = Application(command, os.environ | environment)
        self.stack.callback(application.kill)
        return application


def node(stage):
    plain, secured, valkey = stage.nodes(), stage.nodes(tls=True), Valkey(stage.servers("valkey"))
    token = secured.directory / "application.token"
    secured.command("tokens", "create", "application", "--scope", "check", "--to", token)
    access = {"TALLYKEEP_TOKEN": token.read_text().strip(), "NODE_EXTRA_CA_CERTS": str(secured.ca)}
    applications = [
        (
            "tallykeep, with TLS and a token",
            secured,
            stage.node("tallykeep", secured.urls(), access),
        ),
        (OURS, plain, stage.node("tallykeep", plain.urls())),
        (IOREDIS_WAITAOF, valkey, stage.node("ioredis-waitaof", [valkey.url])),
        (IOREDIS, valkey, stage.node("ioredis", [valkey.url])),
    ]
    # From many to few: after many callers, the JIT compiler has done its work.
    for callers in reversed(CALLERS):
        for name, system, application in applications:
            yield system, Load(name, callers, application.run)


def python(stage):
    nodes, valkey = stage.nodes(), Valkey(stage.servers("valkey"))
    ours = stage.python("tallykeep-asyncio", nodes.urls())
    theirs = stage.python("redis-asyncio", [valkey.url])
    waiting = stage.python("redis-asyncio-waitaof", [valkey.url])
    yield valkey, Load(REDIS_PY_WAITAOF, 256, waiting.run)
    for callers in (256, 1):
        yield nodes, Load(OURS_ASYNCIO, callers, ours.run)
        yield valkey, Load(REDIS_PY_ASYNCIO, callers, theirs.run)
    yield nodes, Load(OURS, 1, stage.python("tallykeep", nodes.urls()).run)
    yield valkey, Load(REDIS_PY, 1, stage.python("redis", [valkey.url]).run)


def server(stage):
    nodes, valkey = stage.nodes(), Valkey(stage.servers("valkey"))
    etcd, workerd = Etcd(stage.servers("etcd")), Workerd(stage.servers("workerd"))
    addresses = list(nodes.http.values())
    nodes.command("policy", "put", "bench/user", "1000000000/60s")
    batch = f"`/check/batch` of {BATCH_CHECKS}, with a key"
    pipeline = f"Valkey, pipelines of {BATCH_CHECKS}"
    yield nodes, Load(CHECK, 256, wrk(addresses, "check"))
    yield nodes, Load(CHECK_KEY, 256, wrk(addresses, "keyed"))
    yield nodes, Load(f"{CHECK}, 95 % denied", 256, wrk(addresses, "refused"), refused=True)
    yield workerd, Load(f"workerd, {CHECK}", 16, workerd.load)
    yield nodes, Load(batch, BATCHES, wrk(addresses, "batch"))
    yield valkey, Load(f"{pipeline} with `WAITAOF`", BATCHES, pipelines(valkey, waitaof=True))
    yield valkey, Load(pipeline, BATCHES, pipelines(valkey, waitaof=False))
    yield nodes, Load("Envoy's gRPC", 256, stage.node("envoy", nodes.urls()).run)
    at_leader = [f"http://{etcd.http[etcd.leader()]}"]
    yield etcd, Load("etcd, a put by gRPC", 256, stage.node("etcd", at_leader).run)
    yield nodes, Load("`/log`", 256, wrk(addresses, "log"))


def nodes_apart(stage):
    relay = apart.relay(stage.servers("relays"))
    nodes, etcd = stage.nodes(relay=relay), Etcd(stage.servers("etcd"), relay)
    for where, at_leader in (("at the leader", True), ("at a follower", False)):
        for name, system, send in ((OURS, nodes, apart.check), ("etcd", etcd, apart.put)):
            run = apart.load(system, send, at_leader)
            yield system, Load(f"{name} {where}", APART_CALLERS, run)


SCENARIOS = {"node": node, "python": python, "server": server, "apart": nodes_apart}


def versions(options):
    """Of the programs that the scenarios run."""
    ioredis = options.node_application / "node_modules/ioredis/package.json"
    redis_py = first_line([options.python, "-c", "import redis; print(redis.__version__)"])
    return {
        "Node": f"{first_line(['node', '--version'])},"
        f" ioredis {json.loads(ioredis.read_text())['version']}",
        "Python": f"{first_line([options.python, '--version']).split()[-1]}, redis-py {redis_py}",
        "Valkey": first_line(["valkey-server", "--version"]).partition("v=")[2].split()[0],
        "etcd": first_line(["etcd", "--version"]).split()[-1],
        "workerd": first_line([Workerd.program(), "--version"]).split()[-1],
    }

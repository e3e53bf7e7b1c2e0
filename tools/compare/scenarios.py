"""What is measured. A scenario starts its systems, and yields the loads for them.

The loads that are compared with each other are neighbours, so that they meet the same machine."""

import contextlib
import json
import os
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import apart
from load import BATCH_CHECKS, IDENTIFIERS, Application, Load, compare, pipelines, wrk
from machine import first_line
from nodes import Nodes, free_addresses
from peers import Etcd, Postgres, Valkey, Workerd
from processes import Failure, Servers
from reading import Connection
from run import ROOT

CALLERS = (1, 16, 256)
# Batches in flight.
BATCHES = 24
APART_CALLERS = 48
# The credits of each customer, and those that a request of application.mjs spends.
GRANT, PRICE = 10**10, 7
# The loads that README.md refers to.
OURS = "tallykeep"
OURS_ASYNCIO = "tallykeep, asyncio"
IOREDIS = "ioredis"
IOREDIS_WAITAOF = "ioredis with `WAITAOF`"
REDIS_PY = "redis-py"
REDIS_PY_ASYNCIO = "redis-py, asyncio"
REDIS_PY_WAITAOF = "redis-py, asyncio, with `WAITAOF`"


class Stage:
    """Starts the systems and applications of a scenario, and has `stack` end them."""

    def __init__(self, options, directory, stack):
        self.options = options
        self.directory = directory
        self.stack = stack
        # Functions that verify the systems' state after the last round.
        self.checks = []

    def servers(self, name):
        servers = Servers(self.directory / name)
        # A killed PostgreSQL would leave its shared memory behind.
        self.stack.callback(servers.terminate)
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
        program = self.options.output / "node/application.mjs"
        return self._application(["node", program, client, *addresses], environment or {})

    def python(self, client, addresses):
        program = ROOT / "tools/compare/applications/application.py"
        python = self.options.output / "python/bin/python"
        return self._application([python, program, client, *addresses], {})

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
        (f"{OURS}, with TLS and a token", secured, stage.node("tallykeep", secured.urls(), access)),
        (OURS, plain, stage.node("tallykeep", plain.urls())),
        (IOREDIS_WAITAOF, valkey.servers, stage.node("ioredis-waitaof", [valkey.url])),
        (IOREDIS, valkey.servers, stage.node("ioredis", [valkey.url])),
    ]
    # From many to few: after many callers, the JIT compiler has done its work.
    for callers in reversed(CALLERS):
        for name, servers, application in applications:
            yield Load(name, servers, callers, application.run)


def python(stage):
    nodes, valkey = stage.nodes(), Valkey(stage.servers("valkey"))
    ours = stage.python("tallykeep-asyncio", nodes.urls())
    theirs = stage.python("redis-asyncio", [valkey.url])
    waiting = stage.python("redis-asyncio-waitaof", [valkey.url])
    yield Load(REDIS_PY_WAITAOF, valkey.servers, 256, waiting.run)
    for callers in (256, 1):
        yield Load(OURS_ASYNCIO, nodes, callers, ours.run)
        yield Load(REDIS_PY_ASYNCIO, valkey.servers, callers, theirs.run)
    yield Load(OURS, nodes, 1, stage.python("tallykeep", nodes.urls()).run)
    yield Load(REDIS_PY, valkey.servers, 1, stage.python("redis", [valkey.url]).run)


def credits(stage):
    """Yields each load twice: for tallykeep, and then for PostgreSQL."""
    nodes, postgres = stage.nodes(), Postgres(stage.servers("postgres"))
    nodes.command("policy", "put", "plan", "tokens=0/month,metered")
    _post_for_customers(nodes, "/grants", id="purchase", limit="tokens", amount=GRANT)
    postgres.send(
        f"""create table wallet (id text primary key, balance bigint);
        create table hold (id bigserial primary key, wallet text, amount bigint);
        insert into wallet select 'user-' || i - 1, {GRANT} from generate_series(1, {IDENTIFIERS}) i;
        analyze wallet"""
    )
    sellers = {"tallykeep": [], "PostgreSQL": []}
    for client, work in (("debit", "debit"), ("reserve", "reservation and commit")):
        sellers["tallykeep"].append(ours := stage.node(f"tallykeep-{client}", nodes.urls()))
        sellers["PostgreSQL"].append(theirs := stage.node(f"postgres-{client}", [postgres.url]))
        # The requests of one customer compete for one balance.
        for count, callers in ((IDENTIFIERS, 256), (1, 256), (IDENTIFIERS, 1)):
            whom = "one customer" if count == 1 else "many customers"
            for servers, application in ((nodes, ours), (postgres.servers, theirs)):
                run = partial(application.run, identifiers=count)
                yield Load(f"{work}, {whom}", servers, callers, run)

    def check_balances():
        responses = _post_for_customers(nodes, "/check", cost={"tokens": 0})
        left = {
            "tallykeep": sum(response["balance"] for response in responses),
            "PostgreSQL": int(postgres.send("select sum(balance) from wallet")),
        }
        for system, applications in sellers.items():
            spent = PRICE * sum(application.requests for application in applications)
            if (gone := IDENTIFIERS * GRANT - left[system]) != spent:
                raise Failure(f"{system}: {gone} credits are gone, but {spent} were spent")

    stage.checks.append(check_balances)


def _post_for_customers(nodes, path, **fields):
    """Sends a request for each customer, and returns the responses."""

    def post(number):
        body = json.dumps({"type": "plan", "identifier": f"user-{number}"} | fields)
        with contextlib.closing(Connection(nodes.http[1])) as connection:
            return json.loads(connection.post(path, body.encode())[1])

    with ThreadPoolExecutor(32) as threads:
        return list(threads.map(post, range(IDENTIFIERS)))


def server(stage):
    nodes, valkey = stage.nodes(), Valkey(stage.servers("valkey"))
    etcd, workerd = Etcd(stage.servers("etcd")), Workerd(stage.servers("workerd"))
    addresses = list(nodes.http.values())
    nodes.command("policy", "put", "bench/user", "1000000000/60s")
    batch = f"`/check/batch` of {BATCH_CHECKS}, with a key"
    pipeline = f"Valkey, pipelines of {BATCH_CHECKS}"
    yield Load("`/check`", nodes, 256, wrk(addresses, "check"))
    yield Load("`/check` with a key", nodes, 256, wrk(addresses, "keyed"))
    yield Load("`/check`, 95 % denied", nodes, 256, wrk(addresses, "refused"), refused=True)
    yield Load("workerd, `/check`", workerd.servers, 16, workerd.load)
    yield Load(batch, nodes, BATCHES, wrk(addresses, "batch"))
    yield Load(f"{pipeline} with `WAITAOF`", valkey.servers, BATCHES, pipelines(valkey, True))
    yield Load(pipeline, valkey.servers, BATCHES, pipelines(valkey, False))
    yield Load("Envoy's gRPC", nodes, 256, stage.node("envoy", nodes.urls()).run)
    at_leader = [f"http://{etcd.http[etcd.leader()]}"]
    yield Load("etcd, a put by gRPC", etcd.servers, 256, stage.node("etcd", at_leader).run)
    yield Load("`/log`", nodes, 256, wrk(addresses, "log"))


def distant(stage):
    relay = apart.relay(stage.servers("relays"))
    nodes, etcd = stage.nodes(relay=relay), Etcd(stage.servers("etcd"), relay)
    for where, at_leader in (("at the leader", True), ("at a follower", False)):
        ours = apart.load(nodes, apart.check, at_leader)
        theirs = apart.load(etcd, apart.put, at_leader)
        yield Load(f"{OURS} {where}", nodes, APART_CALLERS, ours)
        yield Load(f"etcd {where}", etcd.servers, APART_CALLERS, theirs)


SCENARIOS = {it.__name__: it for it in (node, python, credits, server, distant)}


def measure(options, directory):
    """Returns the rows of `compare` for each scenario. Its systems run only meanwhile."""
    results = {}
    for name in options.only or SCENARIOS:
        (directory / name).mkdir()
        with contextlib.ExitStack() as stack:
            stage = Stage(options, directory / name, stack)
            results[name] = compare(list(SCENARIOS[name](stage)), options)
            for check in stage.checks:
                check()
    return results


def describe(options):
    """Returns the versions of the programs that the scenarios run."""
    packages = json.loads((options.output / "node/package.json").read_text())["dependencies"]
    python = options.output / "python/bin/python"
    redis_py = first_line([python, "-c", "import redis; print(redis.__version__)"])
    libraries = f"ioredis {packages['ioredis']}, pg {packages['pg']}"
    return {
        "Node": f"{first_line(['node', '--version'])}, {libraries}",
        "Python": f"{first_line([python, '--version']).split()[-1]}, redis-py {redis_py}",
        "Valkey": first_line(["valkey-server", "--version"]).partition("v=")[2].split()[0],
        "PostgreSQL": first_line(["postgres", "--version"]).split()[-1],
        "etcd": first_line(["etcd", "--version"]).split()[-1],
        "workerd": first_line([Workerd.program(), "--version"]).split()[-1],
    }

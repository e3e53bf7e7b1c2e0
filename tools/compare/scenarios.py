"""The scenarios that compare loads. Each starts its systems, and yields the loads to run on them.

Loads that are compared with each other run consecutively, so that conditions are similar."""

import contextlib
import json
import os
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial

import arrivals
import fill
from load import BATCH_CHECKS, IDENTIFIERS, PRICE, Application, Disk, Load, pipelines, wrk
from nodes import Nodes
from peers import Postgres, Valkey, Workerd
from reading import Connection
from report import figure
from tallykeep_testing import ROOT, Failure
from tallykeep_testing.machine import first_line
from tallykeep_testing.nodes import free_addresses
from tallykeep_testing.processes import Servers
from tallykeep_testing.run import say

CALLERS = (1, 16, 256)
# The number of concurrent batch requests.
BATCHES = 24
ATOMIC_CALLERS = 64
# The credits with which each customer starts.
GRANT = 10**10
# The names of the workloads that appear in the benchmark table of README.md.
OURS = "tallykeep from Node"
IOREDIS = "ioredis"
IOREDIS_WAITAOF = "ioredis with `WAITAOF`"


class Testbed:
    """Starts the systems and applications of a scenario, and registers their cleanup with `stack`."""

    def __init__(self, options, directory, stack):
        self.options = options
        self.directory = directory
        self.stack = stack
        # Functions that verify the systems' state after the last round.
        self.checks = []
        # The results of a scenario that compares no loads, by label.
        self.figures = {}

    def record(self, label: str, value: float) -> None:
        self.figures[label] = value
        say(f"{label}: {figure(value)}")

    @cached_property
    def disk(self):
        return Disk(self.directory)

    def servers(self, name):
        servers = Servers(self.directory / name)
        # Stop the servers with SIGTERM, because a killed PostgreSQL would leak its shared memory.
        self.stack.callback(servers.terminate)
        return servers

    def create_nodes(self, name="plain", relay=None, binary=None, count=3):
        """Returns nodes that are neither configured nor started."""
        binary = binary or self.options.binary
        nodes = Nodes(binary, self.directory / name, free_addresses(count), relay)
        self.stack.callback(nodes.kill)
        return nodes

    def nodes(self, name="plain", tls=False, binary=None, count=3, environment=None):
        nodes = self.create_nodes(name, binary=binary, count=count)
        if tls:
            nodes.secure()
        nodes.configure()
        nodes.start(environment)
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


def checks(testbed):
    plain, secured, valkey = (
        testbed.nodes(),
        testbed.nodes("tls", tls=True),
        Valkey(testbed.servers("valkey")),
    )
    token = secured.directory / "application.token"
    secured.command("tokens", "create", "application", "--scope", "check", "--to", token)
    access = {"TALLYKEEP_TOKEN": token.read_text().strip(), "NODE_EXTRA_CA_CERTS": str(secured.ca)}
    applications = [
        (OURS, plain, testbed.node("tallykeep", plain.urls())),
        ("with TLS and a token", secured, testbed.node("tallykeep", secured.urls(), access)),
        (IOREDIS, valkey.servers, testbed.node("ioredis", [valkey.url])),
        (IOREDIS_WAITAOF, valkey.servers, testbed.node("ioredis-waitaof", [valkey.url])),
        ("tallykeep from asyncio", plain, testbed.python("tallykeep-asyncio", plain.urls())),
        ("redis-py", valkey.servers, testbed.python("redis-asyncio", [valkey.url])),
    ]
    # Run the largest load first, so that it warms up the JIT compiler for the smaller ones.
    for callers in reversed(CALLERS):
        for name, servers, application in applications:
            # An idle replica reports its syncs once a second, so a lone WAITAOF would measure that.
            if (name, callers) != (IOREDIS_WAITAOF, 1):
                yield Load(name, servers, callers, application.run)


def grant_credits(nodes, customers):
    """Creates the policy `plan`, which allows only credits, and grants some to each customer."""
    nodes.command("policy", "put", "plan", "tokens=0/month,metered")
    grant = {"type": "plan", "id": "purchase", "limit": "tokens", "amount": GRANT}
    fill.post_each(nodes, "/grants", grant, range(customers))


def _create_wallets(postgres):
    postgres.send(
        f"""create table wallet (id text primary key, balance bigint);
        create table hold (id bigserial primary key, wallet text, amount bigint);
        insert into wallet select 'user-' || i - 1, {GRANT} from generate_series(1, {IDENTIFIERS}) i;
        analyze wallet"""
    )


def random_arrivals(testbed):
    """Yields each load twice: for tallykeep, and then for PostgreSQL."""
    nodes = testbed.nodes(environment=testbed.disk.environment)
    postgres = Postgres(testbed.servers("postgres"), testbed.disk.environment)
    grant_credits(nodes, IDENTIFIERS)
    _create_wallets(postgres)
    systems = arrivals.Tallykeep(nodes), arrivals.Postgres(postgres)
    for pair in zip(*(arrivals.loads(system, testbed.disk) for system in systems), strict=True):
        yield from pair


def credits(testbed):
    """Yields each load twice: for tallykeep, and then for PostgreSQL."""
    nodes, postgres = testbed.nodes(), Postgres(testbed.servers("postgres"))
    grant_credits(nodes, IDENTIFIERS)
    _create_wallets(postgres)
    applications_by_system = {"tallykeep": [], "PostgreSQL": []}
    for client, operation in (("debit", "debit"), ("reserve", "reservation")):
        applications_by_system["tallykeep"].append(
            ours := testbed.node(f"tallykeep-{client}", nodes.urls())
        )
        applications_by_system["PostgreSQL"].append(
            theirs := testbed.node(f"postgres-{client}", [postgres.url])
        )
        # The single-customer case measures contention, because all its requests update one balance.
        for case, count, callers in (
            ("256 callers", IDENTIFIERS, 256),
            ("one customer", 1, 256),
            ("one caller", IDENTIFIERS, 1),
        ):
            for servers, application in ((nodes, ours), (postgres.servers, theirs)):
                run = partial(application.run, identifiers=count)
                yield Load(f"{operation}, {case}", servers, callers, run)

    def check_balances():
        balances = {
            "tallykeep": sum_balances(nodes),
            "PostgreSQL": int(postgres.send("select sum(balance) from wallet")),
        }
        for system, applications in applications_by_system.items():
            spent = PRICE * sum(application.requests for application in applications)
            if (debited := IDENTIFIERS * GRANT - balances[system]) != spent:
                raise Failure(f"{system}: {debited} credits were debited, but {spent} were spent")

    testbed.checks.append(check_balances)


def batching(testbed):
    """Yields pairs of an ordinary call and one that must be batched as well."""
    nodes = testbed.nodes(environment=testbed.disk.environment)
    grant_credits(nodes, IDENTIFIERS)
    for language, start in (("Node", testbed.node), ("asyncio", testbed.python)):
        for name, client in (("debits", "debit"), ("debits with own keys", "keyed-debit")):
            application = start(f"tallykeep-{client}", nodes.urls())
            load = Load(f"{name}, {language}", nodes, 256, application.run)
            yield testbed.disk.slow_down(load, delay_ms=5)
        for name, client in (("two checks", "two-checks"), ("`checkAll` of two", "check-all")):
            application = start(f"tallykeep-{client}", nodes.urls())
            yield Load(f"{name}, {language}", nodes, ATOMIC_CALLERS, application.run)


def sum_balances(nodes):
    """Returns the credits that the customers of `grant_credits` have left."""

    def read_balance(number):
        body = json.dumps({"type": "plan", "identifier": f"user-{number}", "cost": {"tokens": 0}})
        with contextlib.closing(Connection(nodes.http[1])) as connection:
            return json.loads(connection.post("/check", body.encode())[1])["balance"]

    with ThreadPoolExecutor(32) as threads:
        return sum(threads.map(read_balance, range(IDENTIFIERS)))


def server(testbed):
    nodes, valkey = testbed.nodes(), Valkey(testbed.servers("valkey"))
    workerd = Workerd(testbed.servers("workerd"))
    addresses = list(nodes.http.values())
    nodes.command("policy", "put", "bench/user", "1000000000/60s")
    batch = f"`/check/batch` of {BATCH_CHECKS}"
    pipeline = f"Valkey, pipelines of {BATCH_CHECKS}"
    yield Load("`/check`", nodes, 256, wrk(addresses, "check"))
    yield Load("`/check` with a key", nodes, 256, wrk(addresses, "keyed"))
    yield Load("workerd, `/check`", workerd.servers, 16, workerd.load)
    yield Load(batch, nodes, BATCHES, wrk(addresses, "batch"))
    yield Load(f"{pipeline}, `WAITAOF`", valkey.servers, BATCHES, pipelines(valkey, True))
    yield Load(pipeline, valkey.servers, BATCHES, pipelines(valkey, False))
    yield Load("Envoy's gRPC", nodes, 256, testbed.node("envoy", nodes.urls()).run)
    yield Load("`/log`", nodes, 256, wrk(addresses, "log"))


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
        "workerd": first_line([Workerd.program(), "--version"]).split()[-1],
    }

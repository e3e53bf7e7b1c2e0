"""Simulates the passing of a year, and the routine operations of each month."""

import contextlib
from collections import namedtuple
from datetime import UTC, date, datetime, timedelta

from applications import Shop, Visitors, Worker, read_token
from auditor import Auditor, Witness
from operations import Operator
from tallykeep_testing.hosts import wait_until
from world import NAMES, list_backups, read_backup_time, read_incarnation

YEAR = date.today().year + 1
RETENTION = timedelta(days=30)
ALLOWANCE = 100
# The credits that each customer buys per month. The customer "tiny" exhausts them.
CREDITS = {"acme": 20_000, "tiny": 60}
SCOPES = {"worker": ["check", "log"], "shop": ["check", "log", "billing"]}

# Describes the data lost in a restore. `log` names the affected audit log, and `recorded_size` is
# the last size of that log that the auditor saw.
Loss = namedtuple("Loss", "backup_time time log recorded_size")


class Month(namedtuple("Month", "start end")):
    @property
    def first_day(self):
        return self.start.date()

    @property
    def last_day(self):
        return self.end.date() - timedelta(days=1)

    def at(self, day):
        """Returns 09:00 on the given day of this month."""
        return self.start.replace(day=day, hour=9)

    def includes(self, time):
        return self.start <= time < self.end


STARTS = [datetime(YEAR + index // 12, index % 12 + 1, 1, tzinfo=UTC) for index in range(13)]
MONTHS = [Month(*bounds) for bounds in zip(STARTS, STARTS[1:], strict=False)]


def read_time(time_ms):
    return datetime.fromtimestamp(time_ms / 1000, UTC)


class Year:
    """The simulated deployment: a cluster, two applications, a witness server and an auditor."""

    def __init__(self, world, token_lifetime):
        self.world, self.held, self.erased, self.loss = world, None, set(), None
        outside = world.add_client()
        self.witness = Witness(outside)
        self.operator = operator = Operator(world, self.witness)
        operator.install()
        self.incarnation = read_incarnation(wait_until("there is a backup", list_backups)[0])
        operator.run(f"tallykeep policy put shop tokens={ALLOWANCE}/month,metered")
        ca = operator.run("cat /etc/tallykeep/ca.crt")
        self.auditor = Auditor(outside, operator.create_token("auditor", ["verify"]), ca)
        expiry = f"--expires-in {token_lifetime.days}days"
        urls = {name: operator.create_token(name, SCOPES[name], expiry) for name in SCOPES}
        self.worker = Worker(world.add_client(), urls["worker"], ca)
        self.shop = Shop(world.add_client(), urls["shop"])
        self.visitors = Visitors(world, self.worker, self.shop)

    def skip_to(self, time):
        """Advances the hosts' wall clock and the cluster's own clock to `time`."""
        with self.visitors.pause():
            is_witnessed = self.witness.is_running
            if is_witnessed:
                self.witness.stop()
            self.world.clock.set(time.timestamp())
            self.operator.set_clock()
            if is_witnessed:
                self.witness.start()
            self.operator.confirm_clock()

    @contextlib.contextmanager
    def simulate_month(self, month):
        """Sells credits on the 1st, runs the `with` body on the 15th, and then audits the month."""
        for customer, amount in CREDITS.items():
            self.shop.sell(customer, f"payment-{month.first_day}", amount)
        self.visitors.wait_for_visits()
        self.skip_to(month.at(15))
        self.visitors.wait_for_visits()
        yield
        self.visitors.wait_for_visits()
        self.operator.wait_for_clean_status()
        if month == MONTHS[-1]:
            self.visitors.stop()
        self.skip_to(month.end + timedelta(hours=9))
        self.operator.wait_for_clean_status()
        self._wait_for_expiry()
        assert self.count_entries(month) > 0, "entries have expired early"
        self.auditor.keep_ledger()
        if not (self.loss and month.includes(self.loss.time)):
            self.auditor.wait_for_proof(month)
        self.world.report(f"{month.start:%B} is over")

    def _wait_for_expiry(self):
        def list_overdue():
            # Allow one extra day, because entries expire a whole day at a time.
            limit = self.world.clock.now() - RETENTION - timedelta(days=1)
            old = [time for time in self.list_entry_times() if time < limit]
            return [time for time in old if not (self.held and self.held.includes(time))]

        wait_until("entries have expired after 30 days", lambda: not list_overdue())

    def list_entry_times(self):
        """Returns the timestamps of the audit entries that are still stored in the cluster."""
        entries = self.operator.read_lines("tallykeep export --format ndjson")
        return [read_time(entry["timestamp"]) for entry in entries]

    def count_entries(self, month):
        return sum(map(month.includes, self.list_entry_times()))

    def list_own_backups(self):
        """Returns the backups of the cluster that was installed in January, the oldest first."""
        return [one for one in list_backups() if read_incarnation(one) == self.incarnation]

    def replace_tokens(self):
        self.operator.wait_for_finding("token_expires")
        for name, application in (("worker", self.worker), ("shop", self.shop)):
            url = self.operator.create_token(f"{name}-2", SCOPES[name])
            application.set_token(read_token(url))
        self.visitors.wait_for_visits()
        self.skip_to(self.world.clock.now() + timedelta(minutes=5))
        for name in SCOPES:
            self.operator.revoke_token(name)

    def place_hold(self, month):
        self.operator.place_hold(month)
        self.held = month

    def end_hold(self):
        self.operator.end_hold()
        self.held = None

    def erase(self, user):
        with self.visitors.pause():
            self.visitors.users.remove(user)
        self.world.report(f"{user} is erased")
        self.operator.erase(user)
        self.erased.add(user)

    def lose_all_machines(self, outage):
        """Destroys all machines, which loses the audit entries written since the last backup.

        The auditor first saves signed evidence of the log's size, so that it can detect the loss.
        """
        self.operator.wait_for_clean_status()
        self.visitors.wait_for_visits()
        today = self.world.clock.now().date()
        # Give the auditor evidence of the current size of today's audit log. The export makes the
        # cluster record that size in a separate log, the ledger, which the auditor then downloads.
        self.operator.run(f"tallykeep export --bundle --binding AUDIT_LOGGER --object {today}")
        events = [event["details"] for event in self.auditor.keep_ledger()]
        self.visitors.wait_for_visits()
        self.world.lose(*NAMES)
        (number,) = (event["shard"] for event in events if event.get("log") == str(today))
        heads = [event for event in events if "root" in event and event["shard"] == number]
        backup_time = read_backup_time(self.list_own_backups()[-1])
        self.loss = Loss(
            backup_time, self.world.clock.now(), f"{today}/{number}", heads[-1]["size"]
        )
        self.visitors.wait_for_visits(2)
        with self.visitors.pause():
            self.world.clock.set((self.loss.time + outage).timestamp())

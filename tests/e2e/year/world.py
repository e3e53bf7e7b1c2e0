"""Simulates machines, DNS, a shared directory and a wall clock, and injects faults into them."""

import shutil
import ssl
import time
from datetime import UTC, datetime
from pathlib import Path

from tallykeep_testing.fakeclock import FakeClock
from tallykeep_testing.hosts import DISK_SIZE, HOME, SHARED, Network

HERE = Path(__file__).parent
ARCHIVE, BACKUPS = SHARED / "archive", SHARED / "backups"
NAMES = [f"tally{number}.example.com" for number in (1, 2, 3)]


def read_incarnation(backup):
    return Path(backup).name.split("_")[2]


def read_backup_time(backup):
    return datetime.fromisoformat(Path(backup).name.split("_")[1])


def list_backups():
    """Returns the complete backups of all clusters in the shared folder, the oldest first."""
    complete = [path for path in BACKUPS.glob("*.tar") if not Path(f"{path}.partial").exists()]
    return sorted(complete, key=read_backup_time)


class Clock(FakeClock):
    """The fake wall clock that all hosts share. The test process itself uses the real clock."""

    def __init__(self):
        super().__init__(SHARED, HERE / "clock.c")

    def now(self):
        return datetime.fromtimestamp(self.read_s(), UTC)


class World(Network):
    def __init__(self, start):
        super().__init__()
        self.clock, self.started_s = Clock(), time.monotonic()
        self.clock.set(start.timestamp())
        self.clients = []
        # The machine to which each DNS name points.
        self.machines = {}

    def report(self, text):
        elapsed_s = time.monotonic() - self.started_s
        print(f"{elapsed_s:4.0f} s  {self.clock.now():%b %d %H:%M}  {text}", flush=True)

    def add_client(self):
        """Returns a new host that can resolve the DNS names of the cluster's machines."""
        self.clients.append(self.add_host(self.clock.environment()))
        self._publish_names()
        return self.clients[-1]

    def add_spare_machine(self):
        """Returns a new host that is ready to run a node, but belongs to no cluster yet.

        The host can write to the shared archive and backup directories."""
        machine = self.add_host(self.clock.environment())
        machine.prepare_for_node(is_in_memory=True)
        machine.run(f"install -d -m 0700 -o tallykeep -g tallykeep {ARCHIVE} {BACKUPS}")
        return machine

    def add_machine(self, name):
        """Returns a new machine for production, and points the DNS name to it."""
        machine = self.machines[name] = self.add_spare_machine()
        self._publish_names()
        return machine

    def _publish_names(self):
        records = "".join(f"{machine.address} {name}\n" for name, machine in self.machines.items())
        for client in self.clients:
            client.run(f"echo '{records}' >/etc/hosts.new; mv /etc/hosts.new /etc/hosts")

    def read_certificate(self, name):
        return ssl.get_server_certificate((self.machines[name].address, 7001), timeout=30)

    def lose(self, *names):
        self.report(f"permanently lost: {', '.join(names)}")
        for name in names:
            self.machines.pop(name).destroy()

    def switch_off(self, name):
        """Stops a machine's node without deleting its data, and returns the machine."""
        self.report(f"switched off: {name}")
        machine = self.machines.pop(name)
        machine.run("systemctl stop tallykeep")
        return machine

    def fill_disk(self, name):
        """Simulates a full disk by leaving 64 MiB free, far less than the node requires.

        The disk is a tmpfs, so it is shrunk instead of filled, to save memory."""
        self.report(f"the disk of {name} is full")
        machine = self.machines[name]
        used_bytes = shutil.disk_usage(f"{machine.root}{HOME}").used
        machine.run(f"mount -o remount,size={used_bytes + 2**26} {HOME}")

    def enlarge_disk(self, machine):
        machine.run(f"mount -o remount,size={DISK_SIZE} {HOME}")

    def corrupt_disk(self, name):
        """Stops the node, corrupts each of its SST files, and starts it again.

        Without the restart, the node could take a long time to read the corrupt bytes."""
        self.report(f"the disk of {name} is corrupt")
        machine = self.machines[name]
        machine.run("systemctl stop tallykeep")
        tables = list(Path(f"{machine.root}{HOME}/data/state").rglob("*.sst"))
        assert tables, "there is nothing to corrupt"
        for table in tables:
            with table.open("r+b") as file:
                file.write(b"corrupt!")
        machine.run("systemctl start tallykeep")

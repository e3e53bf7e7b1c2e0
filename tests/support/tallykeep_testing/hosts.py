"""Simulates hosts with Linux namespaces.

Each host has its own network, processes, /etc, /usr and /var. The hosts do not run systemd.
The calling process must run as root, in its own network namespace.
"""

import shutil
import subprocess
import tempfile
from pathlib import Path

from . import SNAPSHOT_LOG_BYTES
from .wait import wait_for

TIMEOUT_S = 180
BOOT = """
    for part in etc usr var; do
      mkdir $part $part.work
      mount -t overlay overlay -o lowerdir=/$part,upperdir=$part,workdir=$part.work /$part
    done
    mount -t tmpfs run /run
    echo && exec sleep infinity"""


def sh(script):
    subprocess.run(["bash", "-euc", script], check=True)


def wait_until(description, condition):
    """Polls until `condition()` is true. Fails at once if `condition` raises an exception."""
    return wait_for(description, condition, TIMEOUT_S, interval_s=0.2, retry_on=())


def create_switch():
    """Creates the network 10.0.0.0/24, which connects the hosts and this process."""
    sh("ip link add switch address 02:00:00:00:00:fe type bridge")
    sh("ip address add 10.0.0.254/24 dev switch; ip link set switch up")


class Host:
    """The host 10.0.0.`number`. Its commands run as root, in `folder`, with `environment`."""

    def __init__(self, number, environment):
        self.address, self.folder = f"10.0.0.{number}", Path(tempfile.mkdtemp())
        self.environment = {
            "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
            "TALLYKEEP__SNAPSHOT_LOG_BYTES": str(SNAPSHOT_LOG_BYTES),
            **environment,
        }
        unshare = "unshare --net --mount --pid --kill-child --mount-proc bash -euc".split()
        self.process = subprocess.Popen([*unshare, BOOT], cwd=self.folder, stdout=subprocess.PIPE)
        assert self.process.stdout.readline(), "the host did not start"
        self.pid = (
            Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().strip()
        )
        self.root = Path(f"/proc/{self.pid}/root")
        # This host may replace a destroyed host. Use a new link name, because the old link may
        # still exist. Reuse the MAC address, so that the other hosts' ARP caches stay valid.
        link, mac = f"v{self.pid}", f"02:00:00:00:00:{number:02x}"
        sh(f"ip link add {link} type veth peer name eth0 address {mac} netns {self.pid}")
        sh(f"ip link set {link} master switch up")
        self.run(
            f"ip link set lo up; ip address add {self.address}/24 dev eth0; ip link set eth0 up"
        )
        self.run("ip route add default via 10.0.0.254")

    def attempt(self, script):
        """Runs a script that may fail, and returns its `CompletedProcess`."""
        enter = f"nsenter --target {self.pid} --net --mount --pid --wd bash -euc".split()
        return subprocess.run(
            [*enter, script],
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )

    def run(self, script):
        """Runs a script that must succeed, and returns its output."""
        result = self.attempt(script)
        assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}{self.read_log()}"
        return result.stdout

    def read_log(self):
        """Returns the last 20 lines of the node's log, or an empty string if there is no log."""
        log = self.root / "var/lib/tallykeep/tallykeep.log"
        return "".join(log.read_text().splitlines(True)[-20:]) if log.exists() else ""

    def destroy(self):
        """Kills all processes of the host. Its files stay in `folder`."""
        self.process.kill()
        self.process.wait()
        self.process.stdout.close()

    def remove(self):
        self.destroy()
        shutil.rmtree(self.folder)

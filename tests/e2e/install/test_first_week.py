"""Follows the manual through an operator's first tasks, on simulated hosts with the package."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from tallykeep_testing import ROOT
from tallykeep_testing.hosts import Host, create_switch, sh, start_server, wait_until
from tallykeep_testing.manual import DOCS, find_command
from tallykeep_testing.markdown import code_blocks
from test_install import INIT, INSTALL, REPLACE, join_commands

HERE = Path(__file__).parent
NAMES = [f"tally{number}.example.com" for number in (1, 2, 3)]
BALANCER = "tally.example.com"
CERTIFICATE = "tls.md#use-your-companys-certificate"
CONFIG = "/etc/tallykeep/node.toml"
NEW_KEY = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"


def follow(host, section, words, replacements=None):
    return host.run(find_command(f"operations/{section}", words, replacements))


def list_findings(host):
    report = json.loads(host.attempt("tallykeep status --json").stdout)
    # The disks of the simulated hosts are the test machine's.
    return {finding["kind"] for finding in report["findings"]} - {"disk_filling", "disk_slow"}


def wait_until_healthy(host):
    wait_until("status has no findings", lambda: not list_findings(host))


class CompanyCa:
    """A company's CA. Each certificate has only DNS names, and a new intermediate certificate."""

    def __init__(self, folder):
        self.folder = folder
        self._create("company-root", "-addext keyUsage=keyCertSign")
        self.serial = 0

    def _create(self, name, options, subject=None):
        command = f"openssl req -x509 {NEW_KEY} -days 90 -subj /CN={subject or name} {options}"
        command += f" -keyout {name}.key -out {name}.crt"
        subprocess.run(command.split(), cwd=self.folder, check=True, capture_output=True)

    def issue(self, names, hosts):
        """Issues a certificate, and puts the files that the manual expects on `hosts`."""
        self.serial += 1
        root = "-CA company-root.crt -CAkey company-root.key -addext keyUsage=keyCertSign"
        self._create("issuer", root, f"issuer-{self.serial}")
        options = "-CA issuer.crt -CAkey issuer.key -addext basicConstraints=CA:false"
        options += f" -addext subjectAltName=DNS:{',DNS:'.join(names)}"
        self._create("company", options)
        with (self.folder / "company.crt").open("a") as chain:
            chain.write((self.folder / "issuer.crt").read_text())
        for host in hosts:
            for name in ("company.crt", "company.key", "company-root.crt"):
                shutil.copy(self.folder / name, host.folder)


class FirstWeek(unittest.TestCase):
    def setUp(self):
        create_switch()
        self.addCleanup(sh, "ip link delete switch")
        self.hosts, self.records = [], {}
        self.company = CompanyCa(Path(self.enterContext(tempfile.TemporaryDirectory())))

    def add_host(self):
        host = Host(len(self.hosts) + 1, {})
        self.hosts.append(host)
        self.addCleanup(host.remove)
        host.run("sed -i 's/^hosts:.*/hosts: files/' /etc/nsswitch.conf")
        self.point_names({})
        return host

    def add_machine(self):
        host = self.add_host()
        shutil.copy(os.environ["TALLYKEEP_DEB"], host.folder)
        # Indexing the manual pages would take longer than the rest of a test.
        host.run(f"rm -f /var/lib/man-db/auto-update; {INSTALL}")
        host.run(f"ln -sf {ROOT}/tests/support/systemctl.sh /usr/bin/systemctl")
        return host

    def point_names(self, hosts_by_name):
        self.records |= {name: host.address for name, host in hosts_by_name.items()}
        text = "".join(f"{address} {name}\n" for name, address in self.records.items())
        for host in self.hosts:
            if host.process.poll() is None:
                host.run(f"echo '127.0.0.1 localhost\n{text}' >/etc/new; mv /etc/new /etc/hosts")

    def form_cluster(self, machines, options=""):
        commands = join_commands(machines[0].run(f"{INIT.strip()} {options}"))
        for machine, command in zip(machines[1:], commands, strict=True):
            machine.run(command)
        machines[0].run("mv /etc/tallykeep/recovery.toml .")
        return machines

    def start_cluster(self, options=""):
        return self.form_cluster([self.add_machine() for _ in range(3)], options)

    def replace_first_machine(self, machines):
        machines.pop(0).destroy()
        machines.append(self.add_machine())
        (command,) = join_commands(machines[0].run(REPLACE))
        machines[-1].run(command)
        return machines[-1]

    @contextlib.contextmanager
    def sell(self, host, url):
        """Runs both applications, and asserts that the cluster has decided every one of their checks.

        Yields a function that waits until they have made progress."""
        programs = [
            f"{shutil.which('node')} {HERE}/seller.mjs",
            f"{sys.executable} -B {HERE}/seller.py",
        ]

        def count_checks(process):
            print(file=process.stdin, flush=True)
            report = json.loads(process.stdout.readline())
            self.assertEqual(report["errors"], [], process.args[-1][-30:])
            return report["counted"]

        def wait_for_progress():
            for process in processes:
                goal = count_checks(process) + 10
                wait_until("checks are counted", lambda p=process, n=goal: count_checks(p) >= n)

        with contextlib.ExitStack() as stack:
            commands = (f"TALLYKEEP_URL='{url.strip()}' exec {program}" for program in programs)
            processes = [stack.enter_context(host.start(command)) for command in commands]
            wait_for_progress()
            yield wait_for_progress
            wait_for_progress()

    def install_certificate(self, machine):
        follow(machine, CERTIFICATE, "chain.crt company.key")
        follow(machine, CERTIFICATE, "[tls.clients]")

    def start_balancer(self, host, program):
        """Starts nginx or HAProxy with the manual's configuration."""
        page = (DOCS / "operations/load-balancer.md").read_text()
        (config,) = code_blocks(page, program)
        if program == "nginx":
            paths = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
            paths = "".join(f"{name}_temp_path /run/{name};\n" for name in paths)
            config = f"daemon off; events {{}}\nhttp {{ access_log off;\n{paths}{config}}}\n"
            command = f"{os.environ['NGINX']} -e stderr -c $PWD/balancer.conf"
        else:
            root = Path(os.environ["HAPROXY_ROOT"])
            (libraries,) = root.glob("usr/lib/*-linux-gnu")
            command = f"LD_LIBRARY_PATH={libraries} {root}/usr/sbin/haproxy -f balancer.conf"
        (host.folder / "balancer.conf").write_text(config)
        start_server(host, command, 443, "balancer.log")

    def connect_through_balancer(self, machines, program):
        """Starts a load balancer. Returns its host, and a connection string for it."""
        host = self.add_host()
        self.point_names({BALANCER: host})
        self.company.issue([BALANCER], [host])
        shutil.copy(machines[0].folder / "etc/tallykeep/ca.crt", host.folder)
        shutil.copy(host.folder / "company-root.crt", machines[0].folder)
        follow(host, "load-balancer.md", "curl", {"10.0.0.1": machines[0].address})
        follow(host, "load-balancer.md", "tally.pem")
        self.start_balancer(host, program)
        url = follow(machines[0], "load-balancer.md", "tokens create")
        self.assertRegex(url, rf"@{BALANCER}\?ca=")
        return host, url

    def test_company_certificate_is_introduced_renewed_and_installed_on_a_replacement(self):
        machines = self.start_cluster(" ".join(f"--dns-name {name}" for name in NAMES))
        self.point_names(dict(zip(NAMES, machines, strict=True)))
        self.company.issue(NAMES, machines)
        shop = self.add_host()
        with self.sell(shop, follow(machines[0], CERTIFICATE, "both.crt")) as wait_for_progress:
            for machine in machines:
                self.install_certificate(machine)
                wait_for_progress()
        wait_until_healthy(machines[2])
        machines[1].run("tallykeep members list; tallykeep objects top; tallykeep backup one.tar")

        # 0.4.0 presented the company's certificate to a proxy that sends no server name.
        handshake = f"openssl s_client -connect {machines[0].address}:7001 -noservername"
        handshake += f" -CAfile company-root.crt -verify_hostname {NAMES[0]} -verify_return_error"
        machines[1].run(handshake)

        url = follow(machines[0], CERTIFICATE, "shop-3")
        self.assertNotIn("10.0.0.", url)
        # With another file for the CA, the command behaves as on a machine without a node.
        elsewhere = f"--endpoint https://{machines[0].address}:7001 --ca ca.crt --token-file token"
        machines[1].run(
            "cp /etc/tallykeep/operator.token token; sed '$G' /etc/tallykeep/ca.crt >ca.crt"
        )
        create = f"tallykeep tokens create remote --scope check --connection-string {elsewhere}"
        self.assertIn("cannot connect", machines[1].attempt(create).stderr)
        self.company.issue(NAMES, machines)
        for machine in machines:
            follow(machine, CERTIFICATE, "chain.crt company.key")
        for machine in machines:
            wait_until("the renewal", lambda m=machine: "new certificates are" in m.read_log())

        _, balanced_url = self.connect_through_balancer(machines, "nginx")
        with self.sell(shop, url), self.sell(shop, balanced_url):
            new = self.replace_first_machine(machines)
            wait_until_healthy(new)
            # This machine does not know the company's root yet, so only it would be reachable.
            self.point_names({NAMES[0]: new})
            create = "tallykeep tokens create early --scope check --connection-string"
            self.assertIn("cannot connect", new.attempt(create).stderr)
            self.company.issue(NAMES, [new])
            self.install_certificate(new)
        with self.sell(shop, re.sub(r"@.*\?", f"@{NAMES[0]}:7001?", url)):
            wait_until_healthy(new)

    def test_connection_string_works_if_only_the_certificate_knows_the_dns_name(self):
        machine = self.add_machine()
        machine.run("tallykeep init --nodes 1")
        self.company.issue(NAMES[:1], [machine])
        self.install_certificate(machine)
        # The root is among the system's CAs, instead of in the certificate's file.
        machine.run("cat company-root.crt >>/etc/ssl/certs/ca-certificates.crt")
        machine.run("cp company.crt /etc/tallykeep/chain.crt")
        create = "tallykeep tokens create {} --scope check --connection-string"
        self.assertIn("cannot connect", machine.attempt(create.format("early")).stderr)
        self.point_names({NAMES[0]: machine})
        created = machine.attempt(create.format("shop"))
        self.assertNotIn("Warning", created.stderr)
        with self.sell(self.add_host(), created.stdout):
            pass

    def test_health_check_removes_a_node_that_is_cut_off_from_the_others(self):
        machines = self.start_cluster()
        balancer, url = self.connect_through_balancer(machines, "haproxy")
        with self.sell(self.add_host(), url):
            for other in machines[:2]:
                machines[2].run(f"ip route add blackhole {other.address}")
            log = balancer.folder / "balancer.log"
            wait_until("the check fails", lambda: re.search("node3 is DOWN.*503", log.read_text()))
        page = f"curl -fsSL --cacert company-root.crt -H 'Accept: text/html' https://{BALANCER}"
        self.assertIn("<!doctype html>", balancer.run(page).lower())

    def test_data_directories_are_moved_without_an_outage(self):
        machines = self.start_cluster()
        url = machines[0].run("tallykeep tokens create shop --scope check --connection-string")
        with self.sell(self.add_host(), url) as wait_for_progress:
            for machine in machines:
                machine.run("mount -t tmpfs -o size=16g,mode=755 disk /srv")
                follow(machine, "package.md#move-the-data-directory", "mv ")
                wait_for_progress()
        wait_until_healthy(machines[0])
        machines[0].run("test ! -e /var/lib/tallykeep/data")

    def test_machine_is_replaced_after_the_operators_token_was_lost(self):
        machines = self.start_cluster()
        section = "tokens.md#replace-the-operators-token"
        for machine in machines:
            machine.run("rm /etc/tallykeep/operator.token")
        (sha256,) = re.findall("[0-9a-f]{64}", follow(machines[0], section, "tokens operator"))
        for machine in machines[1:]:
            shutil.copy(machines[0].folder / "new.token", machine.folder)
        for machine in machines:
            machine.run(f"""sed -i 's/^operator_sha256 = ./&"{sha256}", /' {CONFIG}""")
            follow(machine, section, "install -m")
        wait_until_healthy(machines[1])

        # An operator who moves the file into place leaves it readable only by root.
        machines[1].run("mv new.token /etc/tallykeep/operator.token; systemctl restart tallykeep")
        machines[1].run("tallykeep status --wait-ready 60s")
        self.assertIn("file_unreadable", list_findings(machines[2]))
        self.assertIn("operator.token", machines[1].attempt(REPLACE).stderr)
        follow(machines[1], "alerts.md#file_unreadable", "chgrp")
        wait_until_healthy(self.replace_first_machine(machines))

    def test_administrator_leaves_with_one_round_of_restarts_and_no_outage(self):
        machines = self.start_cluster()
        first, page = machines[0], "administrator-leaves.md"
        own = follow(first, "tokens.md#name-your-administrators", "tokens create").strip()
        query = find_command("operations/tokens.md#who-did-what", "query")
        self.assertIn("tokens.post", first.run(f"export TALLYKEEP_URL='{own}'\n{query}"))
        first.run("tallykeep tokens create shop --scope check; cp -r /etc/tallykeep old")

        follow(first, page, "certs init")
        for machine in machines[1:]:
            shutil.copytree(first.folder / "new", machine.folder / "new")
        for machine in machines:
            follow(machine, page, "cp new/both.crt")
        for machine in machines:
            wait_until("the reload", lambda m=machine: "new certificates are" in m.read_log())
        shop = self.add_host()
        with self.sell(shop, follow(first, page, "shop-2")) as wait_for_progress:
            for machine in machines:
                follow(machine, page, "systemctl stop")
                wait_for_progress()
            for machine in machines:
                follow(machine, page, "cp new/ca.crt")
        with self.sell(shop, follow(first, page, "shop-3")):
            follow(first, page, "tokens revoke")
            self.assertIn("tokens.delete", follow(first, page, "members list"))
            follow(first, page, "tallykeep backup")
            for machine in machines:
                follow(machine, page, "rm -r new")
                wait_until_healthy(machine)

        for machine in machines:
            members = f"tallykeep members list --endpoint https://{machine.address}:7001"
            new_ca, new_token = "/etc/tallykeep/ca.crt", "/etc/tallykeep/operator.token"
            first.run(f"{members} --ca {new_ca} --token-file {new_token}")
            for token in ("$(cat old/operator.token)", re.search(r"tk_\w+", own)[0]):
                rejected = first.attempt(f"{members} --ca {new_ca} --token {token}")
                self.assertIn("token", rejected.stderr)
                self.assertNotEqual(rejected.returncode, 0)
            machine.run(f"test $(grep -c BEGIN {new_ca}) = 1")
        first.run("! cmp -s old/ca.crt /etc/tallykeep/ca.crt || exit 1")
        self.assertIn(
            "another cluster", first.attempt("tallykeep config recovery-file recovery.toml").stderr
        )

        # The new recovery file restores the new backup.
        spare = self.add_machine()
        for name in ("recovery-new.toml", "new-secrets.tar"):
            shutil.copy(first.folder / name, spare.folder)
        spare.run(
            "tallykeep init --restore new-secrets.tar --drill --recovery-file recovery-new.toml --nodes 1"
        )
        self.assertIn("shop-3", spare.run("tallykeep tokens list"))

    def test_trial_with_two_voters_is_discarded_for_a_voter_and_a_standby(self):
        first, second = self.add_machine(), self.add_machine()
        created = first.attempt("tallykeep init --nodes 2")
        self.assertIn("two voters survive no failure", created.stdout)
        self.assertNotIn("limiter counts", created.stderr)
        second.run(*join_commands(created.stdout))
        for machine in (first, second):
            follow(machine, "package.md#start-again-or-uninstall", "rm -rf")

        (command,) = join_commands(follow(first, "install.md#two-machines", "init"))
        follow(second, "install.md#two-machines", "join 1", {"tk_…": command.split()[-1]})
        check = "tallykeep check alice --type api --limit 100/1d --json"
        second.run("systemctl stop tallykeep")
        self.assertEqual(json.loads(first.run(check))["remaining"], 99)
        second.run("systemctl start tallykeep")
        # A standby is ready once it has caught up.
        second.run("tallykeep status --wait-ready 60s")
        first.destroy()
        follow(second, "disasters.md#take-over", "systemctl stop")
        follow(second, "disasters.md#take-over", "--unsafe-forget-others")
        self.assertEqual(json.loads(second.run(check))["remaining"], 98)

        follow(second, "package.md#start-again-or-uninstall", "rm -rf")
        follow(second, "package.md#start-again-or-uninstall", "dpkg")
        second.run("test ! -e /usr/bin/tallykeep")

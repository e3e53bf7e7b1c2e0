"""Simulates two third parties on a host outside the cluster.

The witness cosigns the checkpoints of the cluster's event ledger. The auditor verifies exported
audit logs."""

import json
import sys

from applications import read_token
from tallykeep_testing.hosts import is_listening, start_server, wait_until
from world import ARCHIVE, NAMES


class Witness:
    """Runs aics-witness, a third-party server that cosigns the cluster's checkpoints."""

    PROGRAM = f"{sys.executable} -m aics_witness"

    def __init__(self, host):
        self.host, self.is_running = host, False
        address = f"{host.address}:7380"
        key = host.run(f"{self.PROGRAM} init --name witness.example/w1 --listen {address}").strip()
        self.setting = f'[[ledger.witnesses]]\nurl = "http://{address}"\nkey = "{key}"'
        self.start()

    def start(self):
        self.pid = start_server(self.host, f"{self.PROGRAM} serve", 7380, "witness.log")
        self.is_running = True

    def stop(self):
        self.host.run(f"kill -KILL {self.pid}")
        wait_until("the witness is gone", lambda: not is_listening(self.host, 7380))
        self.is_running = False

    def switch_to_log(self, key):
        """Configures the witness to cosign a single log. `key` is that log's public key."""
        config = self.host.folder / "witness.json"
        config.write_text(json.dumps({**json.loads(config.read_text()), "logs": []}))
        origin = key.partition("+")[0]
        self.host.run(
            f"{self.PROGRAM} add-log --origin {origin} --vkey {key}; kill -HUP {self.pid}"
        )


class Auditor:
    """An outside auditor. It fetches the cluster's public keys once, to verify later exports."""

    def __init__(self, host, url, ca):
        self.host, self.url, self.bundles = host, url, []
        (host.folder / "ca.crt").write_text(ca)
        host.run(
            f"curl -fsS --cacert ca.crt -H 'Authorization: Bearer {read_token(url)}' "
            f"https://{NAMES[0]}:7001/ledger/tlog/policy -o policy"
        )
        assert "witness.example" in (host.folder / "policy").read_text()

    def keep_ledger(self):
        """Saves the cluster's event ledger once the witness has signed it. Returns its events."""
        file = self.host.folder / f"ledger-{len(self.bundles)}.bundle"

        def fetch():
            self.host.run(f"tallykeep export --url '{self.url}' --bundle --force {file.name}")
            header, *lines = map(json.loads, file.read_text().splitlines())
            is_cosigned = "— witness.example" in header["checkpoint"]
            return is_cosigned and [line["entry"] for line in lines if "entry" in line]

        events = wait_until("the witness has cosigned the ledger", fetch)
        self.bundles.append(file.name)
        return events

    def verify(self, month):
        """Returns whether the month's audit logs pass verification, and the verifier's output."""
        result = self.host.attempt(
            f"tallykeep verify --trust-policy policy --since {month.first_day} "
            f"--until {month.last_day} "
            f"{ARCHIVE} {' '.join(self.bundles)}"
        )
        assert result.returncode in (0, 1), result.stderr
        return result.returncode == 0, result.stdout + result.stderr

    def wait_for_proof(self, month):
        """Retries `verify` until it succeeds, because the month may not be fully archived yet."""
        try:
            wait_until("the month is proven", lambda: self.verify(month)[0])
        except AssertionError as error:
            error.add_note(self.verify(month)[1])
            raise

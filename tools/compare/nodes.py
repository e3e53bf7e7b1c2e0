"""Extends the cluster with the methods that only the benchmarks need."""

import json
import re

from tallykeep_testing import nodes

COMPACTION_TIMEOUT_S = 1_800


class Nodes(nodes.Nodes):
    def secure(self):
        """Enables token authentication and TLS (client and peer). Call this before `configure`."""
        hosts = [f"--node={node}=127.0.0.1" for node in self.http]
        self.command("certs", "init", "certs", "--cluster", "local", *hosts)
        auth = self.command("tokens", "operator", "operator.token")
        self.ca = self.directory / "certs/ca.crt"
        self.token = (self.directory / "operator.token").read_text(encoding="ascii").strip()
        for node in self.http:
            pair = f'certificate = "certs/node{node}.crt"\nkey = "certs/node{node}.key"\n'
            self.texts[node] += (
                f'[tls.peers]\nca = "certs/ca.crt"\n{pair}[tls.clients]\n{pair}{auth}'
            )

    def max_metric(self, name):
        """Returns the highest value of a metric, among all nodes and labels."""
        metrics = "".join(self.get(node, "/metrics") for node in self.http)
        return max(map(float, re.findall(rf"(?m)^tallykeep_{name}\b\S* (\S+)$", metrics)))

    def wait_for_compactions(self) -> None:
        # Disk usage alone can seem constant, because RocksDB allocates its files in advance.
        def is_idle() -> bool:
            self.wait_until_quiet()
            return self.max_metric(r"rocksdb_running_\w+") == 0

        self.wait_until(is_idle, COMPACTION_TIMEOUT_S, "compactions end")

    def pick_follower(self) -> int:
        return self.leader() % len(self.http) + 1

    def events(self, message, offsets):
        """Yields the JSON fields of each log line whose message is `message`.

        Each node's log is read from the byte position `offsets[node]`."""
        for node in self.http:
            for line in self.read_log(node, offsets[node]).splitlines():
                if line.startswith("{") and message in line:
                    fields = json.loads(line)["fields"]
                    if fields["message"] == message:
                        yield fields

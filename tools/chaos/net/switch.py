"""The network: carries packets from host to host, or does not, as it is told.

`control` is the file descriptor of a socket, and `devices` has that of each host's TUN, by the last
byte of its address. A line on the socket is a JSON list of rules, [source, destination, rule],
which takes the place of all rules before and is answered with a line. A rule is {"loss": 0 to 1,
"delay_ms": n, "jitter_ms": n}, all of them 0 by default: a loss of 1 is a cut. Jitter, at random up
to its bound, also changes the order of packets. With "reset": true, packets are answered as by a
closed TCP port. With "port": n or "above_bytes": n, the rule is only for packets to that TCP port,
or for larger ones. The switch ends when the socket is closed.
"""

import contextlib
import json
import os
import random
import sched
import select

from net import packets
from net.packets import DESTINATION

PACKET_BYTES_MAX = 65_536
# Of one device at a time, so that the others get their turn.
PACKETS_AT_ONCE = 64


class Switch:
    """Reads from all devices, and writes to the one that a packet is for."""

    def __init__(self, control, seed, devices):
        self.control = control
        self.devices = devices
        self.random = random.Random(seed)
        self.rules = {}
        # The deliveries of delayed packets. It must not sleep between them.
        self.delayed = sched.scheduler(delayfunc=lambda _: None)

    def run(self):
        poll = select.epoll()
        sources = {device: host for host, device in self.devices.items()}
        for file in [self.control, *sources]:
            poll.register(file, select.EPOLLIN)
        while True:
            until_next_s = self.delayed.run(blocking=False)
            for file, _ in poll.poll(until_next_s):
                if file != self.control:
                    self._forward(sources[file], file)
                elif not self._read_rules():
                    return

    def _read_rules(self):
        # No further line is sent before the response, so the buffer can be dropped.
        with open(self.control, "rb", closefd=False) as file:
            if not (text := file.readline()):
                return False
        self.rules = {(source, to): rule for source, to, rule in json.loads(text)}
        os.write(self.control, b"done\n")
        return True

    def _forward(self, source, file):
        for _ in range(PACKETS_AT_ONCE):
            try:
                packet = os.read(file, PACKET_BYTES_MAX)
            except BlockingIOError:
                return
            # What is not IPv4 is the kernel looking for IPv6 routers.
            if len(packet) <= DESTINATION or packet[0] >> 4 != 4:
                continue
            to = packet[DESTINATION]
            device = self.devices.get(to)
            if device is None:
                continue
            rule = self.rules.get((source, to))
            if rule is None or not _matches(rule, packet):
                self._write(device, packet)
            elif rule.get("reset"):
                if packets.port(packet) is not None and (response := packets.reset(packet)):
                    self._write(file, response)
            elif self.random.random() >= rule.get("loss", 0):
                late_ms = rule.get("delay_ms", 0) + self.random.random() * rule.get("jitter_ms", 0)
                if late_ms:
                    self.delayed.enter(late_ms / 1000, 0, self._write, (device, packet))
                else:
                    self._write(device, packet)

    def _write(self, device, packet):
        # A full queue drops packets, as in any network.
        with contextlib.suppress(OSError):
            os.write(device, packet)


def _matches(rule, packet):
    is_large = len(packet) > rule.get("above_bytes", 0)
    return is_large and ("port" not in rule or rule["port"] == packets.port(packet))

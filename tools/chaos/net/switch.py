"""A software switch that forwards, drops or delays packets according to rules.

`control` is the file descriptor of a socket. `devices` maps the last byte of each host's address to
the file descriptor of its TUN device. Each line on the socket is a JSON list of [source,
destination, rule] triples. The switch replaces all its rules with that list, and replies "done".
The switch exits when the socket is closed.

A rule is {"loss": 0 to 1, "delay_ms": n, "jitter_ms": n}, where each field defaults to 0. A loss of
1 blocks the link. Jitter adds a random delay, which also reorders packets. With "reset": true, the
switch responds like a closed TCP port. "port": n restricts the rule to that destination port, and
"above_bytes": n restricts it to packets of more than n bytes."""

import contextlib
import json
import os
import random
import sched
import select

from net import packets
from net.packets import DESTINATION

PACKET_BYTES_MAX = 65_536
# The maximum number of packets read from one device in a row, so that no device starves.
PACKETS_AT_ONCE = 64


class Switch:
    """Reads packets from all devices, and writes each to its destination's device."""

    def __init__(self, control, seed, devices):
        self.control = control
        self.devices = devices
        self.random = random.Random(seed)
        self.rules = {}
        # Schedules delayed packets. The scheduler must not sleep, because `run` waits in epoll.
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
        # A temporary buffered reader loses no data here, because the sender waits for "done" before
        # it sends the next line.
        with open(self.control, "rb", closefd=False) as file:
            if not (text := file.readline()):
                return False
        self.rules = {(source, destination): rule for source, destination, rule in json.loads(text)}
        os.write(self.control, b"done\n")
        return True

    def _forward(self, source, file):
        for _ in range(PACKETS_AT_ONCE):
            try:
                packet = os.read(file, PACKET_BYTES_MAX)
            except BlockingIOError:
                return
            # Ignore packets other than IPv4, such as the kernel's IPv6 router solicitations.
            if len(packet) <= DESTINATION or packet[0] >> 4 != 4:
                continue
            destination = packet[DESTINATION]
            device = self.devices.get(destination)
            if device is None:
                continue
            rule = self.rules.get((source, destination))
            if rule is None or not _matches(rule, packet):
                self._write(device, packet)
            elif rule.get("reset"):
                if packets.port(packet) is not None and (response := packets.reset(packet)):
                    self._write(file, response)
            elif self.random.random() >= rule.get("loss", 0):
                delay_ms = rule.get("delay_ms", 0) + self.random.random() * rule.get("jitter_ms", 0)
                if delay_ms:
                    self.delayed.enter(delay_ms / 1000, 0, self._write, (device, packet))
                else:
                    self._write(device, packet)

    def _write(self, device, packet):
        # Ignore write errors: if the queue is full, the packet is dropped, as in a real network.
        with contextlib.suppress(OSError):
            os.write(device, packet)


def _matches(rule, packet):
    is_large = len(packet) > rule.get("above_bytes", 0)
    return is_large and ("port" not in rule or rule["port"] == packets.port(packet))

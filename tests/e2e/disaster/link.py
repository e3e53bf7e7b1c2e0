"""The link between the two sites, which delays each Ethernet frame.

The delay is in user space, because not every kernel has netem. Each site's bridge has a TAP device,
and a process that runs this file carries the frames between them."""

import collections
import contextlib
import fcntl
import json
import os
import select
import struct
import subprocess
import sys
import time

from tallykeep_testing.hosts import sh

# The bridge of the standby's site.
REMOTE_SWITCH = "remote"
# Maps each TAP device to its bridge.
DEVICES = {"outbound": "switch", "inbound": REMOTE_SWITCH}
# These constants are from linux/if_tun.h.
TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000
FRAME_BYTES_MAX = 65_536
# The queue in front of a slow link holds this many seconds of traffic, so TCP alone would fill it
# and make all other connections time out.
QUEUE_S = 8


class Link:
    """Creates the standby's site, and connects it to the main site."""

    def __init__(self, round_trip_s):
        self.round_trip_s = round_trip_s
        # Without `arp off`, the bridge would answer for this process, and bypass the link.
        sh(f"ip link add {REMOTE_SWITCH} type bridge; ip link set {REMOTE_SWITCH} arp off up")
        for device, switch in DEVICES.items():
            sh(f"ip tuntap add {device} mode tap")
            sh(f"ip link set {device} txqueuelen 10000 master {switch} up")
        self.connect()

    def connect(self):
        command = [sys.executable, __file__, str(self.round_trip_s / 2)]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE)
        with self.process.stdout as output:
            assert output.readline(), "the link did not start"

    def cut(self):
        """Breaks the link silently. The frames that are on their way are lost."""
        self.process.kill()
        self.process.wait()

    def limit_rate(self, bytes_per_s):
        for device in DEVICES:
            bucket = f"rate {bytes_per_s}bps burst 4kb limit {bytes_per_s * QUEUE_S}"
            sh(f"tc qdisc replace dev {device} root tbf {bucket}")

    def count_outbound_bytes(self):
        """Returns the number of bytes sent to the standby's site since `limit_rate`."""
        output = subprocess.check_output("tc -json -statistics qdisc show dev outbound".split())
        return json.loads(output)[0]["bytes"]

    def remove(self):
        self.cut()
        for device in (*DEVICES, REMOTE_SWITCH):
            sh(f"ip link delete {device}")


def open_device(name):
    file = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(file, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return file


def forward(delay_s):
    """Writes each frame from one device to the other device, after `delay_s`."""
    first, second = map(open_device, DEVICES)
    opposite = {first: second, second: first}
    # All frames have the same delay, so the oldest frame is always the next one that is due.
    frames = collections.deque()
    print(flush=True)
    while True:
        timeout_s = max(0, frames[0][0] - time.monotonic()) if frames else None
        for device in select.select(opposite, [], [], timeout_s)[0]:
            frame = os.read(device, FRAME_BYTES_MAX)
            frames.append((time.monotonic() + delay_s, opposite[device], frame))
        while frames and frames[0][0] <= time.monotonic():
            _, device, frame = frames.popleft()
            # A device that rejects a frame drops it, as in a real network.
            with contextlib.suppress(OSError):
                os.write(device, frame)


if __name__ == "__main__":
    forward(float(sys.argv[1]))

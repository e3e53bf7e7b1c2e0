"""Tests the switch's rules, with socket pairs in place of TUN devices."""

import json
import socket
import struct
import threading
import time
import unittest

from net import packets
from net.switch import Switch


def packet(destination, payload):
    """Builds a minimal IPv4 packet. `destination` is the last byte of the destination address."""
    return bytes([0x45]) + bytes(18) + bytes([destination]) + payload


def segment(source, destination, port, flags):
    """Builds a TCP packet from port 50000, with sequence number 7 and acknowledgement number 9."""
    ip = struct.pack("!B8xB2x3xB3xB", 0x45, packets.TCP, source, destination)
    return ip + struct.pack("!HHIIBB6x", 50_000, port, 7, 9, 5 << 4, flags)


class Rules(unittest.TestCase):
    def setUp(self):
        self.host_sockets, switch_sockets = {}, {}
        for host in (1, 2, 3):
            self.host_sockets[host], switch_sockets[host] = socket.socketpair(
                socket.AF_UNIX, socket.SOCK_DGRAM
            )
            self.host_sockets[host].settimeout(5)
            switch_sockets[host].setblocking(False)
        self.control, control = socket.socketpair()
        self.control.settimeout(5)
        files = {host: switch_sockets[host].fileno() for host in switch_sockets}
        thread = threading.Thread(target=Switch(control.fileno(), 1, files).run)
        thread.start()

        def clean_up():
            self.control.close()
            thread.join()
            for file in (control, *switch_sockets.values(), *self.host_sockets.values()):
                file.close()

        self.addCleanup(clean_up)

    def set_rules(self, *rules):
        self.control.sendall(json.dumps(rules).encode() + b"\n")
        self.assertEqual(self.control.recv(64), b"done\n")

    def send(self, source, destination, payload):
        self.host_sockets[source].send(packet(destination, payload))

    def receive(self, host):
        return self.host_sockets[host].recv(2048)[20:]

    def test_switch_delivers_packets_to_their_destination(self):
        self.send(1, 2, b"a")
        self.send(1, 3, b"b")
        self.send(3, 1, b"c")
        self.assertEqual([self.receive(host) for host in (2, 3, 1)], [b"a", b"b", b"c"])

    def test_switch_drops_unroutable_and_malformed_packets(self):
        self.send(1, 77, b"x")
        self.host_sockets[1].send(b"\x60" + bytes(40))
        self.host_sockets[1].send(b"short")
        self.send(1, 2, b"a")
        self.assertEqual(self.receive(2), b"a")

    def test_full_packet_loss_rule_blocks_one_direction_until_it_is_removed(self):
        self.set_rules([1, 2, {"loss": 1}])
        self.send(1, 2, b"cut")
        self.send(2, 1, b"back")
        self.send(1, 3, b"there")
        self.assertEqual([self.receive(1), self.receive(3)], [b"back", b"there"])
        self.set_rules()
        self.send(1, 2, b"healed")
        self.assertEqual(self.receive(2), b"healed")

    def test_loss_rule_with_a_size_threshold_drops_only_packets_above_that_size(self):
        self.set_rules([1, 2, {"loss": 1, "above_bytes": 100}])
        self.send(1, 2, bytes(81))
        self.send(1, 2, bytes(80))
        self.assertEqual(self.receive(2), bytes(80))

    def test_tcp_reset_rule_rejects_packets_only_to_the_given_port(self):
        self.set_rules([1, 2, {"reset": True, "port": 7101}])
        for port, flags in (
            (7101, packets.RST),
            (7101, packets.SYN),
            (7101, packets.ACK),
            (7001, packets.SYN),
        ):
            self.host_sockets[1].send(segment(1, 2, port, flags))
        self.assertEqual(packets.port(self.host_sockets[2].recv(2048)), 7001)
        for expected in ((0, 8, packets.RST | packets.ACK), (9, 0, packets.RST)):
            response = self.host_sockets[1].recv(2048)
            self.assertEqual(struct.unpack_from("!HHIIxB", response, 20), (7101, 50_000, *expected))
            self.assertEqual(response[packets.DESTINATION], 1)
            self.assertEqual(packets.checksum(response[:20]), 0)
            self.assertEqual(
                packets.checksum(response[12:] + struct.pack("!HH", packets.TCP, 20)), 0
            )

    def test_loss_rule_drops_about_the_given_share_of_packets(self):
        self.set_rules([1, 2, {"loss": 0.5}])
        for _ in range(200):
            self.send(1, 2, b"x")
            # Wait for the switch to deliver a packet to host 3, so that this loop cannot outrun the
            # switch and fill the socket's queue.
            self.send(1, 3, b"next")
            self.receive(3)
        self.set_rules()
        self.send(1, 2, b"last")
        count = 0
        while self.receive(2) != b"last":
            count += 1
        self.assertTrue(50 < count < 150, count)

    def test_delay_rule_delays_packets_by_at_least_the_given_time(self):
        self.set_rules([1, 2, {"delay_ms": 50, "jitter_ms": 10}])
        began = time.monotonic()
        self.send(1, 2, b"late")
        self.assertEqual(self.receive(2), b"late")
        self.assertGreaterEqual(time.monotonic() - began, 0.05)

    def test_switch_exits_when_its_control_socket_closes(self):
        test_end, switch_end = socket.socketpair()
        test_end.close()
        Switch(switch_end.fileno(), 1, {}).run()
        switch_end.close()

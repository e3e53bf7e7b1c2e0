"""A DNS server (RFC 1035) that resolves the nodes' names. A fault can make it stop responding."""

import asyncio
import re
import socket
import struct

from net import isolation
from net.topology import CLIENTS

RESOLVER = "/etc/resolv.conf"
HEADER_BYTES = 12
TYPE_A = 1
# The header flags for a successful response from a recursive resolver.
RESPONSE_FLAGS = 0x8180
# A compression pointer to the name in the question section.
QUESTION_NAME_POINTER = 0xC000 | HEADER_BYTES


def name(node):
    return f"node{node}.test"


class NameServer(asyncio.DatagramProtocol):
    """Receives all DNS queries of this process and its children between `start` and `close`."""

    def __init__(self):
        self.is_silent = False
        self.unanswered = 0
        self.transport = None

    async def start(self, directory):
        address = isolation.address(CLIENTS)
        loop = asyncio.get_running_loop()
        self.transport, _ = await loop.create_datagram_endpoint(lambda: self, (address, 53))
        file = directory / "resolv.conf"
        file.write_text(f"nameserver {address}\n", encoding="ascii")
        isolation.mount_over(RESOLVER, file)

    def close(self):
        self.transport.close()
        isolation.unmount(RESOLVER)

    def datagram_received(self, data, addr):
        if self.is_silent:
            self.unanswered += 1
            return
        # The question is a zero-terminated name, followed by a 2-byte type and a 2-byte class.
        question = data[HEADER_BYTES : data.index(0, HEADER_BYTES) + 5]
        node, record = re.match(rb".node(\d)\x04test\x00", question), b""
        if node and int.from_bytes(question[-4:-2]) == TYPE_A:
            record = struct.pack("!HHHIH", QUESTION_NAME_POINTER, TYPE_A, 1, 0, 4)
            record += socket.inet_aton(isolation.address(int(node[1])))
        header = data[:2] + struct.pack("!5H", RESPONSE_FLAGS, 1, bool(record), 0, 0)
        self.transport.sendto(header + question + record, addr)

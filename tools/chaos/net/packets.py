"""Parses and builds the parts of IPv4 (RFC 791) and TCP (RFC 9293) that the switch needs."""

import struct

# Byte offsets in the IPv4 header. `DESTINATION` is the last byte of the destination address.
PROTOCOL = 9
DESTINATION = 19
TCP = 6
FIN, SYN, RST, ACK = 0x01, 0x02, 0x04, 0x10


def _segment(packet):
    return packet[(packet[0] & 0x0F) * 4 :]


def port(packet):
    """Returns a packet's destination port, or None if it is not a TCP packet."""
    return int.from_bytes(_segment(packet)[2:4]) if packet[PROTOCOL] == TCP else None


def checksum(content):
    """Returns the RFC 1071 checksum of `content`, whose length must be even.

    The result is 0 if `content` already includes a correct checksum field."""
    total = sum(struct.unpack(f"!{len(content) // 2}H", content))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF


def reset(packet):
    """Returns the RST that a closed port would send, or None if the packet is itself an RST."""
    segment = _segment(packet)
    source, destination, sequence, acknowledged, offset, flags = struct.unpack_from(
        "!HHIIBB", segment
    )
    if flags & RST:
        return None
    if flags & ACK:
        numbers, flags = (acknowledged, 0), RST
    else:
        length = len(segment) - (offset >> 4) * 4 + bool(flags & SYN) + bool(flags & FIN)
        numbers, flags = (0, (sequence + length) & 0xFFFF_FFFF), RST | ACK
    addresses = packet[16:20] + packet[12:16]
    tcp = struct.pack("!HHIIBBH", destination, source, *numbers, 5 << 4, flags, 0)
    tcp += struct.pack("!HH", checksum(addresses + struct.pack("!HH", TCP, 20) + tcp), 0)
    ip = struct.pack("!BBHIBB", 0x45, 0, 40, 0, 64, TCP)
    return ip + struct.pack("!H", checksum(ip + addresses)) + addresses + tcp

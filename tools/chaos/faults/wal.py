"""Locates the records of a RocksDB write-ahead log, as RocksDB's recovery does.

A file consists of 32 KiB blocks of records. A record header contains a CRC-32C (4 bytes), the
length (2), the type (1) and, in a recyclable file, the low half of the file number (4). Numbers are
little-endian. The end of a block is padded if a header does not fit. The log ends at the first
record that is invalid or has another file number; the rest is left over from the recycled file.

Sources: "Write Ahead Log File Format" in RocksDB's wiki, and RocksDB's db/log_format.h."""

import dataclasses

BLOCK_BYTES = 32 * 1024
HEADER_BYTES = 7
RECYCLED_HEADER_BYTES = 11
# The record types of recyclable files. Their headers include the file number.
RECYCLED_TYPES = frozenset([5, 6, 7, 8, 11, 131])
PADDING_TYPE = 0
TYPES = frozenset([1, 2, 3, 4, 9, 10, 130]) | RECYCLED_TYPES


@dataclasses.dataclass(frozen=True)
class Record:
    """The position of a record, or of a record fragment, in the file."""

    offset: int
    header_bytes: int
    payload_bytes: int

    @property
    def end(self):
        return self.offset + self.header_bytes + self.payload_bytes


def newest(directory):
    """Returns the active write-ahead log in a RocksDB directory."""
    return max(directory.glob("*.log"), key=lambda path: int(path.stem))


def records(path):
    """Returns the records of a log file, in order."""
    content, number = path.read_bytes(), int(path.stem) & 0xFFFF_FFFF
    parsed, offset = [], 0
    while offset + HEADER_BYTES <= len(content):
        remaining = BLOCK_BYTES - offset % BLOCK_BYTES
        length = int.from_bytes(content[offset + 4 : offset + 6], "little")
        type_ = content[offset + 6]
        header = RECYCLED_HEADER_BYTES if type_ in RECYCLED_TYPES else HEADER_BYTES
        if remaining < HEADER_BYTES or (
            remaining < RECYCLED_HEADER_BYTES and type_ == PADDING_TYPE
        ):
            offset += remaining
            continue
        record = Record(offset, header, length)
        if type_ not in TYPES or header + length > remaining or record.end > len(content):
            break
        is_current_file = int.from_bytes(content[offset + 7 : offset + 11], "little") == number
        if header == RECYCLED_HEADER_BYTES and not is_current_file:
            break
        parsed.append(record)
        offset = record.end
    return parsed

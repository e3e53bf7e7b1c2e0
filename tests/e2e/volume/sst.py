"""Decompresses RocksDB's table files, without any code of the server.

The format is described at https://github.com/facebook/rocksdb/wiki/Rocksdb-BlockBasedTable-Format.
"""

import io
import struct

import cramjam

FOOTER = struct.Struct("<13xI24xIQ")
MAGIC = 0x88E241B785F4CFF7
# Each block is followed by its compression type and its checksum.
TRAILER_BYTES = 5
DECOMPRESSORS = {4: cramjam.lz4.decompress_block, 7: cramjam.zstd.decompress}
PARTITIONED_INDEX = 2


def read_blocks(table):
    """Takes the bytes of an SST file, and yields its decompressed index and data blocks."""
    # Skip empty files, which a node can leave behind if it stops at the start of a compaction.
    if len(table) < FOOTER.size:
        return
    size, version, magic = FOOTER.unpack(table[-FOOTER.size :])
    assert magic == MAGIC and version >= 6, "the table's format is not supported"
    offset = len(table) - FOOTER.size - TRAILER_BYTES - size
    meta = _parse_rows(_read_block(table, offset, size))
    properties = _parse_rows(_read_block(table, *_read_handle(meta[b"rocksdb.properties"])))
    indexes = [_read_block(table, *_read_handle(meta[b"rocksdb.index"]))]
    if _read_varint(properties[b"rocksdb.block.based.table.index.type"]) == PARTITIONED_INDEX:
        indexes = [_read_block(table, *handle) for handle in _parse_index(indexes[0])]
    handles = [handle for index in indexes for handle in _parse_index(index)]
    assert len(handles) == _read_varint(properties[b"rocksdb.num.data.blocks"])
    yield from indexes
    yield from (_read_block(table, *handle) for handle in handles)


def _read_block(table, offset, size):
    block, compression = io.BytesIO(table[offset : offset + size]), table[offset + size]
    if compression == 0:
        return block.read()
    length = _read_varint(block)
    return bytes(DECOMPRESSORS[compression](block.read(), output_len=length))


def _read_varint(stream):
    byte = stream.read(1)[0]
    return byte if byte < 128 else byte - 128 + (_read_varint(stream) << 7)


def _read_handle(stream):
    """Reads the offset and the size of a block."""
    return _read_varint(stream), _read_varint(stream)


def _find_end_of_rows(block):
    # Mask out the highest bits, which RocksDB uses as flags, to get the number of restart points.
    restarts = int.from_bytes(block[-4:], "little") & 0x0FFFFFFF
    return len(block) - 4 * (restarts + 1)


def _parse_rows(block):
    rows, key, stream = {}, b"", io.BytesIO(block)
    while stream.tell() < _find_end_of_rows(block):
        shared, unshared, length = (_read_varint(stream) for _ in range(3))
        key = key[:shared] + stream.read(unshared)
        rows[key] = io.BytesIO(stream.read(length))
    return rows


def _parse_index(block):
    stream = io.BytesIO(block)
    while stream.tell() < _find_end_of_rows(block):
        shared = _read_varint(stream)
        stream.read(_read_varint(stream))
        if shared == 0:
            offset, size = _read_handle(stream)
        else:
            # This row stores only the size difference between its block and the previous block, as
            # a zigzag-encoded integer.
            delta = _read_varint(stream)
            offset, size = offset + size + TRAILER_BYTES, size + (delta >> 1 ^ -(delta & 1))
        yield offset, size

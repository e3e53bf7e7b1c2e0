"""Tests that the WAL parser finds the end of a log despite padding, torn records and old data."""

import tempfile
import unittest
from pathlib import Path

from faults.wal import BLOCK_BYTES, newest, records


def record(type_, payload, number=None):
    header = bytes(4) + len(payload).to_bytes(2, "little") + bytes([type_])
    return header + (b"" if number is None else number.to_bytes(4, "little")) + payload


class Records(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)

    def parse(self, content, number=7):
        path = self.directory / f"{number:06}.log"
        path.write_bytes(content)
        return records(path)

    def test_wal_parser_ignores_old_records_left_over_in_a_recycled_file(self):
        parsed = self.parse(record(5, b"abc", 7) + record(5, b"de", 7) + record(5, b"old", 5))
        self.assertEqual([(r.offset, r.end) for r in parsed], [(0, 14), (14, 27)])

    def test_wal_parser_stops_at_zeros_or_end_of_file(self):
        self.assertEqual(len(self.parse(record(1, b"abc") + bytes(100))), 1)
        self.assertEqual(self.parse(b""), [])

    def test_wal_parser_stops_at_a_truncated_record(self):
        self.assertEqual(len(self.parse(record(5, b"abc", 7) + record(5, b"cut", 7)[:-1])), 1)

    def test_wal_parser_skips_block_padding(self):
        for padding in (1, 6, 7, 10):
            first = record(5, bytes(BLOCK_BYTES - 11 - padding), 7)
            parsed = self.parse(first + bytes(padding) + record(5, b"next", 7) + bytes(50))
            self.assertEqual([r.offset for r in parsed], [0, BLOCK_BYTES], f"{padding} bytes left")

    def test_newest_wal_is_the_file_with_the_highest_number(self):
        for name in ("000009.log", "000010.log", "000011.sst"):
            (self.directory / name).write_bytes(b"")
        self.assertEqual(newest(self.directory).name, "000010.log")

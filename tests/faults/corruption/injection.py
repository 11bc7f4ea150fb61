"""Injects corruption into the files of a data directory."""

import os
import struct
from dataclasses import dataclass

from harness.tables import table_pages

from .plan import FLIP, JOURNAL, SWAP, TRUNCATE, ZERO

PAGE_SIZE = 4096
# The fraction of faults that may hit any byte. The remaining faults target bytes that are in use.
UNTARGETED_FRACTION = 0.1
# How often a fault that targets an index picks these tables, relative to each of the others.
TABLE_WEIGHTS = {"messages": 6, "pending": 4}
ROOT_FRACTION = 0.25
# See src/store/record.rs: checksum, store id, record number, index size, payload size.
RECORD_HEADER = struct.Struct("<4x16sQII")
STORE_ID_IN_JOURNAL = slice(16, 32)


@dataclass(frozen=True)
class Fault:
    """A fault that was injected."""

    kind: str
    file: str
    offsets: list  # positions of the flipped byte, the affected pages, or the new end of the file
    bit: int | None
    hits_journal_tail: bool
    table: str | None  # known only if the fault targeted an index


def inject(data_dir, faults, rng, targets_index):
    """Injects the given (kind, file) faults and returns a `Fault` for each. Skips files that are missing or empty."""
    injected = []
    for name in dict.fromkeys(file for _, file in faults):
        try:
            file = open(data_dir / name, "r+b", buffering=0)
        except FileNotFoundError:
            continue
        with file:
            if image := file.readall():
                target = (_IndexTarget if targets_index else _Target)(name, file.fileno(), image, rng)
                injected += [target.corrupt(kind) for kind, planned in faults if planned == name]
    return injected


class _Target:
    """An open file, with a map of the pages that were in use before the first fault."""

    table = None

    def __init__(self, name, descriptor, image, rng):
        self.name, self.descriptor, self.image, self.rng = name, descriptor, image, rng
        self.pages = range(0, len(image), PAGE_SIZE)
        self.used_pages = [page for page in self.pages if image[page : page + PAGE_SIZE] != bytes(PAGE_SIZE)]
        self.tail = self._last_record() if name == JOURNAL else range(0)

    def _last_record(self):
        """Returns the byte range of the newest journal record. It may be a seal, which only confirms the previous one."""
        records = []
        for page in self.used_pages:
            store_id, number, index_bytes, payload_bytes = RECORD_HEADER.unpack_from(self.image, page)
            # Records numbered 0 hold copied payloads, and are never replayed.
            if store_id == self.image[STORE_ID_IN_JOURNAL] and number > 0:
                # A seal is empty, and has the number of the record that follows it.
                records.append((number, RECORD_HEADER.size + index_bytes + payload_bytes, page))
        _, size, start = max(records, default=(0, 0, 0))
        return range(start, start + size)

    def _pick_byte(self):
        if not self.used_pages or self.rng.random() < UNTARGETED_FRACTION:
            return self.rng.randrange(len(self.image))
        page = self.rng.choice(self.used_pages)
        return page + self.rng.randrange(len(self.image[page : page + PAGE_SIZE].rstrip(b"\0")) or 1)

    def _pick_page(self):
        return self._pick_byte() // PAGE_SIZE * PAGE_SIZE

    def _read(self, offset, size):
        return os.pread(self.descriptor, size, offset)

    def corrupt(self, kind):
        bit = self.rng.randrange(8) if kind == FLIP else None
        actions = {FLIP: lambda: self._flip(bit), ZERO: self._zero, SWAP: self._swap, TRUNCATE: self._truncate}
        spans = actions[kind]()
        hits_tail = any(span.start < self.tail.stop and self.tail.start < span.stop for span in spans)
        return Fault(kind, self.name, [span.start for span in spans], bit, hits_tail, self.table)

    def _flip(self, bit):
        offset = self._pick_byte()
        os.pwrite(self.descriptor, bytes(byte ^ 1 << bit for byte in self._read(offset, 1)), offset)
        return [range(offset, offset + 1)]

    def _zero(self):
        page = self._pick_page()
        os.pwrite(self.descriptor, bytes(len(self._read(page, PAGE_SIZE))), page)
        return [range(page, page + PAGE_SIZE)]

    def _swap(self):
        first = second = self._pick_page()
        while second == first:
            second = self._pick_page()
        for page, content in [(first, self._read(second, PAGE_SIZE)), (second, self._read(first, PAGE_SIZE))]:
            os.pwrite(self.descriptor, content, page)
        return [range(page, page + PAGE_SIZE) for page in (first, second)]

    def _truncate(self):
        end = self.rng.choice([self._pick_byte, self._pick_page])()
        os.ftruncate(self.descriptor, end)
        return [range(end, len(self.image))]


class _IndexTarget(_Target):
    """The tables file, in which faults hit only pages that a table is using."""

    def _pick_byte(self):
        tables = table_pages(self.image)
        [self.table] = self.rng.choices(list(tables), [TABLE_WEIGHTS.get(name, 1) for name in tables])
        pages = tables[self.table]
        page = pages[0] if self.rng.random() < ROOT_FRACTION else self.rng.choice(pages)
        return page.offset + self.rng.randrange(page.used_bytes)

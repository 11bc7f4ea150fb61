"""Finds the pages that each table of a store currently uses. See src/store/paged_file.rs and redb's file format."""

import struct
from collections import namedtuple

BLOCK_SIZE = 4096
GROUP_BLOCKS = 256
LEAF = 1

# `offset` is a position in the file. `used_bytes` may exceed one block, and omits the keys of a branch.
Page = namedtuple("Page", "offset is_leaf used_bytes")


def table_pages(image):
    """Maps the name of each non-empty table in tables.redb to its pages: the root first, and leaves in key order."""
    commit_slot = 64 + 128 * (image[9] & 1)
    [directory] = struct.unpack_from("<Q", image, commit_slot + 8)
    tables = {}
    for page in _subtree(image, directory):
        for name, entry in _rows(image, page.offset) if page.is_leaf else []:
            has_root, root = struct.unpack_from("<?Q", entry, 9)
            if has_root:
                tables[name.decode()] = list(_subtree(image, root))
    return tables


def _file_offset(page_number):
    order = page_number >> 59
    group, block = divmod((page_number & 0xFFFFF >> order) << order, GROUP_BLOCKS)
    # The file starts with two headers, and each group with two blocks of checksums.
    return (2 + group * (2 + GROUP_BLOCKS) + 2 + block) * BLOCK_SIZE


def _subtree(image, page_number):
    offset = _file_offset(page_number)
    kind, count = struct.unpack_from("<BxH", image, offset)
    if kind == LEAF:
        yield Page(offset, True, _item_bounds(image, offset)[-1])
        return
    children = count + 1
    yield Page(offset, False, 8 + 24 * children)
    for child in struct.unpack_from(f"<{children}Q", image, offset + 8 + 16 * children):
        yield from _subtree(image, child)


def _item_bounds(image, offset):
    [count] = struct.unpack_from("<H", image, offset + 2)
    return [4 + 8 * count, *struct.unpack_from(f"<{2 * count}I", image, offset + 4)]


def _rows(image, offset):
    bounds = _item_bounds(image, offset)
    items = [image[offset + start : offset + end] for start, end in zip(bounds, bounds[1:])]
    return zip(items, items[len(items) // 2 :])

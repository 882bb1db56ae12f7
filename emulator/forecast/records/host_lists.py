"""Expands a table's cell that names several hosts, as ``gpu[001-064,070]`` or ``a1,a2``."""

import re
from collections.abc import Iterator

_ITEM = re.compile(r"([^\s,;\[\]]+)(?:\[(\d{1,9}(?:-\d{1,9})?(?:,\d{1,9}(?:-\d{1,9})?)*)\]([^\s,;\[\]]*))?")
_SPACED = re.compile(r"([^\s\d]+)\d\S*(?: +\1\d\S*)+")  # "n1 n2", but not "rack1 slot2"
EVERY_HOST = ("all", "*", "all nodes", "all hosts")


def hosts_in(cell: str) -> Iterator[str]:
    """Yield each host of a cell like ``gpu[001-064]``, or the cell itself. The caller must cap the count."""
    several = re.search(r"[,;\[]", cell) or _SPACED.fullmatch(cell)
    items = list(_ITEM.finditer(cell)) if several else []
    numbered = all(re.search(r"\d", item[0]) for item in items)  # "n1, top shelf" is one host
    if not items or not numbered or _ITEM.sub("", cell).strip(",; "):
        yield cell
        return
    for item in items:
        if not item[2]:
            yield item[1]
            continue
        for span in item[2].split(","):
            first, _, last = span.partition("-")
            low, high = sorted((int(first), int(last or first)))
            yield from (f"{item[1]}{number:0{len(first)}}{item[3]}" for number in range(low, high + 1))

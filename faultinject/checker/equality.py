"""Invariant 4, equality: equal lineage at equal position means equal bits.

Every state digest in the log is compared with the first one seen for the same (lineage, position), over all
replicas and lives. That covers initial states, states computed on, states before and after an update,
installed states and checkpoint shards. If states are 64-bit hashes (fidelity ``fingerprint``), those of step
0 are also recomputed. Digests are kept for the newest lineages, for step 0 and for recorded checkpoints. A
state that differs because of an injected fault is only counted (``corrupt.py``).
"""

from . import fingerprint
from .entries import Entry, Member
from .invariant import Invariant
from .lives import Life
from .readable import short
from .rounds import Book
from .world import World

PINNED = 8  # recorded checkpoints whose digests are kept


class Equality(Invariant):
    name = "equality"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._width = world.config.ranks_per_replica
        self._window = max(8, min(512, 131_072 // self._width))
        self._tables: dict[str, list[int | None]] = {}
        root: list[int | None] = [None] * self._width
        if world.config.fidelity == "fingerprint":
            root = [fingerprint.initial(world.config.seed, p) for p in range(self._width)]
        self._pinned: dict[str, list[int | None]] = {world.config.lineage_root: root}
        # By checkpoint and writer: the positions whose shards are written, and how many it needs.
        self._shards: dict[str, dict[Member, tuple[set[int], int]]] = {}

    def on_computed(self, e: Entry, life: Life, book: Book | None) -> None:
        table = self._tables.get(e[6])
        if table is not None and table[e[4]] == e[7]:
            self.checked += 1
        else:
            self._same(e, e[4], e[6], e[7], life)

    def on_applied(self, e: Entry, life: Life, book: Book | None) -> None:
        position, tables = e[4], self._tables
        table = tables.get(e[7])
        if table is not None and table[position] == e[8]:
            self.checked += 1
        else:
            self._same(e, position, e[7], e[8], life)
        table = tables.get(e[14])
        if table is not None and table[position] == e[15]:
            self.checked += 1
        else:
            self._same(e, position, e[14], e[15], life)

    def on_installed(self, e: Entry, life: Life) -> None:
        self._same(e, e[4], e[6], e[7], life, copied=True)

    def on_initial(self, e: Entry, life: Life) -> None:
        self._same(e, e[4], e[6], e[7], life)

    def on_refold(self, e: Entry) -> None:
        for *_, lineage, fresh in e[4]:
            for position, digest in fresh:
                self._same(e, position, lineage, digest)

    def on_shard(self, e: Entry, life: Life) -> None:
        self._same(e, e[4], e[7], e[8], life)
        writers = self._shards.setdefault(e[5], {})
        writers.setdefault(life.key, (set(), len(self.world.positions)))[0].add(e[4])
        if len(self._shards) > PINNED:
            del self._shards[next(iter(self._shards))]

    def on_checkpoint(self, e: Entry) -> None:
        """One writer must have written all shards."""
        writers = self._shards.get(e[2], {}).values()
        if missing := min((width - len(written) for written, width in writers), default="all"):
            self.fail(f"checkpoint {e[2]} lacks {missing} shards", e)
            return
        if e[4] in self._tables:
            self._pinned[e[4]] = self._tables.pop(e[4])
        while len(self._pinned) > PINNED + 1:
            del self._pinned[list(self._pinned)[1]]  # the oldest after the root

    def _same(
        self,
        e: Entry,
        position: int,
        lineage: str,
        digest: int,
        life: Life | None = None,
        copied: bool = False,
    ) -> None:
        """Check ``digest`` against the first one logged for this lineage and position. ``copied`` means that
        the state came from another rank, which may have been corrupt."""
        table = self._tables.get(lineage)
        if table is None:
            table = self._pinned.get(lineage) or self._table(lineage)
        first, corrupt = table[position], self.world.corrupt
        if life is not None and (
            (copied and corrupt.may_spread(position)) or corrupt.has(life.key, position)
        ):
            self.checked += first is not None
            corrupt.observe((life.key, position), lineage, digest, first, copied)
        elif first is None:
            table[position] = digest
            corrupt.compare_deferred(position, lineage, digest)
        else:
            self.checked += 1
            if first != digest:
                message = (
                    f"two states of lineage {short(lineage)} at position {position}: {first} and {digest}"
                )
                self.fail(message + self.world.audit.differing_parts(position, lineage), e)

    def _table(self, lineage: str) -> list[int | None]:
        self._tables[lineage] = [None] * self._width
        if len(self._tables) > self._window:
            del self._tables[next(iter(self._tables))]
        return self._tables[lineage]

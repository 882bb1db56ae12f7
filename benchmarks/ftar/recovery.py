"""Kills or stops a member of FTAR's ring, and measures how soon the others notice and sum without it.

    python benchmarks/ftar/recovery.py                      a table
    python benchmarks/ftar/recovery.py --members 4 --mib 16 --json

Members are processes on nixl (docs/gpus.md). One of them strikes itself, in each phase of a
round in turn; then a new life of it joins, and so on. So the others change members twice for each strike, and
what they hold is counted: a leak would grow. Times of all processes are of one clock. Who is stopped is found
by its silence, so times count from when the first of the others has noticed.
"""

import argparse
import json
import os
import signal
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from multiprocessing.sharedctypes import RawValue
from pathlib import Path
from typing import Any

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.ftar.ranks import BOUND_S, MIB, Rank, engine_on, heard, on_nixl
from ftruntime.protocol.geometry import geometry
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Summing

VICTIM = 1
SIGNALS = (signal.SIGKILL, signal.SIGSTOP)
PHASES = ("between rounds", "joining", "first chunk", "half way", "last chunk", "clearing up")


# -- members ----------------------------------------------------------------------------------------


def communicator(me: MemberId, options: dict[str, Any]) -> Any:
    import torch

    from ftruntime.ftar.exchange import Patience

    torch.set_num_threads(1)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for who ends this process
    if options.get("remote"):
        as_on_another_host()
    engine = engine_on(options["device"], options["slots"], options["chunk"], "float32")
    patience = Patience(options["patience"], BOUND_S, retries=1)
    return on_nixl(engine, me, options["loop"] == "native", patience=patience)


def as_on_another_host() -> None:
    """Make this process look remote: nobody sees it end or writes to it directly. The memory of a dead writer
    is free at once."""
    from ftruntime.ftar import grants
    from ftruntime.ftar.transport import member_cards as cards

    os.environ.setdefault("UCX_TLS", "^sm")
    cards.Process.is_local = lambda self: False
    grants.DRAIN_S = 0.0


class Sums:
    """Runs rounds of one bucket of ones, so that each sum equals the number of members."""

    def __init__(self, ftar: Any, options: dict[str, Any]) -> None:
        import torch

        self._ftar, self._size, self._float = ftar, options["size"], torch.float32
        self._own = torch.ones(self._size // 4, device=options["device"]).view(torch.uint8)
        self._total = self._unregistered = self._own.clone()

    def reduce(self, round: int, members: tuple[MemberId, ...], **more: Any) -> None:
        del self._total
        (self._total,) = self._ftar.sum_buffers((self._size,)) or (self._unregistered,)
        self._ftar.all_reduce(Summing(round, members, (self._size,), [self._own], [self._total], **more))

    def right(self, members: tuple[MemberId, ...]) -> bool:
        return bool((self._total.view(self._float) == len(members)).all())


def joined(pipe: Connection, ftar: Any) -> tuple[int, tuple[MemberId, ...], int]:
    """Connect to all other members and wait until they are ready. Return the first round, the members and the
    coming fault."""
    pipe.send(ftar.card)
    cards, round, members, strike = heard(pipe)
    for peer, card in cards.items():
        if peer != ftar.me:
            ftar.meet(peer, card)
    pipe.send("met")
    heard(pipe)
    return round, members, strike


def victim(
    pipe: Connection, me: MemberId, phase: str, how: int, struck: Any, options: dict[str, Any]
) -> None:
    """Sums a round, and begins another one, of which ``phase`` is its last."""
    ftar = communicator(me, options)
    sums = Sums(ftar, options)
    round, members, _ = joined(pipe, ftar)

    def strike() -> None:
        struck.value = time.monotonic()
        os.kill(os.getpid(), how)

    sums.reduce(round, members)
    if phase == "between rounds":
        strike()
    shape = geometry((options["size"],), len(members), options["chunk"], options["slots"])
    arm(ftar, phase, shape.total, strike)
    sums.reduce(round + 1, members)


def arm(ftar: Any, phase: str, chunks: int, strike: Callable[[], None]) -> None:
    """Have ``strike`` called in ``phase`` of the next round, in which ``chunks`` come."""
    run = ftar._run
    at = {"joining": 0, "first chunk": 1, "half way": chunks // 2, "last chunk": chunks}.get(
        phase, chunks + 1
    )

    def watched_run(exchange: Any, wanted: Summing) -> None:
        turn = exchange.turn

        def watched_turn(now: float) -> bool:
            while ftar.loop is not None and ftar.loop.wait(20e-6).arrived < min(at, chunks):
                pass  # the native loop goes on by itself, so it is struck up to a few chunks late
            if (ftar.loop.wait(0.0).arrived if ftar.loop else exchange.ring.received) >= at:
                strike()
            return bool(turn(now))

        exchange.turn = watched_turn
        run(exchange, wanted)
        strike()

    ftar._run = watched_run


def survivor(pipe: Connection, me: MemberId, gave_up: Any, options: dict[str, Any]) -> None:
    """Sums round after round with each victim until one fails, and then once more without it."""
    from ftruntime.seams import Failure

    ftar = communicator(me, options)
    sums, abort, noticed = Sums(ftar, options), ftar.engine.abort, [0.0]

    def aborted() -> None:
        noticed[0] = time.monotonic()
        abort()

    ftar.engine.abort = aborted
    while True:
        round, members, strike = joined(pipe, ftar)
        try:
            while True:
                sums.reduce(round, members, given_up=lambda strike=strike: gave_up.value == strike)
                round += 1
        except Failure as failure:
            stopped = time.monotonic()
            report = failure.report
            gave_up.value = strike  # as a vote tells the others
        pipe.send((round, noticed[0], stopped, report))
        round, members = heard(pipe)
        sums.reduce(round, members)
        pipe.send((time.monotonic(), sums.right(members), holds(ftar)))


def holds(ftar: Any) -> dict[str, int]:
    """Count the resources that a member could leak."""
    process = psutil.Process()
    return {
        "descriptors": process.num_fds(),
        "threads": process.num_threads(),
        "sets of slots": 1 + len(ftar.grants.spare) + len(ftar.grants.reserved),  # one is in use
        "MiB": process.memory_info().rss >> 20,
    }


# -- strikes ----------------------------------------------------------------------------------------


def run(options: dict[str, Any], deaths: int, phases: tuple[str, ...] = PHASES) -> list[dict[str, Any]]:
    """Inject each signal ``deaths`` times in every phase, and return the results. After Ctrl-C, return those
    so far."""
    gave_up, struck = RawValue("i", 0), RawValue("d", 0.0)
    others = tuple(MemberId(i, 1) for i in range(options["members"]) if i != VICTIM)
    ranks = {me: Rank(survivor, me, gave_up, options) for me in others}
    kinds = [(phase, how) for phase in phases for how in SIGNALS] * deaths
    found, round = [], 1
    try:
        for strike, (phase, how) in enumerate(kinds, start=1):
            me = MemberId(VICTIM, strike)
            ranks[me] = Rank(victim, me, phase, how, struck, options)
            row, round = once(ranks, me, round, strike, struck)
            found.append({"phase": phase, "how": how.name, **row})
            ranks.pop(me).end()
            if sys.stderr.isatty():
                print(f"\r{strike} of {len(kinds)} strikes", end="", file=sys.stderr)
    except KeyboardInterrupt:
        if not found:
            sys.exit(130)
    finally:
        for rank in ranks.values():
            rank.end()
    return found


def once(
    ranks: dict[MemberId, Rank], victim: MemberId, round: int, strike: int, struck: Any
) -> tuple[dict[str, Any], int]:
    """Inject one fault and run the next round. The times are the slowest member's, in seconds."""
    members = tuple(sorted(ranks))
    cards = {me: rank.hear() for me, rank in ranks.items()}
    for rank in ranks.values():
        rank.tell(cards, round, members, strike)
    for rank in ranks.values():
        rank.hear()
    for rank in ranks.values():
        rank.tell("go")
    left = tuple(me for me in members if me != victim)
    rounds, noticed, stopped, reports = zip(*(ranks[me].hear() for me in left), strict=True)
    for me in left:
        ranks[me].tell(max(rounds) + 1, left)
    again, right, held = zip(*(ranks[me].hear() for me in left), strict=True)
    said = zip(left, rounds, reports, strict=True)
    return {
        "noticed_s": min(noticed) - struck.value,
        "stopped_s": max(stopped) - min(noticed),
        "again_s": max(again) - max(stopped),
        "right": all(right),
        "accused": sorted({replica for report in reports for replica in report.accused}),
        "reasons": [f"{me} in round {round}: {report.reason}" for me, round, report in said],
        "held": {what: max(one[what] for one in held) for what in held[0]},
    }, max(rounds) + 2


def main(words: list[str] | None = None) -> None:
    """Run the benchmark and print its table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--mib", type=float, default=16.0, help="of a bucket")
    parser.add_argument("--deaths", type=int, default=9, help="of each kind in each phase")
    parser.add_argument("--patience", type=float, default=0.25, metavar="S", help="with a silent neighbour")
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help="of slots and kernels")
    parser.add_argument("--loop", choices=("native", "python"), default="native", help="the polling loop")
    parser.add_argument("--remote", action="store_true", help="as between hosts: no shared memory or PIDs")
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args(words)
    if given.members < 3:
        sys.exit(f"ftar_recovery: --members {given.members} leaves nobody to sum with; write 3 or more")
    size = int(given.mib * MIB) // 16 * 16
    options = {
        "members": given.members, "size": size, "slots": 4, "loop": given.loop,
        "device": given.device, "patience": given.patience, "remote": given.remote,
        "chunk": min(MIB, size // given.members // 16 * 16),
    }  # fmt: skip
    rows = run(options, given.deaths)
    print(json.dumps(rows) if given.json else _text(rows, given.patience))
    faults = [
        f"strike {number} ({row['how']}, {row['phase']}): {fault}"
        for number, row in enumerate(rows, start=1)
        for fault in _faults(row)
    ]
    sys.exit("\n".join(faults) or 0)


def _faults(row: dict[str, Any]) -> Iterator[str]:
    if not row["right"]:
        yield "a sum without the victim is wrong"
    if row["accused"] != [VICTIM]:
        yield f"replicas {row['accused']} were accused, not only {VICTIM}: {'; '.join(row['reasons'])}"


def _text(rows: list[dict[str, Any]], patience: float) -> str:
    lines = [
        "| strikes | phase | noticed after, ms | all have stopped, ms more | and summed again, ms more |",
        "|---|---|---|---|---|",
    ]
    for how, phase in sorted({(row["how"], row["phase"]) for row in rows}, key=_place):
        same = [row for row in rows if (row["how"], row["phase"]) == (how, phase)]
        cells = " | ".join(
            _times([row[key] for row in same]) for key in ("noticed_s", "stopped_s", "again_s")
        )
        lines.append(f"| {len(same)} {how} | {phase} | {cells} |")
    early, late = rows[min(len(SIGNALS), len(rows) - 1)]["held"], rows[-1]["held"]
    held = ", ".join(f"{what} {early[what]} -> {late[what]}" for what in early)
    return "\n".join([
        *lines, "", "Medians (worst). Who is stopped is noticed by its silence: after twice the patience of "
        f"{1e3 * patience:g} ms.",
        f"Over {2 * len(rows)} changes of members each of the others held: {held}.",
    ])  # fmt: skip


def _place(kind: tuple[str, str]) -> tuple[str, int]:
    return kind[0], PHASES.index(kind[1])


def _times(seconds: list[float]) -> str:
    return f"{1e3 * statistics.median(seconds):.1f} ({1e3 * max(seconds):.1f})"


if __name__ == "__main__":
    main()

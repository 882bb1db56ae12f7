"""Tests that a stalled worker is replaced when too many messages are queued for it."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from emulator.realtime import envelopes as w
from emulator.realtime import link as links
from emulator.realtime.hub_side import HubSide
from emulator.realtime.worker_side import WorkerSide


def packed(side: Any, other: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """More waits for process ``other`` than may."""
    monkeypatch.setattr(links, "MOST_WAITING", 100)
    side.links[other] = link = links.Link(0, side.number, other, 0, lambda _, packet: heard.append(packet))
    heard: list[bytes | None] = []
    for _ in range(3):
        link.send(b"." * 40)
    assert heard == [None]
    side._hear(link, None)


def test_a_worker_reports_a_stuck_peer_to_the_hub_instead_of_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    side, connected = WorkerSide(1, 0, 1.0, 2, None), []
    side.job, side.where = SimpleNamespace(processes={}), {3: 2}  # type: ignore[assignment]
    monkeypatch.setattr(side, "connect", lambda *which: connected.append(which))
    packed(side, 2, monkeypatch)
    assert side._out == {0: [w.Stuck(0.0, 2)]} and not connected


def test_the_hub_replaces_a_stuck_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[tuple[int, tuple[int, ...]]] = []
    buried: list[int] = []

    def start(number: int, replicas: tuple[int, ...], zero: float | None) -> Any:
        started.append((number, replicas))
        return SimpleNamespace(number=number, replicas=replicas, how="")

    side = HubSide(0, 1.0, [], 1.0, start, lambda worker: buried.append(worker.number))
    side.job, side.zero = SimpleNamespace(kernel=SimpleNamespace(at=lambda *event: None)), 0.0  # type: ignore[assignment]
    monkeypatch.setattr(side, "connect", lambda *which: None)
    for replica in range(3):
        side._engage(next(side._numbers), (replica,))
    side.hear(1, w.Stuck(0.0, 2))
    side.hear(3, w.Stuck(0.0, 2))
    packed(side, 3, monkeypatch)
    assert buried == [2, 3] and started[3:] == [(4, (1,)), (5, (2,))]

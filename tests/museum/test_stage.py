"""Tests the museum's scenario player with overlapping incarnations, partitions and lost stores."""

from __future__ import annotations

import pytest

from fthsdp.selftest.museum import Player
from fthsdp.selftest.museum.exhibits import SMALL
from fthsdp.selftest.museum.stage import OLD
from ftruntime.protocol.config import load

TRAIN = ["hold A store Commit", "hold B store Commit", "start A", "start B", "run", "expect plan A B"]


def played(*steps):
    player = Player(load(SMALL))
    for step in (*TRAIN, *steps):
        player.play(step)
    return player


def ends_well(player):
    player.finish()
    return player.watcher.found == []


def test_a_zombie_runs_on_until_the_store_fences_it():
    player = played("hold a watch", "hold a answers", "succeed A", "run")
    old = player.world.member(OLD)
    assert old is not None and player.world.member(0) > old, "both lives of A are there"
    player.play("release a watch")
    player.play("release a answers")
    player.play("run")
    assert player.world.member(OLD) is None
    assert [reason for replica, reason, _ in player.world.exits if replica == OLD] == [
        "a later life of this replica has registered"
    ]
    assert ends_well(player)


def test_partitioned_replicas_cannot_communicate_until_they_are_rejoined():
    player = played("part A B", "run")
    assert not [link for link in player.world.links if link[0][0] != link[1][0]]
    assert ends_well(player)


@pytest.mark.parametrize("forget", ["forget", "forget 1"])
def test_a_store_that_lost_data_is_rebuilt(forget):
    player = played(forget)
    assert player.world.head is None or player.world.head.epoch == 1
    assert ends_well(player) and player.world.head.epoch == 2


def test_a_store_without_any_report_waits_for_the_operator():
    player = played("crash A", "crash B", "forget", "start A", "start B", "run")
    assert player.world.head is None, "later processes found no job"
    player.play("confirm A")
    player.play("run")
    assert player.world.head is not None

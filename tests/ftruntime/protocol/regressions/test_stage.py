"""Tests the player of scripts with overlapping incarnations, partitions and lost stores."""

import pytest

from ftruntime.protocol.config import load
from tests.tools.regressions import Player
from tests.tools.regressions.catalogue import SMALL
from tests.tools.regressions.stage import OLD

TRAIN = ["hold requests 0 1 at Commit", "start 0 1", "settle", "expect plan 0 1"]


def played(*steps):
    player = Player(load(SMALL))
    for step in (*TRAIN, *steps):
        player.play(step)
    return player


def ends_well(player):
    player.finish()
    return player.watcher.found == []


def test_a_zombie_runs_on_until_the_store_fences_it():
    player = played("hold watch old0", "hold answers old0", "succeed 0", "settle")
    old = player.world.member(OLD)
    assert old is not None and player.world.member(0) > old, "both lives of replica 0 are there"
    player.play("release watch old0")
    player.play("release answers old0")
    player.play("settle")
    assert player.world.member(OLD) is None
    assert [reason for replica, reason, _ in player.world.exits if replica == OLD] == [
        "a later restart of this replica has registered"
    ]
    assert ends_well(player)


def test_partitioned_replicas_cannot_communicate_until_they_are_rejoined():
    player = played("cut 0-1", "settle")
    assert not [link for link in player.world.links if link[0][0] != link[1][0]]
    assert ends_well(player)


@pytest.mark.parametrize("forget", ["forget", "forget 1"])
def test_a_store_that_lost_data_is_rebuilt(forget):
    player = played(forget)
    assert player.world.head is None or player.world.head.epoch == 1
    assert ends_well(player) and player.world.head.epoch == 2


def test_a_store_without_any_report_waits_for_the_operator():
    player = played("crash 0 silent", "crash 1 silent", "forget", "start 0 1", "settle")
    assert player.world.head is None, "later processes found no job"
    player.play("confirm 0")
    player.play("settle")
    assert player.world.head is not None

"""The ring enters each domain of the network once, also with recovering replicas in it."""

import itertools
import random
from collections import Counter

import pytest

from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.proximity import nearest, ring_order


def entries(ring, places):
    """How often the ring enters each domain, at every depth."""
    return Counter(
        places[member][:depth]
        for before, member in zip(ring[-1:] + ring, ring, strict=False)
        for depth in range(1, len(places[member]) + 1)
        if places[before][:depth] != places[member][:depth]
    )


@pytest.mark.parametrize("seed", range(20))
def test_each_building_and_rack_is_entered_once_whichever_two_replicas_recover(seed):
    draw = random.Random(seed)
    places = {MemberId(r, 1): (draw.choice("abcd"), draw.choice("123")) for r in range(9)}
    for count in range(3):
        for recovering in itertools.combinations(sorted(places, key=places.get), count):
            contributors = [member for member in places if member not in recovering]
            ring = ring_order(contributors, recovering, places) + recovering
            assert sorted(ring) == sorted(places)
            assert set(entries(ring, places).values()) == {1}


@pytest.mark.parametrize("place", [(), ("east", "rack-1")])
def test_replicas_in_one_place_stay_in_the_order_of_their_numbers(place):
    members = [MemberId(replica, 1) for replica in range(5)]
    places = dict.fromkeys(members, place)
    contributors = (*members[:2], *members[3:])
    assert ring_order(contributors, members[2:3], places) == contributors
    assert nearest(members[2], contributors, places) == contributors


def test_the_nearest_sources_are_those_of_the_smallest_shared_domain():
    me, rack, building, far, unknown = (MemberId(replica, 1) for replica in range(5))
    places = {me: ("a", "1"), rack: ("a", "1"), building: ("a", "2"), far: ("b", "1")}
    assert nearest(me, (rack, building, far, unknown), places) == (rack,)
    assert nearest(me, (building, far, unknown), places) == (building,)
    assert nearest(me, (far, unknown), places) == (far, unknown)
    assert nearest(me, (), places) == ()

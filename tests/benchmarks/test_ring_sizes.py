"""Sizes of chunks and slots: what the model says of them, and what it chooses."""

import pytest

from benchmarks.ftar.ring_sizes import HOST, LARGEST, Link, choose, nic, seconds
from ftruntime.protocol.congestion import Tier
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.geometry import geometry

MIB = 1 << 20
INSTANT = Link(0.0, 1e-9, 0.0)


@pytest.mark.parametrize("members", [2, 3, 4, 12])
def test_with_no_latency_a_ring_moves_bytes_all_the_time(members):
    size = members * 16 * MIB
    ideal = 2 * (members - 1) / members * size * INSTANT.byte_s
    assert seconds(geometry((size,), members, MIB, 8), INSTANT) == pytest.approx(ideal)


def test_a_single_slot_waits_a_round_trip_for_each_chunk():
    link = Link(1.0, 0.0, 0.0)
    shape = geometry((8 * 64,), 2, 64, 1)
    assert shape.total == 8
    assert seconds(shape, link) >= 8 * link.latency_s
    assert seconds(geometry((8 * 64,), 2, 64, 8), link) < seconds(shape, link)


def test_a_ring_of_one_member_takes_no_time():
    assert seconds(geometry((MIB,), 1, 64 << 10, 4), nic(Tier.RACK)) == 0.0


def test_large_buckets_get_large_chunks_and_small_ones_are_cut_for_all_members():
    near = nic(Tier.RACK)
    assert choose((500 * MIB,), 12, near).chunk_bytes == LARGEST
    small = choose((MIB,), 4, near)
    assert small.chunk_bytes <= MIB // 4


def test_a_distant_neighbour_needs_more_bytes_in_flight():
    def in_flight(tier):
        sizes = choose((4 * MIB,), 2, Link(nic(tier).latency_s, nic(Tier.RACK).byte_s, 1e-6))
        return sizes.chunk_bytes * sizes.slots

    assert in_flight(Tier.REGION) >= in_flight(Tier.RACK)


@pytest.mark.parametrize("buckets", [(1,), (0, 5), (1000, 1000, 3), (96 * MIB, 7 * MIB)])
@pytest.mark.parametrize("members", [2, 3, 7])
def test_the_chosen_sizes_fit_every_bucket_and_the_memory(buckets, members):
    memory = 32 * MIB
    sizes = choose(buckets, members, HOST, memory)
    assert 2 * sizes.chunk_bytes * sizes.slots <= memory
    assert geometry(buckets, members, sizes.chunk_bytes, sizes.slots).total > 0


def test_invalid_arguments_give_one_line_with_value_and_remedy():
    with pytest.raises(ConfigError, match=r"^1000 bytes of memory hold no slots .* at least 262144$"):
        choose((MIB,), 2, HOST, memory=1000)
    with pytest.raises(ConfigError, match=r"^a link of 0 Gb/s"):
        nic(Tier.RACK, gbps=0)

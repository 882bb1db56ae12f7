"""Orders the ring, and chooses the sources of a recovering replica, by the network's topology (design 3.4).

A replica's *place* is a path of ever smaller domains, such as ``("building-1", "rack-7")``. If all places are
equal, as in a job without topology, nothing here changes the order of the replicas' numbers.
"""

from collections.abc import Mapping, Sequence

from .ids import MemberId

Place = tuple[str, ...]


def ring_order(
    contributors: Sequence[MemberId], zeros: Sequence[MemberId], places: Mapping[MemberId, Place]
) -> tuple[MemberId, ...]:
    """Return ``contributors`` in an order in which the ring enters each domain once.

    ``zeros`` are the recovering replicas in the ring, sorted by place. They stand between the last
    contributor and the first, so the order ends near the first of them and begins near the last. If they lie
    in three or more domains, those in between are entered twice.
    """
    first, last = (places.get(zeros[0], ()), places.get(zeros[-1], ())) if zeros else ((), ())

    def key(member: MemberId) -> tuple[int, bool, Place, MemberId]:
        place = places.get(member, ())
        to_first, to_last = _shared_domains(place, first), _shared_domains(place, last)
        # The other domains keep their cyclic order, so that their ranks keep their connections.
        return -to_last if to_last > to_first else to_first, place < first, place, member

    return tuple(sorted(contributors, key=key))


def nearest(
    member: MemberId, sources: tuple[MemberId, ...], places: Mapping[MemberId, Place]
) -> tuple[MemberId, ...]:
    """Return those of ``sources`` that lie in the smallest domain that ``member`` shares with any."""
    shared = [_shared_domains(places.get(member, ()), places.get(source, ())) for source in sources]
    most = max(shared, default=0)
    return tuple(source for source, count in zip(sources, shared, strict=True) if count == most)


def _shared_domains(one: Place, other: Place) -> int:
    differing = (depth for depth, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return next(differing, min(len(one), len(other)))

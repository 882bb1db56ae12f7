"""The whole content of a store as one value: the head, the records, the leases, and where ranks listen."""

import msgspec

from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Address, MemberId
from ftruntime.protocol.record import Record
from ftruntime.protocol.register import Lease, Register

from .messages import RankEndpoint

Seats = dict[Address, RankEndpoint]


class Snapshot(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The store's content. Leases are (member, ttl in seconds); their elapsed time is not stored."""

    head: Head | None = None
    records: tuple[Record, ...] = ()
    leases: tuple[tuple[MemberId, float], ...] = ()
    seats: tuple[RankEndpoint, ...] = ()

    def restored(self) -> tuple[Register, Seats]:
        """Rebuild the store's state and the ranks' endpoints from this snapshot. Leases start at time 0."""
        register = Register()
        register.head = self.head
        register.records = {r.member: r for r in self.records}
        register.leases = {member: Lease(ttl, ttl) for member, ttl in self.leases}
        return register, {(s.replica, s.position): s for s in self.seats}


def snapshot(register: Register, seats: Seats) -> Snapshot:
    leases = tuple((member, lease.ttl) for member, lease in register.leases.items())
    return Snapshot(register.head, tuple(register.records.values()), leases, tuple(seats.values()))


def sit(seats: Seats, seat: RankEndpoint) -> bool:
    """Put a rank's endpoint into ``seats``, and return whether that changed anything. The endpoint of a later
    life is never replaced."""
    address = (seat.replica, seat.position)
    known = seats.get(address)
    if known is not None and (known == seat or known.life > seat.life):
        return False
    seats[address] = seat
    return True

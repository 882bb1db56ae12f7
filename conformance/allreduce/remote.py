"""A proxy for an all-reduce back end that runs in another process, so that a test can kill it."""

from typing import Any

from conformance.processes import Process, ProcessFailed
from ftruntime.protocol.errors import ErrorClass, ErrorReport
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import AllReduce, Failure, Summing

from .ring import BOUND_S, Join

_back_ends: list[AllReduce] = []  # the one of this process


class RemoteMember:
    """Forwards all-reduce calls to a back end in ``process``. The request is copied when the round begins, so
    the back end cannot see a gradient that becomes ready later."""

    notices = False

    def __init__(self, process: Process, join: Join, me: MemberId, dtype: str) -> None:
        self._process = process
        self.card: bytes = process.call(BOUND_S, _open, join, me, dtype)
        self._cards: dict[MemberId, bytes] = {}

    def meet(self, peer: MemberId, card: bytes) -> None:
        self._cards[peer] = card

    def all_reduce(self, wanted: Summing) -> None:
        """Run the all-reduce in the other process. Raises Failure if it fails or the process has ended."""
        cards, self._cards = self._cards, {}
        try:
            found = self._process.call(BOUND_S, _sum, cards, wanted._replace(given_up=bool))
        except ProcessFailed as error:
            found = ErrorReport(ErrorClass.LOCAL_FATAL, str(error))
        if isinstance(found, ErrorReport):
            raise Failure(found)
        for buffer, content in zip(wanted.sums, found, strict=True):
            buffer.copy_(buffer.new_tensor(content))

    def close(self) -> None:
        self._process.kill()


def _open(join: Join, me: MemberId, dtype: str) -> bytes:
    _back_ends.append(join(me, dtype))
    return _back_ends[-1].card


def _sum(cards: dict[MemberId, bytes], wanted: Summing) -> list[Any] | ErrorReport:
    try:
        for peer, card in cards.items():
            _back_ends[-1].meet(peer, card)
        _back_ends[-1].all_reduce(wanted)
    except Failure as failure:
        return failure.report
    return [buffer.cpu().numpy() for buffer in wanted.sums]  # tensors would travel as shared memory

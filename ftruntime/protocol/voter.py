"""Decides when a rank votes yes or no on a round, and how it replies if the round is aborted (design 3.3).

``share.py`` lists the states of a round at a rank. ``member.py`` begins rounds, and applies or drops them.
"""

import msgspec

from . import messages as m
from .comparison import Comparison, Verdict
from .config import JobConfig
from .congestion import Window
from .effects import Abort, Drop, Effect, Exit, Measure, Reconnect
from .errors import ErrorClass, ErrorReport
from .ids import Address, Lineage, MemberId, Position, Replica, Round, Step
from .ring import Ring
from .shard import Phase, Shard
from .share import Share, ShareState
from .timing import LinkTime, Timing, merged


class Voter(Shard):
    """Casts a rank's votes. ``shares`` holds its progress in each round that is still active, oldest
    first."""

    __slots__ = ("_comparison", "_window", "shares")

    def __init__(self, config: JobConfig, replica: Replica, position: Position) -> None:
        super().__init__(config, replica, position)
        self.shares: dict[Round, Share] = {}
        self._window: tuple[MemberId, Window] | None = None  # of the last right neighbour
        self._comparison: Comparison | None = None  # with peers, once there is one

    def _child_vote(self, source: Address, message: m.Vote, now: float, out: list[Effect]) -> None:
        if message.round in self.shares:
            if message.timing is not None:
                self._timing = merged(self._timing, message.timing)
            self._cast_vote(source[1], message.round, message.yes, message.scalars, message.report, out)

    def _child_sealed(self, source: Address, message: m.Sealed, now: float, out: list[Effect]) -> None:
        if message.round in self.shares:
            self._cast_seal(source[1], message.round, message.complete, message.scalars, out)

    def _retire_before(self, share: Share, right: MemberId, out: list[Effect]) -> None:
        """Free the buffers of earlier rounds that were kept in case the neighbour ``right`` lacked chunks.

        Nothing is freed unless ``right`` contributes to the round of ``share``, which shows that it no longer
        needs those chunks.
        """
        if right in share.plan.contributors:
            for round, older in list(self.shares.items()):
                past = round < share.plan.round and older.state is ShareState.APPLIED
                if past and older.ring is not None and older.ring.right == right:
                    self._forget(round, out)

    def _forget(self, round: Round, out: list[Effect]) -> None:
        """Abort the transfers of ``round``, and discard its votes and summed gradients."""
        share = self.shares.pop(round, None)
        self._forget_ballots(round)
        if share is not None:
            out.append(Abort(round))
            out.append(Drop(round))

    def _progress(self, share: Share, out: list[Effect]) -> None:
        """Advance the round of ``share`` after chunks or acks have arrived: forward summed gradients to
        catchers, request their norm, vote, or free the buffers, as far as each is now possible."""
        round = share.plan.round
        if share.source is not None and share.state < ShareState.APPLIED:
            share.source.finished(share.finished_count, out)
        if share.state is ShareState.WORKING and share.has_everything:
            share.move(ShareState.WHOLE)
            if share.ring is not None and self._config.stragglers != "ignore":
                share.whole_at = share.ring.progress_at
            self._measure(share, out)
        self._say_yes(share, out)
        failure = self._failure(share)
        if (
            failure is not None
            and not share.said_no
            and share.state in (ShareState.WORKING, ShareState.WHOLE)
        ):
            share.said_no = True
            self._cast_vote(self.position, round, False, (), failure, out)
        if share.state is ShareState.APPLIED and (share.acknowledged or failure is not None):
            self._forget(round, out)

    def _measure(self, share: Share, out: list[Effect]) -> None:
        if self._config.scalars == 0:
            share.scalars = ()
        else:
            out.append(Measure(share.plan.round))

    def _say_yes(self, share: Share, out: list[Effect]) -> None:
        """Vote yes once the gradients are summed and measured, and the right neighbour has them all (!)."""
        if share.state is ShareState.WHOLE and share.scalars is not None and share.acknowledged:
            if self._comparison is not None and self._comparison.blocks_yes(share.plan):
                self._comparison.wait(2 * self._config.timeouts.chunk, out)
                return
            share.move(ShareState.VOTED)
            if share.ring is not None:
                self._window = (share.ring.right, share.ring.window)
                self._retire_before(share, share.ring.right, out)
                self._time_link(share, share.ring)
            self._cast_vote(self.position, share.plan.round, True, share.scalars, None, out)

    def _failure(self, share: Share) -> ErrorReport | None:
        if share.ring is not None:
            return share.ring.failure
        if share.external is not None:
            return share.external.failure
        if share.sink is not None and share.sink.broken is not None:
            return ErrorReport(
                ErrorClass.PEER_LOST if share.sink.lost else ErrorClass.TRANSIENT, share.sink.broken
            )
        return None

    def summed(self, round: Round, whole: bool, report: ErrorReport | None, out: list[Effect]) -> None:
        """Vote, or reply to a pending abort, now that the driver's own all-reduce of ``round`` has ended."""
        share = self.shares.get(round)
        if share is None or share.external is None:
            return
        share.external.summed(whole, report)
        if share.sealing:
            self._take_seal(share, out)
        self._progress(share, out)
        if share.sealing:
            self._answer_seal(share, out)

    def measured(self, round: Round, scalars: m.Scalars, out: list[Effect], spoilt: bool = False) -> None:
        """Store the summed gradients' statistics, such as the norm, and vote. Repeats do not change them."""
        share = self.shares.get(round)
        if share is None:
            return
        if spoilt:
            rank, step = f"rank {self.position} of replica {self.me.replica}", share.plan.base.step
            self._tell(
                m.Remark(round, "not-finite", f"the gradient of {rank} is not finite at step {step}"), out
            )
        if share.scalars is None:
            share.scalars = scalars
            if share.sealing:
                self._answer_seal(share, out)
        self._progress(share, out)

    def _seal(self, source: Address, message: m.Seal, now: float, out: list[Effect]) -> None:
        """Begin to abort a round (!): stop accepting and acknowledging its chunks, and answer the leader."""
        share = self.shares[message.round]
        share.sealing = True
        self._take_seal(share, out)
        self._answer_seal(share, out)

    def _take_seal(self, share: Share, out: list[Effect]) -> None:
        if share.lacks(out) and share.state is ShareState.WORKING:
            share.move(ShareState.SEALED)

    def _answer_seal(self, share: Share, out: list[Effect]) -> None:
        round = share.plan.round
        if share.state is ShareState.SEALED:
            self._cast_seal(self.position, round, False, (), out)
        elif share.scalars is not None:
            share.sealing = False
            self._cast_seal(self.position, round, True, share.scalars, out)

    # -- timing --------------------------------------------------------------------------------

    def computed(self, step: Step, samples: int, seconds: float, waited_s: float, out: list[Effect]) -> None:
        """Keep a step's timing for the next yes vote, or send it at once if the round was given up."""
        timing = Timing(step, samples, seconds, self.position, seconds - waited_s, seconds - waited_s)
        if any(share.task.ranges and share.plan.base.step == step for share in self.shares.values()):
            self._timing = merged(self._timing, timing)
        else:
            self._tell(m.Late(timing), out)

    def _time_link(self, share: Share, ring: Ring) -> None:
        """Time the link to the right neighbour, from the last chunk received to that neighbour's last ack.
        One window of chunks is sent in that time."""
        timing = self._timing
        if timing is not None and ring.right in share.plan.contributors:
            link = LinkTime(ring.progress_at - share.whole_at, self.position, ring.right.replica)
            self._timing = msgspec.structs.replace(timing, link=max(timing.link, link))

    # -- comparison ----------------------------------------------------------------------------

    def _compare(self) -> Comparison:
        if self._comparison is None:
            c = self._config
            self._comparison = Comparison(
                c.compare_every, self.me, self.position, c.recompute_every, c.microbatch
            )
        return self._comparison

    def checksummed(self, lineage: Lineage, sums: bytes, names: tuple[str, ...], out: list[Effect]) -> None:
        """Compare this rank's checksums of the state ``lineage`` with its peers', and act on the verdict."""
        self._compare().summed(lineage, sums, names, out)
        self._compared(out)

    def recomputed(self, lineage: Lineage, sums: bytes, out: list[Effect]) -> None:
        self._compare().recomputed(lineage, sums, out)
        self._compared(out)

    def _checksums(self, source: Address, message: m.Checksums, now: float, out: list[Effect]) -> None:
        """Compare a peer's checksums with this rank's. Before registration they are ignored (!), because
        they were meant for an earlier incarnation, and this process has no member id yet."""
        if self._config.compares and self.phase is not Phase.NEW:
            self._compare().heard(message)
            self._compared(out)

    def link_failed(self, peer: Replica, out: list[Effect]) -> None:
        """Reconnect to ``peer``, since checksums sent to it may be lost, unless the ring already does so."""
        wanted = self._comparison is not None and self._comparison.may_resend(peer, self._config.ftar.retries)
        if wanted and Reconnect(peer) not in out:
            out.append(Reconnect(peer))

    def tell_again(self, peer: Replica, out: list[Effect]) -> None:
        """Resend the checksums after reconnecting to ``peer``."""
        if self._comparison is not None:
            self._comparison.tell_again(peer, out)

    def _compared(self, out: list[Effect]) -> None:
        """Act on the comparison of checksums: warn, vote no, exit, or let the yes vote go ahead."""
        found = self._compare()
        share = self.shares.get(found.round)
        if share is None:
            self._leave_if_outvoted(out)
            return
        if remark := found.remark():
            self._tell(m.Remark(share.plan.round, "corrupt", remark), out)
        against = found.accused or found.verdict is Verdict.SPLIT
        if against and not share.said_no and share.state in (ShareState.WORKING, ShareState.WHOLE):
            share.said_no = True
            accused = tuple(member.replica for member in found.accused if member != self.me)
            report = ErrorReport(ErrorClass.PEER_LOST, found.reason, accused)
            self._cast_vote(self.position, share.plan.round, False, (), report, out)
        self._progress(share, out)

    def _leave_if_outvoted(self, out: list[Effect]) -> None:
        """Exit after a mismatch of checksums, once the round is dropped and all peers know the result too.

        If this rank differs from the majority, its replica restarts and fetches the majority's state. If
        there is no majority among the states, it exits for good, which stops the job.
        """
        found = self._comparison
        if (
            found is not None
            and found.verdict in (Verdict.SELF, Verdict.SPLIT)
            and found.round not in self.shares
        ):
            out.append(Exit(found.reason, restart=found.verdict is Verdict.SELF))

"""Checks that from a state, a fair run without faults reaches a commit by all replicas, or ends the job.

A job that comes to rest for good, or runs on without such a commit, is stuck.
"""

from ftruntime.protocol.ids import MemberId

from .fair import Fair
from .job import ExploredJob, Move, Row

LIMIT = 2000  # moves of one continuation


class Liveness:
    """Checks that states can make progress. ``continued`` counts the states that have passed the check."""

    def __init__(self, job: ExploredJob) -> None:
        self._job = job
        self._live: set[Row] = set()
        self.continued = 0

    def check(self, row: Row) -> tuple[str, tuple[Move, ...]]:
        """Run on without faults from the state ``row``. Return why the job gets stuck or violates an
        invariant, with the transitions that lead there, or ("", ()) if it makes progress."""
        job, fair = self._job, Fair(self._job)
        if job.bounds.blind >= job.replicas:
            return "", ()
        seen: list[Row] = []
        moves: list[Move] = []
        while row not in self._live and not row[job.ended]:
            if len(moves) >= LIMIT:
                return f"no commit by all replicas within {LIMIT} moves without faults", tuple(moves)
            if not job.progress(row) and (wrong := job.invariants.at_rest(row)):
                return wrong[0], tuple(moves)
            seen.append(row)
            move = fair.next(row)
            if move is None:
                stuck = "deadlock: the job is at rest, without faults, and no commit by all follows"
                return stuck, tuple(moves)
            after, wrong = job.do(row, move, free=True)
            moves.append(move)
            if wrong or (wrong := job.invariants.state(after)):
                return wrong[0], tuple(moves)
            if self._all_committed(row, after):
                break
            row = after
        self._live.update(seen)
        self.continued += 1
        return "", ()

    def _all_committed(self, before: Row, after: Row) -> bool:
        old, new = self._job.head(before), self._job.head(after)
        if old is None or new is None or self._job.bounds.until:
            return False
        everybody = new.end.round > old.end.round and len(new.end.contributors) == self._job.replicas
        return everybody and not self._must_grow(after, new.end.contributors[-1])

    def _must_grow(self, row: Row, last: MemberId) -> bool:
        """Whether the last replica has yet to restart with all its GPUs. ``last`` is its incarnation.

        The restart is due once the lost GPU is repaired, provided that the job can train without the replica.
        It is still outstanding if ``last`` is shrunk or has exited.
        """
        job = self._job
        if not job.bounds.shrinks or row[job.gpu_lost] or job.config.min_replicas == job.replicas:
            return False
        node = job.leader(row, last)
        return node is None or node.shrunk

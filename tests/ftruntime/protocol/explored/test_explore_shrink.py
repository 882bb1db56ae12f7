"""A replica shrinks and grows beside a whole one, in explored orders of events."""

import msgspec
import pytest

from ftruntime.protocol.leaving import Leaving
from ftruntime.protocol.planner import Members
from tests.tools.explore import Bounds, explore
from tests.tools.explore.search import Search, walk

CYCLE = Bounds(shrinks=1, pace="quickest-first", rounds=6, crashes=0, lost_answers=0, timers=0)


@pytest.mark.slow
def test_the_exploration_covers_commits_of_the_shrunk_incarnation_and_the_next():
    search = Search(CYCLE)
    assert search.run(None), search.violation.text()
    heads = (search.job.registers.table[number].head for number in range(1, len(search.job.registers.table)))
    heads = (head for head in heads if head.round <= 3 + CYCLE.rounds)  # later ones are of continuations
    trained = ({str(member) for commit in head.chain for member in commit.contributors} for head in heads)
    assert any({"1.2", "1.3"} <= lives for lives in trained)


@pytest.mark.slow
@pytest.mark.parametrize("batch", ["elastic", "constant"])
def test_shrinking_among_other_faults_is_safe_in_any_event_order(batch):
    report = walk(Bounds(ranks=2, shrinks=2, rounds=12, restarts=1, batch=batch), 15, 0)
    assert report.complete, report.text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "mutant", "violated"),
    [
        (Members, "layouts", lambda self, among: {}, "deals 2 samples to 1.2, which is shrunk"),
        (Members, "growing", lambda self, member: False, "no commit by all"),
        (
            Leaving,
            "_may_grow",
            lambda self, head, me: self.grow_after is not None,
            "exits to grow, but round",
        ),
    ],
)
def test_removing_a_shrink_rule_causes_a_violation(monkeypatch, owner, name, mutant, violated):
    monkeypatch.setattr(owner, name, mutant)
    assert violated in explore(msgspec.structs.replace(CYCLE, liveness_every=100)).violation.invariant

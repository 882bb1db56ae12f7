"""Ranks that do not talk to the store report the same rounds as their leader."""

from ftruntime.observe import Observer
from ftruntime.protocol.ids import MemberId
from tests.ftruntime.protocol.builders import job
from tests.tools.explore.starts import PASSING
from tests.tools.explore.world import World


class ObservedWorld(World):
    """The real protocol, with observers on both ranks of replica 0."""

    def __init__(self):
        super().__init__(job())
        self.emitted = [], []
        self.observers = {
            (0, position): Observer(0, position, lambda: MemberId(0, 1), 2, [events.append], lambda: 0.0)
            for position, events in enumerate(self.emitted)
        }

    def tell(self, at, event):
        if at in self.observers:
            self.observers[at].event(event)
        super().tell(at, event)

    def outcomes(self, position):
        return [(x.event, x.round, x.step) for x in self.emitted[position] if x.event in ("commit", "closed")]

    def run_to(self, step):
        for turn in range(20_000):
            if self.devices[0, 1].state[0] == step:
                return
            ready = [action for action in self.actions() if action.kind != "timer"]
            ready = ready or [action for action in self.actions() if action.name in PASSING]
            self.do(ready[turn % len(ready)])
        raise AssertionError(f"step {step} was not reached")


def test_every_rank_reports_commits_and_closes_with_their_round_and_step():
    world = ObservedWorld()
    for replica in range(3):
        world.start(replica)
    world.run_to(2)
    world.crash(2)
    world.lost(2, 1)
    world.run_to(4)
    assert [event for event, _, _ in world.outcomes(0)] == ["commit", "commit", "closed", "commit", "commit"]
    assert world.outcomes(1) == world.outcomes(0)

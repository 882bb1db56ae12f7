"""A model-based test: for any sequence of requests, the store must behave like an in-memory reference.

All Hypothesis examples share one store, so each starts from the content that earlier ones left. Requests are
generated relative to that content (the current, previous or next incarnation), so every rule can run in every
state.
"""

from typing import Any, Final

import hypothesis
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from conformance.broken import Broken, difference
from conformance.examples import Failures, example_settings
from ftruntime.protocol import store as s
from ftruntime.protocol.head import successor
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.register import Lease, Register
from ftruntime.protocol.registry import genesis

from .describe import contrast, line
from .member import Member
from .values import CONFIG, TTL, cas, record

FENCING: Final = 9  # the guarantee
askers = st.integers(0, 1)
replicas = st.integers(0, CONFIG.replicas - 1)
lives = st.sampled_from((-1, 0, 1))  # offset from the replica's latest incarnation


class StoreMachine(RuleBasedStateMachine):
    """Sends random requests from two clients to the store, and compares the results with ``model``."""

    def __init__(self, members: list[Member], failures: Failures | None = None) -> None:
        super().__init__()
        self._members, self.model, self._failures = members, Register(), failures or Failures()
        self._failures.look_further()
        for member in members[0].read().leased:
            members[0].ask(s.Expire(member))
        view = members[0].read()
        self.model.head, self.model.records = view.head, {r.member: r for r in view.records}
        self._history = [f"the store has {line(view)}"]

    def _both(self, asker: int, request: s.Request) -> Any:
        self._history.append(f"member {asker}: {line(request)}")
        try:
            expected, answer = self.model.execute(request, 0.0), self._members[asker].ask(request)
            self._equal("the answer", expected, answer)
            self._shows_the_same()
        except Broken as error:
            broken = Broken(error.promised, error.came, self._history, error.guarantee)
            self._failures.add(broken)
            raise broken from None
        return answer

    def _equal(self, what: str, expected: Any, came: Any) -> None:
        if found := difference(came, expected):
            promised, came = contrast(expected, came, found)
            fences = isinstance(expected, s.PutDone | s.Renewed)
            raise Broken(f"{what} {promised}", came, guarantee=FENCING if fences else None)

    def _shows_the_same(self) -> None:
        """Check that the store shows the same head, records and leases as the model.

        One difference is allowed while a replica's new incarnation has written a record but is not yet in the
        head. The store may then keep the old incarnation's lease until it expires, because the protocol does
        not rely on that lease ending sooner.
        """
        view, expected = self._members[0].ask(s.Read(True)), self.model.view()
        succeeded = self.model.succeeded
        registered = {} if view.head is None else dict(enumerate(view.head.incarnations))
        fenced = {m for m in view.leased if m.incarnation < registered.get(m.replica, (0,))[0]}
        shown = [m for m in view.leased if m in fenced or not succeeded(m)]
        wanted = [m for m in expected.leased if not succeeded(m)]
        self._equal(
            "a view that shows", s.View(expected.head, expected.records, tuple(wanted)),
            s.View(view.head, view.records, tuple(shown)),
        )  # fmt: skip
        # The model follows the store's choice: such a lease counts again when its successor's has ended.
        self.model.leases = dict.fromkeys(view.leased, Lease(TTL, TTL))

    def _life(self, replica: int, offset: int) -> MemberId:
        known = [m.incarnation for m in (*self.model.records, *self.model.leases) if m.replica == replica]
        head = self.model.head
        latest = max(0 if head is None else head.incarnations[replica][0], *known, 0)
        return MemberId(replica, max(0, latest + offset))

    @rule(asker=askers)
    def found(self, asker: int) -> None:
        """Try to write the first head of a job, which only an empty store accepts."""
        self._both(asker, cas(None, genesis(CONFIG)))

    @rule(asker=askers, behind=st.booleans(), replica=replicas, new_life=st.booleans())
    def swap(self, asker: int, behind: bool, replica: int, new_life: bool) -> None:
        """Try to replace the head by compare-and-set. With ``behind`` the request names an outdated version,
        and with ``new_life`` the new head registers the next incarnation of ``replica``."""
        head = self.model.head
        if head is None:
            return self.found(asker)
        incarnations = list(head.incarnations)
        if new_life:
            incarnations[replica] = (self._life(replica, 1).incarnation, "nonce")
        after = successor(head, incarnations=tuple(incarnations))
        request = cas(head, after)
        self._both(asker, s.Cas(request.epoch, request.version - behind, after))

    @rule(asker=askers, replica=replicas, life=lives, round=st.integers(0, 3))
    def put(self, asker: int, replica: int, life: int, round: int) -> None:
        member = self._life(replica, life)
        self._both(asker, s.Put(record(replica, member.incarnation, round)))

    @rule(asker=askers, replica=replicas)
    def speak_as_life_0(self, asker: int, replica: int) -> None:
        self._both(asker, s.Put(record(replica, 0)))

    @rule(asker=askers, replica=replicas, life=lives)
    def renew(self, asker: int, replica: int, life: int) -> None:
        self._both(asker, s.Renew(self._life(replica, life), TTL))

    @rule(asker=askers, replica=replicas, life=lives)
    def expire(self, asker: int, replica: int, life: int) -> None:
        self._both(asker, s.Expire(self._life(replica, life)))


def hold_against_register(members: list[Member], examples: int, seed: int = 0) -> None:
    """Test the store against the model on random requests. Raises Broken with the shortest failure."""
    failures = Failures()
    machine: Any = hypothesis.seed(seed)(lambda: StoreMachine(members, failures))
    with failures.raise_shortest():
        run_state_machine_as_test(machine, settings=example_settings(examples))

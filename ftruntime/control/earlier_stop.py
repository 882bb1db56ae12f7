"""Cancels an operator's stop order from an earlier launch, so that the job can continue (docs/operate.md)."""

from collections.abc import Callable
from typing import Final

from ftruntime.observe import inform, say
from ftruntime.protocol import store as s
from ftruntime.protocol.head import Status
from ftruntime.protocol.steering import proceed
from ftruntime.wire import Loop

ASK_AGAIN_S: Final = 0.05
REPEAT_S: Final = 10.0  # between messages about a store that does not answer


class EarlierStop:
    """Cancels an earlier stop order in the job's head, and polls the store until that has taken effect.

    ask:     sends a request to the store, whose answer must be passed to ``answered``
    reason:  returns why the store does not answer, or ""
    """

    def __init__(self, loop: Loop, ask: Callable[[s.Request], object], reason: Callable[[], str]) -> None:
        self._loop = loop
        self._ask = ask
        self._reason = reason
        self._is_lifted = False
        self._is_announced = False
        self._waiting: list[Callable[[], object]] = []
        self._warn_at_s = loop.now() + REPEAT_S
        loop.soon(self._read)

    def when_lifted(self, then: Callable[[], object]) -> None:
        """Call ``then`` once the store confirms that no stop command from an earlier launch is in force."""
        if self._is_lifted:
            then()
        else:
            self._waiting.append(then)

    def _read(self) -> None:
        if self._is_lifted:
            return
        self._loop.after(ASK_AGAIN_S, self._read)
        self._ask(s.Read(linearizable=True))
        if self._waiting and self._loop.now() >= self._warn_at_s:
            self._warn_at_s = self._loop.now() + REPEAT_S
            say(f"no replica starts until the store answers: {self._reason() or 'it is silent'}")

    def answered(self, call: int, answer: s.Answer) -> None:
        """Handle the store's ``answer``: cancel a stop order, or else run the ``when_lifted`` callbacks."""
        if self._is_lifted or not isinstance(answer, s.View):
            return
        head = answer.head
        if head and head.finished and head.steering.goal is not None and head.status is not Status.LOST:
            if not self._is_announced:
                self._is_announced = True
                inform(f"the job was told to stop after step {head.end.step}, and now continues")
            self._ask(s.Cas(*head.order, proceed(head)))
            return
        if head and head.steering.goal is not None:  # the job has not carried it out, so it stands
            inform(f"the job was told to stop after step {head.until}")
        self._is_lifted = True
        for then in self._waiting:
            then()
        self._waiting.clear()

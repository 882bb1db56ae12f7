"""Saves a job by the clock, with the request that the command ``fthsdp tell save`` makes."""

from functools import partial
from typing import Final

from ftruntime.control.head_change import ANSWER_S, HeadChange
from ftruntime.driver import Driver
from ftruntime.protocol import steering
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head
from ftruntime.stores.query import Connect

LOOKS: Final = 20  # at the head within one interval


class SaveClock:
    """Asks for a checkpoint whenever the job has neither listed nor requested one for ``minutes``.

    Every leader has a clock, so one that restarts delays nothing. The first request resets the others.
    """

    def __init__(self, driver: Driver, minutes: float) -> None:
        self._driver = driver
        self._interval_s = 60 * minutes
        self._saves: object = None
        self._since_s = 0.0
        driver.loop.call(self._look)

    def _look(self) -> None:
        driver, loop = self._driver, self._driver.loop
        loop.after(max(0.05, self._interval_s / LOOKS), self._look)
        head = driver.rank.leader.session.client.head if driver.rank.leader else None
        if head is None:
            return
        if _saves(head) != self._saves:
            self._saves, self._since_s = _saves(head), loop.now()
        elif loop.now() - self._since_s >= self._interval_s and not head.stored(head.end.lineage):
            at = Connect(str(driver.settings.store), driver.config.job, driver.settings.token)
            HeadChange(loop, at, partial(_save_once, self._saves), lambda outcome: None, ANSWER_S)


def _saves(head: Head) -> object:
    return head.checkpoints[-1:], head.steering.save


def _save_once(known: object, head: Head) -> Head:
    if _saves(head) != known:
        raise ConfigError("another replica has asked first")
    earlier = head.steering.save
    keeps = earlier is not None and earlier.keep and not any(map(earlier.met_by, head.checkpoints))
    return steering.save(head, keeps)

"""Lets a script end its whole job, with the order that ``fthsdp tell stop`` gives."""

from __future__ import annotations

from concurrent.futures import Future

from ftruntime.driver import Driver
from ftruntime.launch.orders.head_change import HeadChange, Outcome
from ftruntime.protocol import steering
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head
from ftruntime.stores.query import Connect, Unreachable


def order_stop(driver: Driver) -> Head | None:
    """Make the step that the job is training now its last, and wait until the store has that order.

    Returns the head with the order, or None if the job ends by that step anyway. Raises Unreachable if the
    store does not answer within ``timeouts.round``.
    """
    settings = driver.settings
    at = Connect(str(settings.store), driver.config.job, settings.token)
    outcome: Future[Outcome] = Future()
    seconds = driver.config.timeouts.round
    driver.loop.call(lambda: HeadChange(driver.loop, at, _stop_once, outcome.set_result, seconds))
    result = outcome.result()
    if isinstance(result, Unreachable):
        raise result
    return result if isinstance(result, Head) else None


def _stop_once(head: Head) -> Head:
    """Return ``head`` with an order to stop after the current step. Raises ConfigError if the job ends by
    then anyway, as it does when another replica has given the order first."""
    if 0 < head.until <= head.end.step + 1:
        raise ConfigError("the job ends by then anyway")
    return steering.stop(head, head.end.step + 1)

"""Lets a script stop all replicas of its job, in the same way as the command ``fthsdp tell stop``."""

from concurrent.futures import Future

from ftruntime.control.head_change import HeadChange, Outcome
from ftruntime.driver import Driver
from ftruntime.protocol import steering
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head
from ftruntime.stores.query import Connect, Unreachable


def order_stop(driver: Driver) -> Head | None:
    """Ask the job to stop after its current step, and wait until the store has recorded the request.

    Returns the updated head, or None if the job ends by that step anyway. Raises Unreachable if the store
    does not answer within ``timeouts.round``.
    """
    driver.device.state.hold_if_fenced()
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
    """Return ``head`` changed so that the job stops after the current step. Raises ConfigError if the job
    ends by then anyway, as when another replica has requested the stop first."""
    if 0 < head.until <= head.end.step + 1:
        raise ConfigError("the job ends by then anyway")
    return steering.stop(head, head.end.step + 1)

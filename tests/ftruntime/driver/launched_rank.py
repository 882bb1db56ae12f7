"""A training script without torch, for ``fthsdp launch``: ``-m tests.ftruntime.driver.launched_rank
[options]``.

A file ``EVENT-REPLICA-POSITION`` in the job's folder makes that rank misbehave once, as ``EVENTS`` says.
"""

import argparse
import ctypes
import os
import signal
import time

import msgspec

from ftruntime.driver import Driver, Settings
from ftruntime.protocol.config import Ftar, JobConfig
from ftruntime.train.membership.environment import environment

from .rank import asked, train
from .toy import ELEMENTS, Toy

ERROR = "expected [batch, seq] in [/data] \x1b]0;title\x07"
FOR_EVER_S = 100_000


def fork_and_die(driver):
    if os.fork() == 0:
        time.sleep(25)
        os._exit(0)
    os.kill(os.getpid(), signal.SIGKILL)


def fork_and_live(driver):
    if os.fork() == 0:
        (driver.settings.journal.parent / "forked").touch()
        time.sleep(300)
        os._exit(0)


def fail(driver):
    raise ValueError(ERROR)


def stuck_call():
    time.sleep(FOR_EVER_S)


EVENTS = {
    "fork": fork_and_die,
    "child": fork_and_live,
    "error": fail,
    "delay": lambda driver: time.sleep(25),
    "hang_training": lambda driver: stuck_call(),
    "hang_copying": lambda driver: driver.device.threads()["copying"](stuck_call),
    "hang_control": lambda driver: driver.loop.call(stuck_call),
    "hang_interpreter": lambda driver: ctypes.PyDLL(None).sleep(FOR_EVER_S),  # keeps the interpreter's lock
}


def misbehave(driver):
    for name, event in EVENTS.items():
        if asked(driver, name):
            event(driver)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--step-seconds", type=float, default=0.2)
    parser.add_argument("--until", type=int, default=0)
    parser.add_argument("--checkpoint-every", type=int, default=0)
    parser.add_argument("--no-audit", action="store_true")
    options, me = parser.parse_args(), environment()
    config = JobConfig(
        replicas=me.replicas, ranks_per_replica=me.ranks, min_replicas=1, samples_per_step=4,
        job=os.environ["FTHSDP_JOB"], checkpoint_every=options.checkpoint_every,
        ftar=Ftar(buckets=(4 * ELEMENTS,), chunk_bytes=1024, sums=me.sums or "ring"),
    )  # fmt: skip
    if (me.replica, me.position, me.life) == (0, 0, 0):
        (me.journals / "job.json").write_bytes(msgspec.json.encode(config))
    settings = Settings(
        config, me.replica, me.position, me.life, me.store, me.token, me.interface,
        journal=me.journals / f"{me.replica}-{me.position}-{me.life}.log", audit=not options.no_audit,
        checkpoints=me.checkpoints, observe=me.observe,
    )  # fmt: skip
    toy = Toy(me.position, buckets=1)
    train(Driver(settings, toy), toy, options.until, options.step_seconds, misbehave)


if __name__ == "__main__":
    main()

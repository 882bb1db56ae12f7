"""One rank of a test's job, as ``forked_ranks`` runs it."""

import signal
import time
from pathlib import Path

import msgspec
import numpy as np

from ftruntime.data import corpus_digest, sample_ids
from ftruntime.driver import Driver, Settings

from .toy import Tokens, Toy


def hold(folder, where):
    """Wait until the test deletes its file ``hold-WHERE``, if there is one."""
    while (folder / f"hold-{where}").exists():
        time.sleep(0.01)


def main(file, pause, until):
    settings = msgspec.json.decode(Path(file).read_bytes(), type=Settings, dec_hook=lambda kind, x: kind(x))
    toy = Toy(settings.position, len(settings.config.ftar.buckets))
    toy.before_update = lambda number: hold(Path(file).parent, f"update-{number}")
    hold(Path(file).parent, f"life-{settings.life}")
    driver = Driver(settings, toy)
    train(driver, toy, until, pause)


def train(driver, toy, until, pause=0.0, each_step=lambda driver: None):
    """What a training script does, until the job ends."""
    corpus = Tokens()
    driver.start(until)
    for work in driver.worker.works():
        each_step(driver)
        time.sleep(pause + (4.0 if asked(driver, "slow", once=False) else 0.0))
        if asked(driver, "crash"):
            signal.raise_signal(signal.SIGKILL)
        tokens = b"".join(corpus.tokens(*sample) for sample in sample_ids(work.ranges))
        work.corpus_digest = corpus_digest(corpus, work.ranges)
        overflows = asked(driver, "overflow")
        toy.flips = toy.flips or asked(driver, "flip")  # in the update, so that the log has seen it once
        for bucket, block in enumerate(work.grads):
            block.view(np.float32)[:] = np.inf if overflows else toy.gradient(bucket, tokens)
            block[0] ^= asked(driver, "miscompute", once=False)
            block[-1] ^= not work.discarded and asked(driver, "miscompute_once")
            work.ready(bucket)
    driver.stop()


def asked(driver, what, once=True):
    """A test may have something go wrong at a rank, by a file ``what-REPLICA-POSITION``."""
    journal = driver.settings.journal
    file = journal and journal.parent.parent / "{}-{}-{}".format(what, *driver.address)
    if not (file and file.exists()):
        return False
    if once:
        file.unlink()
    return True

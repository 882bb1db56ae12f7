"""``python -m tests.ftruntime.train.held REPLICA STEP SCRIPT...``: the replica's first life stops there until
killed.

A small job could otherwise finish before the test that means to kill it gets a processor.
"""

import runpy
import sys
import threading

from ftruntime.train import Trainer


def hold(replica, number):
    steps = Trainer.steps

    def held(job, until=None):
        for step in steps(job, until):
            if (job.me.replica, job.me.life) == (replica, 0) and step.number >= number:
                print(f"replica {replica} is held", flush=True)
                threading.Event().wait()
            yield step

    Trainer.steps = held


if __name__ == "__main__":
    hold(*map(int, sys.argv[1:3]))
    del sys.argv[:3]
    runpy.run_path(sys.argv[0], run_name="__main__")

"""Runs the ``case_*`` functions of a file, each in a forked process: mock GPUs cannot be uninstalled.

``test_cases.py`` makes a pytest item of each. ``python -m tests.emulator.gpu.device_cases WORD`` runs them
directly.
"""

import contextlib
import gc
import multiprocessing
import runpy
import sys
from multiprocessing.connection import Connection

_pytest: list[Connection] = []


def serve(module, descriptor):
    """Run the set-up of ``module``, and then each case whose name arrives on ``descriptor``."""
    _pytest.append(Connection(descriptor))
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def sum_as_several_replicas_do():
    """Give the only replica of this process buffers for sums, and a real all-reduce."""
    from ftruntime.train import start_up

    start_up.takes_scales = lambda memory, config: False  # It decides only on the update in place there.


def run_cases(names):
    gc.freeze()  # or each fork's collector walks through all of torch, and copies its pages
    if _pytest:
        with contextlib.suppress(EOFError):
            while True:
                _pytest[0].send(_exit_status(names, _pytest[0].recv()))
        return
    words = sys.argv[1:] or [""]
    chosen = [name for name in names if name.startswith("case_") and any(word in name for word in words)]
    failed = [f"{name} ({status})" for name in chosen if (status := _exit_status(names, name))]
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)


def _exit_status(names, name):
    process = multiprocessing.get_context("fork").Process(target=names[name], name=name)
    process.start()
    process.join()
    return process.exitcode

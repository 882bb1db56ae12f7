"""The simulator's child process. It reads one history a line, and answers each with a line of its outcome.

Each history runs in a fork, so it depends on no earlier one. The server itself runs only a fixed warm-up,
which does the lazy imports and fills the caches that each fork would otherwise fill again.
"""

import faulthandler
import gc
import os
import sys
import traceback
import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from importlib import import_module
from importlib.util import find_spec
from os import _exit, fork  # the real ones
from typing import Final

import msgspec
import numpy  # noqa: F401 - a native library is imported before the system is replaced

from .system import install
from .system.memory import memory

LIMIT_S: Final = 300  # of real time, for a thread that spins
ENTRY_MODULES: Final = ("ftruntime.launch.command", "ftruntime.stores.serve", "ftruntime.launch.run_status")
WARM_UP: Final = """{"script": "%s", "settings": {"checkpoint_every": 2}, "launches": [
    {"until": 3, "way": "nodes", "replicas": 2, "ranks": 2, "faults": [
        {"fault": {"kind": "out_of_memory", "rank": [0, 0], "point": "apply.done"}},
        {"fault": {"kind": "live_page", "point": "apply.done"}}]},
    {"until": 3, "replicas": 2, "ranks": 2, "changes": ["go_back"]}]}"""


def _hide_harness() -> None:
    """Keep a Trainer from hashing and searching the harness as a part of its script, as in a checkout."""
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in ("conformance", "faultinject", "emulator"):
            vars(module).pop("__file__", None)


def serve(script: str, around: Callable[..., AbstractContextManager[object]] = nullcontext) -> None:
    """Simulate histories of ``script`` until the standard input ends. Each runs within ``around(planted)``,
    by which a test's own server changes the runtime or the hosts."""
    requests, answers, errors = sys.stdin.buffer, sys.stdout.buffer, sys.stderr
    gc.disable()  # a collection would run the finalizers of one virtual process in another
    if script == "trainer":
        from .system import torch_library

        torch_library.install()
    if has_ftar := script == "trainer" and find_spec("triton") is not None:
        import_module("triton.language")
    install.install()
    from .history import Finding, History, Outcome
    from .scheduler import simulate

    for name in (f"{__package__}.scripts.driver", f"{__package__}.scripts.{script}", *ENTRY_MODULES):
        import_module(name)
    if has_ftar:
        import_module(".rdma", __package__).install()
    memory.add_package("ftruntime")
    _hide_harness()
    warnings.simplefilter("ignore")
    gc.freeze()
    faulthandler.dump_traceback_later(LIMIT_S, exit=True, file=errors)
    simulate(msgspec.json.decode(WARM_UP % script, type=History))
    faulthandler.cancel_dump_traceback_later()
    _hide_harness()
    gc.freeze()

    def answer(outcome: Outcome) -> None:
        answers.write(msgspec.json.encode(outcome) + b"\n")
        answers.flush()

    for request in requests:
        history, planted = msgspec.json.decode(request, type=tuple[History, dict[str, str]])
        changed = around(planted)  # before the fork, so that its caches serve later histories too
        if not (child := fork()):
            faulthandler.dump_traceback_later(LIMIT_S, exit=True, file=errors)
            try:
                with changed:
                    outcome = simulate(history, is_hasty=bool(planted))
                answer(outcome)
            except BaseException:  # without an answer, the client would wait for ever
                answer(Outcome((Finding("simulator", traceback.format_exc()),)))
            finally:
                _exit(0)
        if status := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
            answer(Outcome((Finding("simulator", f"it spins or has crashed, with status {status}"),)))
    _exit(0)  # or Python would unwind the threads of the warm-up


if __name__ == "__main__":
    serve(sys.argv[1])

"""Runs the ``case_*`` functions of a file, each in a forked process: mock GPUs cannot be uninstalled."""

from __future__ import annotations

import gc
import multiprocessing
import sys


def run_cases(names):
    cases = {name: case for name, case in names.items() if name.startswith("case_")}
    failed = []
    gc.freeze()  # or each fork's collector walks through all of torch, and copies its pages
    for name, case in cases.items():
        if not sys.argv[1:] or any(word in name for word in sys.argv[1:]):
            process = multiprocessing.get_context("fork").Process(target=case, name=name)
            process.start()
            process.join()
            failed += [f"{name} ({process.exitcode})"] if process.exitcode else []
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)

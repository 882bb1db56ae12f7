"""Installs the probe in each Python process that a tested job starts. This folder is first on PYTHONPATH."""

import importlib.machinery
import importlib.util
import os
import sys


def _run_shadowed_module() -> None:
    """Run the environment's own ``sitecustomize``, which this file hides."""
    rest = [entry for entry in sys.path if os.path.abspath(entry) != os.path.dirname(__file__)]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize", rest)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


_run_shadowed_module()
if importlib.util.find_spec("fthsdp") is not None:
    from ftruntime.after_import import when_imported

    when_imported("torch", lambda: importlib.import_module("fthsdp.crashtest.probe.install").install())

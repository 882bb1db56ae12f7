"""Runs in each rank that a launcher starts as a new process. The rank's own children do not inherit it."""

import importlib
import importlib.util
import os
import sys

_HERE = os.path.dirname(__file__)
sys.path[:] = [entry for entry in sys.path if entry != _HERE]
os.environ["PYTHONPATH"] = os.environ["PYTHONPATH"].removeprefix(_HERE).removeprefix(os.pathsep)
if not os.environ["PYTHONPATH"]:
    del os.environ["PYTHONPATH"]
if importlib.util.find_spec("ftruntime") is not None:
    importlib.import_module("ftruntime.copies").refuse_copies()

# Run the environment's own module of this name, which this file has hidden.
_this = sys.modules.pop(__name__)
if importlib.util.find_spec(__name__) is not None:
    importlib.import_module(__name__)
sys.modules.setdefault(__name__, _this)

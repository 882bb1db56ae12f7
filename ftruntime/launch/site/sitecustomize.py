"""Prepares each rank that a launcher starts as a new process, and calls the hook (``hook.py``) if one is set.

Python runs this file at start-up if its folder is on PYTHONPATH. The launcher's entry there is removed, so
that it affects only the rank. Whoever sets a hook adds a second entry, which child processes inherit.
"""

import importlib.util
import os
import sys
from importlib.machinery import PathFinder

_HERE = os.path.dirname(__file__)
_has_hook = bool(os.environ.get("FTHSDP_HOOK"))
_paths = os.environ.get("PYTHONPATH", "").split(os.pathsep)
_others = [entry for entry in sys.path if entry != _HERE]
sys.path[:] = [*_others, _HERE] if _has_hook else _others

if _paths.count(_HERE) > _has_hook:
    _paths.remove(_HERE)
    os.environ["PYTHONPATH"] = os.pathsep.join(_paths)
    if not os.environ["PYTHONPATH"]:
        del os.environ["PYTHONPATH"]
    if sys.version_info >= (3, 14) and importlib.util.find_spec("ftruntime") is not None:
        importlib.import_module("ftruntime.launch.ranks.launched_rank").prepare_rank()

# Run the environment's own module of this name, which this file has hidden.
_spec = PathFinder.find_spec(__name__, _others)
if _spec is not None and _spec.loader is not None:
    sys.modules[__name__] = importlib.util.module_from_spec(_spec)
    _spec.loader.exec_module(sys.modules[__name__])

if _has_hook and os.environ.get("FTHSDP_EARLY_HOOK"):
    importlib.import_module("_fthsdp").load(os.environ["FTHSDP_EARLY_HOOK"]).enter()
if _has_hook and "FTHSDP_ROOM" not in os.environ:  # a warm process calls the hook itself
    # The call that is arranged last comes last.
    importlib.import_module("_fthsdp").call_hook("prepare")
    importlib.import_module("_fthsdp").call_hook("enter", False)

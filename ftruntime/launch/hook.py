"""Lets dry runs and crash tests run their own code in the processes of a job, through a single hook.

``FTHSDP_HOOK`` names one of our modules, whose two functions are called once torch has been imported:

    prepare()       once in a warm process before it forks, and once in each newly started interpreter
    enter(is_fork)  after ``prepare``, in each forked process and in each newly started interpreter

``FTHSDP_EARLY_HOOK`` names a second module, whose ``enter()`` each new interpreter calls at once, also if it
never imports torch. Both are loaded under private names (``site/_fthsdp.py``), so they cannot shadow a module
of the script.
"""

import os
import sys
from importlib import import_module
from pathlib import Path
from typing import Any, Final

HOOK: Final = "FTHSDP_HOOK"
EARLY_HOOK: Final = "FTHSDP_EARLY_HOOK"
SITE: Final = Path(__file__).with_name("site")


def hook_variables(module: str) -> dict[str, str]:
    """Return the environment variables that make ``module`` the hook of all processes that inherit them."""
    others = [path for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path != str(SITE)]
    return {HOOK: module, "PYTHONPATH": os.pathsep.join([str(SITE), *filter(None, others)])}


def private_names() -> Any:
    """Import and return ``site/_fthsdp.py``, which loads our packages under private names."""
    if str(SITE) not in sys.path:
        sys.path.append(str(SITE))
    return import_module("_fthsdp")


def call_hook(function: str, *arguments: object) -> None:
    """Call a function of the hook, if there is one."""
    if os.environ.get(HOOK):
        private_names().call_hook(function, *arguments)


def free_names() -> None:
    """Remove ``emulator`` and our other generic names from ``sys.modules``, so a script can use its own."""
    for name in list(sys.modules):
        if name.partition(".")[0] in private_names().FREED:
            del sys.modules[name]

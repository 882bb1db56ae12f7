"""Ranks that are forked from a warm process behave as new processes do, and see every edit."""

import contextlib
import json
import os
import sys
import textwrap

import psutil
import pytest

from ftruntime.launch.hook import hook_variables
from ftruntime.launch.ranks.forks import Forked
from ftruntime.launch.ranks.program import LibraryImports
from ftruntime.launch.ranks.warm_ranks import WarmRanks
from ftruntime.wire import Loop
from tests.ftruntime.stores.served import ROOT
from tests.ftruntime.wire.pair import turn_until

SCRIPT = """
import json, os, sys, slow, psutil
me = psutil.Process()
seen = {"imported_by": slow.PID, "value": slow.VALUE, "rank": os.environ["RANK"], "argv": sys.argv}
seen |= {"shown": me.cmdline(), "shown_rank": me.environ().get("RANK"), "main": __name__, "path": sys.path[0]}
output = open(sys.argv[1], "w")  # only the interpreter's exit flushes it
output.write(json.dumps(seen))
"""
SPAWNS = """
import json, multiprocessing, sys, slow
class Batch: pass
if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool, open(sys.argv[1], "w") as output:
        json.dump(type(pool.apply_async(Batch).get(30)).__name__, output)
"""
NATIVE_THREAD = """0
import ctypes
libc = ctypes.CDLL(None)
libc.pthread_create(ctypes.byref(ctypes.c_void_p()), None, libc.pause, None)
"""
LIBRARY = "import os\nPID = os.getpid()\nVALUE = {}\n"


def found(folder, **files):
    for name, text in files.items():
        (file := folder / f"{name.replace('__', '/', 1)}.py").parent.mkdir(exist_ok=True)
        file.write_text(textwrap.dedent(text))
    return LibraryImports([str(folder / "train.py")]).statements


@pytest.mark.parametrize(
    ("files", "statements"),
    [
        (
            {"train": "import os, torch.nn as nn\nfrom fthsdp import Trainer"},
            ["import torch.nn", "from fthsdp import Trainer"],
        ),
        ({"train": "def main():\n    import torch"}, ["import torch"]),
        (
            {"train": "from own.a import b", "own__a": "from .c import d", "own__c": "import timm"},
            ["import timm"],
        ),
        ({"train": "import datasets", "datasets": "import numpy"}, ["import numpy"]),
        ({"train": "import os\nos.environ['NCCL_DEBUG'] = '1'\nimport torch"}, ["import torch"]),
        ({"train": "import torch, os\nos.environ['HF_HOME'] = ''\nimport transformers"}, ["import torch"]),
        (
            {"train": "import own, torch", "own": "import os\nos.environ.setdefault('OMP_NUM_THREADS', '1')"},
            [],
        ),
        ({"train": "def main():\n    import torch\nimport os\nos.environ |= {}\nmain()"}, []),
        ({"train": "import hydra\n@hydra.main()\ndef main():\n    import datasets"}, ["import hydra"]),
        (
            {"train": "import hydra, torch\n@hydra.main()\ndef main():\n    import fthsdp"},
            ["import hydra", "import torch", "import fthsdp"],
        ),
        ({"train": "import sys\nsys.path.insert(0, '..')\nimport torch"}, []),
        ({"train": "import torch\n)"}, []),
    ],
)
def test_libraries_are_imported_ahead_only_if_the_script_cannot_tell(tmp_path, files, statements):
    assert found(tmp_path, **files) == statements


def test_installed_packages_and_those_on_pythonpath_are_searched_too(tmp_path, monkeypatch):
    changes = "import os\nos.environ['HF_HOME'] = ''"
    (site := tmp_path / "site-packages").mkdir()
    found(
        site, mine____init__="from . import env", mine__env=changes, calm="def f():\n    os.environ.pop('A')"
    )
    found(tmp_path, repo__datasets=changes)
    for path in (site, tmp_path / "repo"):
        monkeypatch.syspath_prepend(path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "repo"))
    assert found(tmp_path, train="import calm, torch") == ["import torch"]
    assert found(tmp_path, train="import calm\ncalm.f()\nimport torch") == []
    assert found(tmp_path, train="from calm import f as g\ng()\nimport torch") == []
    assert found(tmp_path, train="import mine, torch") == []
    assert found(tmp_path, train="import datasets, torch") == []


class Host:
    """Starts ranks of ``SCRIPT``, whose library ``slow`` is imported ahead."""

    def __init__(self, folder):
        self.folder = folder
        self.script = folder / "train.py"
        self.library = folder / "libraries" / "slow.py"
        self.library.parent.mkdir()
        self.script.write_text(SCRIPT)
        self.library.write_text(LIBRARY.format(1))
        self.command = [str(self.script), str(folder / "seen.json")]
        self.loop = Loop()
        self.warm = WarmRanks(self.loop, self.command)

    def run(self):
        """Run one rank to its end, and return its process and what it saw."""
        variables = {
            **os.environ,
            "PYTHONPATH": ":".join(filter(None, [os.getenv("PYTHONPATH"), f"{ROOT}:{self.library.parent}"])),
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        started = []
        with (self.folder / "errors").open("wb") as errors:
            own = {**variables, "RANK": "3"}
            self.warm.prepare(
                variables, 1, lambda: started.append(self.warm.start(self.command, own, errors))
            )
            turn_until(self.loop, lambda: started, 60)
        status = started[0].wait(60)
        return started[0], status or json.loads((self.folder / "seen.json").read_text())


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setenv("FTHSDP_PRELOAD", "slow")
    made = Host(tmp_path)
    with contextlib.closing(made.warm):
        yield made


def test_a_fork_looks_like_a_new_process_to_the_script_and_to_ps(host):
    process, seen = host.run()
    assert isinstance(process, Forked) and seen.pop("imported_by") != process.pid
    assert [word for word in seen.pop("shown") if word] == [sys.executable, *host.command]
    expected = {"rank": "3", "shown_rank": "3", "argv": host.command, "path": str(host.folder)}
    assert seen == {**expected, "value": 1, "main": "__main__"}


def test_an_edited_script_is_read_by_the_same_warm_process_and_an_edited_library_by_a_new_one(host):
    first = host.run()[1]["imported_by"]
    host.script.write_text(SCRIPT.replace("slow.VALUE", "-slow.VALUE"))
    seen = host.run()[1]
    assert (seen["imported_by"], seen["value"]) == (first, -1)
    host.library.write_text(LIBRARY.format(22))
    seen = host.run()[1]
    assert seen["value"] == -22 and seen["imported_by"] != first and not psutil.pid_exists(first)


@pytest.mark.parametrize(
    ("lines", "value", "is_preloaded"),
    [
        ("set('SLOW_MODE')\nimport slow", "set", False),
        ("import slow\nset('SLOW_MODE')", None, True),
        ("set('UNRELATED')\nimport slow", None, True),
    ],
)
def test_a_library_sees_a_variable_that_the_source_does_not_show(host, lines, value, is_preloaded):
    host.library.write_text(LIBRARY.format("os.environ.get('SLOW_MODE')"))
    hidden = "import os\nset = lambda name: getattr(os, 'environ').__setitem__(name, 'set')\n"
    host.script.write_text(hidden + lines + SCRIPT)
    process, seen = host.run()
    assert isinstance(process, Forked) and (seen["imported_by"] != process.pid) == is_preloaded
    assert (seen["value"], seen["rank"], seen["argv"]) == (value, "3", host.command)


def test_a_warm_process_that_was_killed_is_replaced(host):
    psutil.Process(first := host.run()[1]["imported_by"]).kill()
    process, seen = host.run()
    assert seen["imported_by"] not in (first, process.pid)


@pytest.mark.parametrize(
    ("value", "said"),
    [
        ("os.environ.get('RANK')", "importing slow reads RANK"),
        ("__import__('threading').Timer(0.5, int).start()", "importing slow starts a thread"),
        (NATIVE_THREAD, "importing slow starts a thread"),
        ("os._exit(1) if 'FTHSDP_ROOM' in os.environ else 0", "the warm process has failed"),
    ],
)
def test_a_library_that_a_fork_must_not_inherit_is_imported_by_the_rank(host, capsys, value, said):
    host.library.write_text(LIBRARY.format(value))
    process, seen = host.run()
    assert seen["imported_by"] == process.pid and said in capsys.readouterr().err


def test_the_idle_thread_of_ucx_does_not_end_the_preloading(host):
    named = """0
import ctypes
libc, thread = ctypes.CDLL(None), ctypes.c_void_p()
libc.pthread_create(ctypes.byref(thread), None, libc.pause, None)
assert libc.pthread_setname_np(thread, b"fuse") == 0
"""
    host.library.write_text(LIBRARY.format(named))
    process, seen = host.run()
    assert isinstance(process, Forked) and seen["imported_by"] != process.pid


def test_imports_may_take_longer_than_a_short_limit_for_hangs(host, monkeypatch):
    monkeypatch.setenv("FTHSDP_HANG_SECONDS", "0.1")
    host.library.write_text(LIBRARY.format("__import__('time').sleep(0.5)"))
    assert isinstance(host.run()[0], Forked)


def test_a_library_whose_import_fails_half_way_is_left_to_the_rank(host, capsys):
    host.library.unlink()
    failing = "from . import part\nassert 'FTHSDP_ROOM' not in __import__('os').environ\n" + LIBRARY.format(1)
    found(host.library.parent, slow____init__=failing, slow__part="")
    assert host.run()[1]["value"] == 1 and "importing slow fails" in capsys.readouterr().err


def test_a_spawned_worker_can_return_an_object_of_the_scripts_own_class(host):
    host.script.write_text(SPAWNS)
    assert host.run()[1] == "Batch"


def test_an_error_of_the_script_gives_its_traceback_and_status(host):
    host.script.write_text("import slow\nraise KeyError('label')")
    assert host.run()[1] == 1 and 'train.py", line 2' in (host.folder / "errors").read_text()


def test_forks_share_only_those_generators_of_a_library_that_it_has_seeded(host):
    makers = "[random.Random, numpy.random.default_rng, numpy.random.RandomState]"
    host.library.write_text(
        f"import numpy.random, random\nFREE = [make() for make in {makers}]\n"
        f"SEEDED = [make(7) for make in {makers}]"
    )
    draws = "[[one.random() for one in some] for some in (slow.FREE, slow.SEEDED)]"
    host.script.write_text(f"import json, sys, slow\njson.dump({draws}, open(sys.argv[1], 'w'))")
    (process, (free, seeded)), (_, (other_free, other_seeded)) = host.run(), host.run()
    assert isinstance(process, Forked) and seeded == other_seeded and not {*free} & {*other_free}


def test_script_and_modules_come_from_the_release_that_a_link_names_now(host):
    link = host.folder / "current"
    host.command[0] = str(link / "train.py")
    with contextlib.closing(WarmRanks(host.loop, host.command)) as host.warm:
        for release in ("old", "new"):
            (host.folder / release).mkdir()
            (host.folder / release / "train.py").write_text(SCRIPT)
            (host.folder / release / "slow.py").write_text(LIBRARY.format(repr(release)))
            link.unlink(missing_ok=True)
            link.symlink_to(release)
            seen = host.run()[1]
            assert (seen["value"], seen["path"]) == (release, str(host.folder / release))


OWN_MODULES = """
import json, sys, slow, torch
sys.path.insert(0, sys.path[0] + "/source")
import emulator, faultinject.own, conformance.broken
ours = sys.modules["_fthsdp.conformance.broken"]
json.dump([emulator.OWN, faultinject.own.OWN, conformance.broken is ours], open(sys.argv[1], "w"))
"""


@pytest.mark.parametrize("preload", ["slow", "off"])
def test_a_hook_takes_no_name_from_the_script_and_shares_our_modules_with_it(host, monkeypatch, preload):
    found(host.folder, emulator="OWN = 1", torch="import random as default_generator")  # quick to import
    (host.folder / "source").mkdir()
    found(host.folder / "source", faultinject____init__="", faultinject__own="OWN = 2")
    host.script.write_text(OWN_MODULES)
    monkeypatch.setenv("FTHSDP_PRELOAD", preload)
    for name, value in hook_variables("tests.ftruntime.driver.printing_hook").items():
        monkeypatch.setenv(name, value)
    with contextlib.closing(WarmRanks(host.loop, host.command)) as host.warm:
        assert host.run()[1] == [1, 2, True]
    calls = (host.folder / "errors").read_text().split()
    assert calls == (["enter", "True"] if preload == "slow" else ["prepare", "enter", "False"])


@pytest.mark.parametrize(("owner", "is_implied"), [("model", True), ("re", False)])
def test_a_models_own_compile_implies_the_compiler(tmp_path, owner, is_implied):
    (script := tmp_path / "train.py").write_text(f"import re, torch\n{owner}.compile()")
    assert bool(LibraryImports([str(script)]).implied) == is_implied


@pytest.mark.parametrize(
    "script", ["import lightning_fabric", "from lightning_fabric import Fabric\nimport torch"]
)
def test_torch_is_preloaded_for_a_script_that_imports_lightning_first(tmp_path, script):
    pytest.importorskip("lightning_utilities")
    assert found(tmp_path, train=script) == ["import torch"]
    assert found(tmp_path, train=f"import os\nos.environ['OMP_NUM_THREADS'] = '2'\n{script}") == []


def test_names_of_lazy_libraries_imply_their_imports(tmp_path):
    script = "import fthsdp, torch, wandb, transformers as hf\nfthsdp.Trainer(hf.Trainer, torch.compile)"
    assert len(found(tmp_path, train=script)) == 4
    assert set(LibraryImports([str(tmp_path / "train.py")]).implied) >= {
        "from fthsdp import Trainer",
        "from transformers import Trainer",
        "import torch._inductor.compile_fx",
    }


@pytest.mark.parametrize(
    ("rest", "end"), [("if 0: import timm", "before `import timm`"), ("", "after `import slow`")]
)
def test_an_early_end_of_the_preloading_is_reported_once(host, capsys, rest, end):
    host.script.write_text(f"{SCRIPT}os.environ['HF_HOME'] = ''\n{rest}")
    host.run(), host.run()
    (line,) = capsys.readouterr().err.splitlines()
    assert end in line and "train.py, line 8" in line and "FTHSDP_PRELOAD" in line


def test_a_library_that_reads_a_late_variable_on_import_gets_the_scripts_value(host, capsys):
    found(host.library.parent, wandb="import os\nDIR = os.environ.get('WANDB_DIR')")
    script = "import os\nos.environ['WANDB_DIR'] = 'own'\nimport wandb" + SCRIPT
    host.script.write_text(script.replace("slow.VALUE", "wandb.DIR"))
    process, seen = host.run()
    assert seen["value"] == "own" and seen["imported_by"] != process.pid
    assert "wandb reads WANDB_DIR" in capsys.readouterr().err


def test_a_refusal_of_an_implied_import_keeps_the_rest_of_its_library(host, capsys):
    found(host.library.parent, torch____init__="import random as default_generator")
    found(host.library.parent, torch___dynamo="import os\nos.environ.get('RANK')")
    host.script.write_text("import torch" + SCRIPT)
    assert isinstance(host.run()[0], Forked) and "torch._dynamo` reads RANK" in capsys.readouterr().err


USES_WANDB = """
import json, os, sys
os.environ["WANDB_MODE"], os.environ["WANDB_ERROR_REPORTING"] = "disabled", "false"
is_preloaded = "wandb" in sys.modules
import wandb
wandb.Html("it needs the temporary folder", data_is_not_path=True)
json.dump([is_preloaded, wandb.setup().settings.mode], open(sys.argv[1], "w"))
"""


@pytest.mark.slow
def test_a_preloaded_wandb_has_the_scripts_mode_and_keeps_its_folder_after_a_ranks_exit(host):
    host.script.write_text(USES_WANDB)
    assert [host.run()[1] for _ in range(2)] == [[True, "disabled"]] * 2

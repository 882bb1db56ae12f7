"""Settings for all tests: Hypothesis has no deadlines, since the machine may be busy, and kernels are
interpreted."""

import atexit
import contextlib
import gc
import importlib.metadata
import multiprocessing
import os
import signal
import sys
import tempfile
from pathlib import Path
from types import FunctionType, ModuleType

import pytest
from hypothesis import settings
from hypothesis.internal.conjecture import providers

from conformance.options import OPTIONS, given
from tests import gate
from tests.order import CpuRecorder, dealt, recorded
from tests.processes import EARLY

# Before anything imports Triton, as torch may: its own library is made for the interpreter, or it is not.
GIVEN_VARIABLES = {name: os.environ.get(name) for name in ("TRITON_INTERPRET", "CUDA_VISIBLE_DEVICES")}
os.environ.setdefault("TRITON_INTERPRET", "1")
if os.environ["TRITON_INTERPRET"] == "1":  # or a Trainer would take the machine's GPU
    os.environ["CUDA_VISIBLE_DEVICES"] = ""

# Tests run the reference core, and start no build in the background.
os.environ.setdefault("FTHSDP_COMPILED", "off")

# nixl reads this when it is loaded, and importorskip("nixl") loads it before the runtime has set it.
os.environ.setdefault("NIXL_LOG_LEVEL", "FATAL")

# Many processes share few cores, where the idle threads of OpenMP and OpenBLAS would spin.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# A driver that a test leaves behind must not end the process of pytest ten minutes later.
os.environ.setdefault("FTHSDP_HANG_SECONDS", "0")

# Imports and syntax trees make millions of objects that stay, and frequent collections would scan them all.
gc.set_threshold(4_000)

# A loader's workers are forks of this server, and each would otherwise import torch by itself.
multiprocessing.set_forkserver_preload(["torch", "ftruntime.train.job"])

# The same examples in every run; --hypothesis-profile default draws new ones.
settings.register_profile("fthsdp", deadline=None, derandomize=True)
settings.load_profile("fthsdp")
# Hypothesis also draws the literals of whichever project modules are imported, and has no setting against it.
# Examples would depend on the tests that ran before, and a failure would vanish when its test runs alone.
providers.is_local_module_file = lambda path: False

# What a shell starts in the background ignores Ctrl-C, and so would every process that a test interrupts.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# So that their failed assertions show values.
pytest.register_assert_rewrite("tests.tools.device_suite", "tests.tools.runtime_suite")

# A package of its own, which tests/conformance/test_plugin.py runs as a user would.
collect_ignore = ["conformance/third_party"]

# Tests of timeouts that our classes inherit from the conformance suites, which know no mark of ours.
INHERITED_REAL_TIME = ("test_g8_a_lease_", "test_g8_a_member_may_be_late_", "test_g10_who_does_not_come_")

VARIABLES, FORKS = pytest.StashKey(), pytest.StashKey()


def pytest_addoption(parser):
    parser.addoption("--record-cpu", action="store_true", help="update tests/cpu_seconds.json")


def _is_whole_suite(config):
    return config.args_source is config.ArgsSource.TESTPATHS


def _show_gpus():
    os.environ["TRITON_INTERPRET"] = GIVEN_VARIABLES["TRITON_INTERPRET"] or "0"
    os.environ.pop("CUDA_VISIBLE_DEVICES", None)
    if (visible := GIVEN_VARIABLES["CUDA_VISIBLE_DEVICES"]) is not None:
        os.environ["CUDA_VISIBLE_DEVICES"] = visible


def pytest_configure(config):
    """Tests marked ``slow`` or ``gate`` run only if ``-m``, ``-k``, ``--last-failed`` or a path asks."""
    option = config.option
    asked = option.markexpr or option.keyword or config.getoption("lf", default=False)
    if not asked and _is_whole_suite(config):
        option.markexpr = "not slow and not gate"
    # A worker of pytest-xdist has no file, so its jobs would count as code from standard input.
    vars(sys.modules["__main__"]).setdefault("__file__", os.devnull)
    if config.getoption("record_cpu", default=False):
        config.pluginmanager.register(CpuRecorder())
    if all(
        Path(path).resolve().is_relative_to(Path(__file__).resolve().parent / "cuda") for path in config.args
    ):
        _show_gpus()


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session):
    """The fork servers get the variables from before any test has changed them."""
    session.stash[VARIABLES] = dict(os.environ)
    return (yield)


def _forks_of(item):
    """Return the context in which the commands of a test start, also those of its shared fixtures."""
    mark = item.get_closest_marker("forks")
    if mark is None or item.get_closest_marker("new_interpreters"):
        return contextlib.nullcontext()
    from tests.forked_commands import ForkedCommands

    stash = item.session.stash
    if FORKS not in stash:
        stash[FORKS] = ForkedCommands(stash[VARIABLES])
        item.config.add_cleanup(stash[FORKS].close)
    return stash[FORKS].in_place_of_popen(mark.args)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    with _forks_of(item):
        return (yield)


@pytest.fixture(autouse=True)
def kept_variables():
    """A Trainer in a fake process group sets the rank's variables, which later tests take for torchrun's.
    A command in this process may change an ``EARLY`` one, and no later test could then fork its commands."""

    def current():
        ranks = ("RANK", "WORLD_SIZE", "LOCAL_RANK")
        return {name: os.environ[name] for name in os.environ if name in ranks or name.startswith(EARLY)}

    before = current()
    yield
    for name in current().keys() - before.keys():
        del os.environ[name]
    os.environ.update(before)


@pytest.fixture(autouse=True)
def kept_unpickling():
    """Restore torch's loader, or after a test has imported Megatron-Core, none could unpickle a tensor."""
    own = getattr(storage := sys.modules.get("torch.storage"), "_load_from_bytes", None)
    yield
    if own:
        storage._load_from_bytes = own


@pytest.fixture(scope="session", autouse=True)
def race_log():
    """The file to which mock GPUs in any process add their races. Crash-tested jobs may write in /dev."""
    with tempfile.NamedTemporaryFile("r", dir="/dev/shm", prefix="fthsdp-races-") as file:
        os.environ["_MOCK_GPU_RACE_LOG"] = file.name
        yield file


@pytest.fixture(autouse=True)
def no_race(request, race_log):
    """A race fails the test, whatever it asserts itself. Planted ones show that the log works."""
    yield
    races = race_log.read()
    if request.node.get_closest_marker("plants_race"):
        assert races, "the planted race was not logged"
    elif races:
        pytest.fail(f"mock GPUs have found races:\n{races}", pytrace=False)


@pytest.fixture(scope="session", autouse=True)
def autograd_without_threads():
    """The first backward pass starts a thread for each device, and then no fork can run one. Fake tensors and
    the compiler register a device, so that pass comes before them."""
    if (torch := sys.modules.get("torch")) and not torch.cuda.device_count():
        torch.ones(1, requires_grad=True).backward()


@pytest.fixture(scope="module", autouse=True)
def frozen_heap():
    """Sockets in the garbage of earlier files close now, not during a test that counts them.

    The rest is frozen: with torch imported, a full collection stops all threads for about half a second.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def small_script(request):
    """A job in this process would take all of the checkout that is imported for its script, and read it at
    each start. Of the packages' modules it sees only conftest.py, the running test file, the modules
    of that file's functions and classes, and later imports."""
    with pytest.MonkeyPatch.context() as patch:
        if sources := sys.modules.get("ftruntime.train.membership.sources"):
            imported, values = sources._imported, vars(request.module).values()
            used = {__name__, request.module.__name__}
            used |= {one.__name__ for one in values if type(one) is ModuleType}
            used |= {one.__module__ for one in values if issubclass(type(one), (FunctionType, type))}
            hidden = {name: names for name, names in imported() if "." in name and name not in used}
            patch.setattr(
                sources, "_imported", lambda: [one for one in imported() if hidden.get(one[0]) is not one[1]]
            )
        yield


@pytest.fixture(autouse=True)
def own_settings_files():
    """A job in this process would take the files that earlier tests have read for its own settings."""
    if files := sys.modules.get("ftruntime.train.membership.written_files"):
        files._read.clear()


def _has_torchtitan(releases):
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        return importlib.metadata.version("torchtitan").startswith(releases or "")
    return False


def pytest_itemcollected(item):
    if (titan := item.get_closest_marker("titan")) and not _has_torchtitan(titan.args):
        item.add_marker(pytest.mark.skip(reason=" ".join(["it runs in .ci/titan", *titan.args[-1:]])))
    if item.name.startswith(INHERITED_REAL_TIME):
        item.add_marker("real_time")
    if item.get_closest_marker("real_time"):
        item.add_marker("slow")  # so a busy machine cannot fail the README's test command


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    """Mark the gate's tests before ``-m`` selects. With pytest-xdist, what takes long then comes first."""
    seconds = recorded()
    regular = [item for item in items if not item.get_closest_marker("nightly")]
    slow = [item for item in regular if item.get_closest_marker("slow")]
    quick = [item for item in regular if not item.get_closest_marker("slow")]
    for item in (*gate.chosen(slow, seconds), *gate.taken_from_readme(quick, seconds)):
        item.add_marker("gate")
    yield
    if workers := getattr(config, "workerinput", {}).get("workercount"):
        items[:] = dealt(items, workers, seconds)


def pytest_sessionfinish(session):
    """The suites' table is for the author of one back end, so a run of all tests ends without it."""
    config = session.config
    recorder = config.pluginmanager.get_plugin("conformance-recorder")
    if recorder and _is_whole_suite(config) and not any(given(config, name) for name in OPTIONS):
        config.pluginmanager.unregister(recorder)
    gc.unfreeze()  # pytest reports the errors of finalizers, also in the garbage of earlier files
    gc.collect()
    gc.freeze()


def size_of_the_job():
    """A job in this process, or in its forks, takes test modules for its script, and some of them read the
    world size. This call among them keeps it from being refused for that."""
    from fthsdp import job_size

    return job_size()


def pytest_terminal_summary(terminalreporter):
    if terminalreporter.stats.get("skipped") and not terminalreporter.hasopt("s"):
        terminalreporter.write_line("Skipped tests need a GPU, a server or a capability; -rs says which.")


def pytest_unconfigure():
    """At the exit, libraries look whether anything of theirs is left.

    The heap stays frozen until then: pytest still collects twice, and xdist interrupts a worker after 5 s.
    """
    atexit.register(gc.unfreeze)

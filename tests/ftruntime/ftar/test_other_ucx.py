"""FTAR in a process that already has another UCX, as in NVIDIA's containers.

The other one is Debian's, which .ci/install unpacks, or else that in the folder which OTHER_UCX names.
"""

import json
import os
import re
import subprocess
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path

import pytest

from ftruntime.ftar.transport import _other_ucx
from ftruntime.ftar.transport.nixl_wire import ucx_library
from tests.processes import ROOT, Processes

DEBIAN = ROOT / ".venv/other-ucx/usr/lib" / (sysconfig.get_config_var("MULTIARCH") or "")
OTHER = Path(os.environ.get("OTHER_UCX", DEBIAN))
JEMALLOC = DEBIAN / "libjemalloc.so.2"
BESIDE = {"LD_LIBRARY_PATH": str(OTHER), "LD_PRELOAD": "libucp.so.0", "UCX_NET_DEVICES": "lo"}
CONFLICT = BESIDE | {"LD_PRELOAD": f"libucp.so.0 {JEMALLOC}"}
DEBIANS_PYTHON = "/usr/bin/python{}.{}".format(*sys.version_info)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(find_spec("nixl") is None, reason="needs nixl"),
    pytest.mark.skipif(not JEMALLOC.exists(), reason="needs Debian's UCX and jemalloc: .ci/install"),
]

LIST_TRANSPORTS = """
import ctypes, json, os, pathlib, sys
from ftruntime.ftar.transport import _other_ucx, ucx
ucx.configure()
for other in sys.argv[2:]:
    ctypes.CDLL(other, os.RTLD_GLOBAL)
before = dict(os.environ)
_other_ucx.keep_apart(library := pathlib.Path(sys.argv[1]))
changed = [name for name, _ in before.items() ^ os.environ.items()]
print(json.dumps([sorted({one.name for one in ucx.transports(library)}), changed]))
"""
JOB = """
import torch
from fthsdp import Trainer
model = torch.nn.Linear(8, 8)
data = torch.utils.data.DataLoader(torch.ones(64, 8))
job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), data=data, config={"timeouts": {"chunk": 29}})
for step in job.steps(until=3):
    for x in step:
        step.backward(model(x).mean())
print("has nixl's UCX:", "/libucs-" in open("/proc/self/maps").read())
"""


def listed(folder, *others, python=sys.executable, **variables):
    """Return the transports of the wheel's UCX, the variables that loading it has changed, and the
    libraries between which the loader has bound a symbol."""
    folder.mkdir(exist_ok=True)
    path = os.pathsep.join([str(ROOT), *sys.path])
    debug = {"LD_DEBUG": "bindings", "LD_DEBUG_OUTPUT": str(folder / "bindings"), "LD_BIND_NOW": "1"}
    variables = (
        os.environ | BESIDE | {"LD_PRELOAD": "", "PYTHONPATH": path, "UCX_TLS": "all"} | debug | variables
    )
    command = [python, "-c", LIST_TRANSPORTS, ucx_library(), *others]
    transports, changed = json.loads(subprocess.check_output(command, env=variables, timeout=120))
    log = "".join(file.read_text() for file in folder.glob("bindings.*"))
    pairs = set(re.findall(r"binding file (\S+) \[\d+\] to (\S+) ", log))
    return transports, changed, {(Path(user), Path(owner)) for user, owner in pairs}


def users_of_the_other(bindings):
    return {user for user, owner in bindings if OTHER in owner.parents and owner.name.startswith("libuc")}


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    return listed(tmp_path_factory.mktemp("alone"))


def test_without_another_ucx_nothing_is_loaded_or_set(alone, monkeypatch):
    monkeypatch.setattr(_other_ucx, "_open", None)
    _other_ucx.keep_apart(ucx_library())
    assert "cma" in alone[0] and alone[1] == []


@pytest.mark.parametrize(
    ("python", "others", "variables"),
    [
        (sys.executable, ["libucs.so.0"], {}),
        (sys.executable, [], {"LD_PRELOAD": "libucp.so.0", "UCX_MODULES": "all"}),
        (DEBIANS_PYTHON, ["libucp.so.0"], {}),
    ],
    ids=["a global libucs", "a preloaded libucp", "Debian's Python"],
)
def test_no_symbol_of_the_wheels_ucx_binds_to_the_other(tmp_path, alone, python, others, variables):
    if not Path(python).exists():
        pytest.skip(f"needs {python}")
    transports, changed, bindings = listed(tmp_path, *others, python=python, **variables)
    wheel = ucx_library().parent
    ours = {user for user, _ in bindings if wheel in user.parents}
    assert any(user.name.startswith("libuct_ib_mlx5.") for user in ours)
    assert not ours & users_of_the_other(bindings)
    assert transports == alone[0] and changed == ["NIXL_UCX_DEEPBIND"]


def test_modules_that_the_user_has_turned_off_stay_off(tmp_path, alone):
    transports, _, bindings = listed(tmp_path, "libucs.so.0", UCX_MODULES="^ib,cma")
    assert set(alone[0]) - set(transports) == {"cma"}
    assert not any(user.name.startswith("libuct_ib") for user, _ in bindings)


def test_a_preloaded_libibverbs_still_takes_the_place_of_the_wheels(tmp_path):
    found = [*OTHER.glob("libibverbs.so.1"), *ROOT.glob(".venv/verbs/packages/usr/lib/*/libibverbs.so.1")]
    if not found:
        pytest.skip("needs Debian's libibverbs: .ci/verbs download")
    path = f"{OTHER}:{found[0].parent}:{found[0].parents[3]}/lib/{found[0].parent.name}"
    _, _, bindings = listed(tmp_path, "libucp.so.0", LD_PRELOAD="libibverbs.so.1", LD_LIBRARY_PATH=path)
    owners = {owner.name for user, owner in bindings if user.name == "libuct_ib.so.0.0.0"}
    assert {name for name in owners if "verbs" in name} == {"libibverbs.so.1"}
    assert not owners & {"libucs.so.0", "libuct.so.0"}


def test_a_job_sums_by_ftar_beside_another_ucx_and_ends_with_status_0(tmp_path):
    (tmp_path / "train.py").write_text(JOB)
    with Processes(tmp_path, **BESIDE, FTHSDP_SUMS="ftar", FTHSDP_FTAR_READS="1") as job:
        job.fthsdp("launch", "--replicas", 2, "--max-restarts", 0, "--", "train.py")
        assert job.statuses() == [0] and "has nixl's UCX: True" in job.output, job.output


OFFER = """
import sys
from fthsdp.doctor import host
from ftruntime.ftar import backends
from ftruntime.ftar.verified import Verified
from ftruntime.protocol.config import Ftar, JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import AllReduceOptions

options = AllReduceOptions("float32", "127.0.0.1", "cpu", JobConfig(ftar=Ftar(sums="ftar")))
offer = backends.offer(options, ("nccl", "host"), (0, 0))
print("path:", Verified(MemberId(0, 1), offer, lambda peer: None, lambda card: None).path, offer.objections)
try:
    backends.offer(options, (), (0, 0))
except ConfigError as error:
    print("refused:", error)
print("doctor:", host.transport("cpu"), backends.reads_state())
print("has nixl's UCX:", "/libucs-" in open("/proc/self/maps").read())
"""


def test_beside_a_replaced_malloc_the_wheels_ucx_is_not_loaded_and_a_rank_takes_nccl(tmp_path):
    with Processes(tmp_path, **CONFLICT) as rank:
        rank.start(sys.executable, "-c", OFFER)
        assert rank.statuses() == [0], rank.output
        for start in ("path: nccl", "refused:", "doctor: .*'warning'"):
            assert re.search(f"^{start}.*libucs.so.0.*libjemalloc.so.2.*LD_PRELOAD", rank.output, re.M)
        assert "has nixl's UCX: False" in rank.output


def test_a_replaced_malloc_alone_changes_nothing(tmp_path, alone):
    assert listed(tmp_path, LD_PRELOAD=str(JEMALLOC))[:2] == alone[:2]

"""A script without ``fthsdp launch`` is a job of one replica, which resumes exactly when it is restarted."""

import contextlib
import os
import runpy
import socket
import stat
import sys
import threading
from pathlib import Path

import pytest
import torch
from torch.testing import assert_close

from fthsdp import Trainer
from ftruntime.checkpoints.runs import write_skips
from ftruntime.protocol.ledger import SampleRange
from tests.ftruntime.driver.namespace import namespace
from tests.ftruntime.launch.schedulers import made_hosts
from tests.processes import FTHSDP

from .alone import SCRIPT, Site, await_storage, through_faults, torchrun, torchrun_on
from .scripts import loader, loss_of, network

pytestmark = pytest.mark.slow
SLURM = {"SLURM_JOB_ID": "7"}
REQUEUED = {**SLURM, "SLURM_RESTART_COUNT": "1"}
PHASES = """
import torch
from fthsdp import Trainer
from tests.ftruntime.train.scripts import loader, loss_of, network

model, trained = network(torch.nn.Dropout()), [0] * len(ends)
for phase in range(len(ends)):
    job = Trainer(model, torch.optim.AdamW(model.parameters()), loader(), save_every=save_every)
    for step in job.steps(ends[phase]):
        for x, y in step:
            step.backward(loss_of(model, x, y))
        trained[phase] += not step.warm_up
        if (phase, step.number) == stop:
            job.stop()
"""


def agent(name, attempt=0):
    """The variables of a torchrun worker. The agent has no id of its own, and counts no restart."""
    logs = f"/logs/none_{name}/attempt_{attempt}/0/error.json"
    return {"TORCHELASTIC_RUN_ID": "none", "TORCHELASTIC_RESTART_COUNT": "0", "TORCHELASTIC_ERROR_FILE": logs}


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Runs a script as a new process would, and returns the number of steps that each of its Trainers has
    trained, and the last weights."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)

    def run(variables, *ends, argument="", save_every=2, stop=None):
        Path("train.py").write_text(PHASES)
        vars(threading.main_thread()).pop("_fthsdp_process", None)
        with monkeypatch.context() as patch:
            patch.setattr(sys, "argv", ["train.py", argument])
            for name, value in variables.items():
                patch.setenv(name, value)
            found = runpy.run_path("train.py", {"ends": ends, "save_every": save_every, "stop": stop})
        await_storage()
        return found["trained"], found["model"].state_dict()

    return run


def files():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file() and "step-" in str(path)}


@pytest.mark.parametrize("place", [{}, {"FTHSDP_CHECKPOINTS": "shared"}], ids=["default", "given"])
@pytest.mark.parametrize(("first", "second"), [(SLURM, REQUEUED), (agent("a"), agent("a", 1))])
def test_a_restart_resumes_its_own_job_exactly(start, capfd, first, second, place):
    start(first | place, 3)
    _, whole = start(place, 6)  # another job, with later checkpoints
    trained, weights = start(second | place, 6)
    assert trained == [3] and "step 3" in capfd.readouterr().err
    assert_close(weights, whole, rtol=0, atol=0)


@pytest.mark.parametrize("place", [{}, {"FTHSDP_CHECKPOINTS": "shared"}], ids=["default", "given"])
@pytest.mark.parametrize(("first", "second"), [({}, {}), (SLURM, SLURM), (agent("a"), agent("b"))])
def test_a_second_start_begins_anew_and_says_how_to_continue(start, capfd, first, second, place):
    start(first | place, 3)
    before = files()
    assert start(second | place, 2)[0] == [2] and before.items() <= files().items()
    hint = capfd.readouterr().err.partition("FTHSDP_BEGIN_WITH=")[2].split()[0]
    assert start({"FTHSDP_BEGIN_WITH": hint} | place, 4)[0] == [1]


def test_each_command_of_a_requeued_batch_script_resumes_its_own_job(start):
    for argument, until in (("a", 1), ("b", 2), ("c", 3)):
        start(SLURM, until, argument=argument)
    assert [start(REQUEUED, 4, argument=argument)[0] for argument in "bacd"] == [[2], [3], [1], [4]]


def test_each_trainer_of_a_restarted_script_resumes_its_own_job(start):
    start(SLURM, 3, 1)
    trained, weights = start(REQUEUED, 3, 4)
    assert trained == [0, 3]
    assert_close(weights, start({}, 3, 4)[1], rtol=0, atol=0)


def test_a_phase_that_the_script_has_stopped_stays_ended_once_the_next_has_begun(start):
    assert start(SLURM, 9, 1, stop=(0, 2))[0] == [3, 1]
    for count in (1, 2):
        assert start({**SLURM, "SLURM_RESTART_COUNT": str(count)}, 9, 1 + count, stop=(0, 2))[0] == [0, 1]


def test_a_script_that_stops_to_be_requeued_trains_on(start):
    assert [start(variables, 5, stop=(0, 2))[0] for variables in (SLURM, REQUEUED)] == [[3], [2]]


def test_a_restart_takes_nothing_from_a_job_with_other_initial_weights(start, monkeypatch):
    start(SLURM, 3)
    monkeypatch.setitem(
        globals(), "PHASES", PHASES.replace("for phase", "model[0].bias.data += 1\nfor phase")
    )
    assert start(REQUEUED, 3)[0] == [3]


def test_a_restart_prefers_its_own_checkpoint_to_the_one_that_the_job_began_with(start):
    start({}, 2)
    given = {"FTHSDP_BEGIN_WITH": str(*Path().glob("checkpoints-*/*/step-2-*"))}
    assert [start(SLURM | given, 4)[0], start(REQUEUED | given, 5)[0]] == [[2], [1]]


def test_a_requeue_finds_what_torchrun_has_saved_after_an_early_restart(start):
    start(SLURM | agent("a"), 1)
    next(Path().glob("checkpoints-*/*/step-1-*/recorded.json")).unlink()
    assert [start(SLURM | agent("a", 1), 2)[0], start(REQUEUED | agent("b"), 3)[0]] == [[2], [1]]


def test_the_warm_up_of_one_replica_reads_no_skipped_sample(start, monkeypatch):
    monkeypatch.setenv("FTHSDP_CHECKPOINTS", "shared")
    start({}, 2)
    (saved,) = Path().glob("shared/*/step-2-*")
    write_skips(saved.parent, [SampleRange(2, 0, 4)])
    monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(saved))
    model = network(torch.nn.Dropout())
    for step in Trainer(model, torch.optim.AdamW(model.parameters()), loader()).steps(3):
        for x, y in step:
            assert not x.equal(list(loader())[2][0])
            step.backward(loss_of(model, x, y))
    await_storage()


def test_restarts_do_not_fill_the_disk(start):
    for count in range(9):
        start({**SLURM, "SLURM_RESTART_COUNT": str(count)}, 99, stop=(0, 4 * count + 3))
        steps = {int(path.name.split("-")[1]) for path in Path().glob("checkpoints-*/*/step-*")}
        assert len(steps) <= 6  # three early ends, and three others
    assert {28, 32, 36} <= steps
    assert len(list(Path().glob("checkpoints-*/*/initial"))) <= 1


def test_restarts_keep_each_model_that_has_reached_its_until(start):
    for count in range(5):
        start({**SLURM, "SLURM_RESTART_COUNT": str(count)}, 4 * count + 4)
    steps = sorted(int(path.name.split("-")[1]) for path in Path().glob("checkpoints-*/*/step-*"))
    # Each start has finished. A run may end before it seals steps 10 and 14.
    assert {4, 8, 12, 16, 20} <= set(steps) and {2, 6}.isdisjoint(steps)
    assert len(list(Path().glob("checkpoints-*/*/step-*/recorded.json"))) <= 7
    assert len(list(Path().glob("checkpoints-*/*/initial"))) <= 1


def test_a_job_that_torchrun_may_restart_saves_without_save_every(start):
    restarts = {"TORCHELASTIC_MAX_RESTARTS": "3"}
    start(agent("a") | restarts, 2, save_every=0)
    assert start(agent("a", 1) | restarts, 3, save_every=0)[0] == [1]


@pytest.fixture
def site(tmp_path):
    with contextlib.closing(Site(tmp_path, GLOO_SOCKET_IFNAME="lo")) as made:
        yield made


@pytest.fixture(scope="module")
def calm(tmp_path_factory):
    """The baseline run, by two tasks with the variables of srun."""
    step = {"SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_NUM_NODES": "1", "SLURM_STEP_NODELIST": "localhost"}
    with contextlib.closing(Site(tmp_path_factory.mktemp("calm"), GLOO_SOCKET_IFNAME="lo", **step)) as site:
        site.start(sys.executable, SCRIPT, "trainer", "calm", SLURM_PROCID="0", SLURM_LOCALID="0")
        site.until(lambda: any(file.stat().st_size for file in site.folder.glob(".fthsdp-srun-*")))
        (file,) = site.folder.glob(".fthsdp-srun-*")
        assert stat.S_IMODE(file.stat().st_mode) == 0o600
        with socket.create_connection(("127.0.0.1", int(file.read_text().split()[1]))) as stranger:
            stranger.sendall(b"\0")  # as a client of a TCPStore begins
            site.until(lambda: "not of this job" in site.output)
        site.start(sys.executable, SCRIPT, "trainer", "calm", SLURM_PROCID="1", SLURM_LOCALID="1")
        assert site.statuses() == [0, 0] and not file.exists(), site.output
        return site


def test_the_tasks_of_srun_form_one_replica(calm):
    assert calm.starts == [0] and "world size 2" in calm.output


def test_torchrun_resumes_after_a_kill_and_saves_at_sigterm(site, calm):
    through_faults(site, torchrun)
    assert site.starts == [0, 10, 23] and site.weights == calm.weights


def test_torchrun_on_two_hosts_saves_when_only_the_second_gets_sigterm(tmp_path, calm):
    site = Site(tmp_path)
    with namespace(), made_hosts(tmp_path, 2) as hosts, contextlib.closing(site):
        through_faults(site, lambda: torchrun_on(hosts, tmp_path))
    assert site.starts == [0, 10, 23] and site.weights == calm.weights


def test_two_replicas_continue_from_the_checkpoints_of_one(start, site):
    start({}, 4)
    (site.folder / "more.py").write_text(
        "import torch\nfrom tests.ftruntime.train.scripts import network, train\n"
        "model = network(torch.nn.Dropout())\n"
        "job, seen = train(model, torch.optim.AdamW(model.parameters()), 6)\n"
        "print('first sample', seen[0][0][0][0].tolist(), 'of', job.last_update.replicas)"
    )
    (place,) = site.folder.glob("checkpoints-*")
    site.start(*FTHSDP, "launch", "--replicas=2", "--folder=run", f"--checkpoints={place}", "--", "more.py")
    assert site.statuses() == [0], site.output
    samples = torch.randn(64, 4, generator=torch.Generator().manual_seed(1))
    assert all(f"first sample {samples[at].tolist()} of 2" in site.output for at in (16, 20)), site.output


def test_a_job_without_checkpoints_syncs_nothing(start, monkeypatch):
    synced = []
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, synced.append)
    assert start({}, 3, save_every=0)[0] == [3] and not synced

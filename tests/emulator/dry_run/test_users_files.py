"""A dry run and a crash test leave the user's files as they were, and keep the secrets of their arguments."""

import os
import shutil
import signal

import pytest

from emulator.dry_run.scratch import kernel, setup
from ftruntime.system.native import cache_folder
from tests.emulator.dry_run import overwriting_program
from tests.emulator.dry_run.users_files import LARGE, snapshot
from tests.processes import FTHSDP, Processes

pytestmark = pytest.mark.slow
# Makes the kernel answer as one without Landlock and seccomp's listeners, and runs its arguments.
OLD_KERNEL = """
import errno, os, sys
from emulator.dry_run.scratch import kernel as k
missing = (k.CREATE_RULESET, k.PROCESSORS[os.uname().machine][1])
fail = (k.RETURN, 0, 0, k.FAIL | errno.ENOSYS)
checks = [step for call in missing for step in ((k.IF_EQUAL, 0, 1, call), fail)]
assert k._set_filter([(k.LOAD, 0, 0, 0), *checks, (k.RETURN, 0, 0, k.ALLOW)]) >= 0
os.execv(sys.argv[1], sys.argv[1:])
"""


@pytest.fixture
def user(tmp_path):
    """Starts commands in a training folder after a real run. They must change nothing in the home folder."""
    home = tmp_path / "home"
    for name in overwriting_program.TRAINED:
        (home / "training" / name).parent.mkdir(parents=True, exist_ok=True)
        (home / "training" / name).write_bytes(LARGE)
    for _, library, caches in setup.LIBRARY_CACHES:  # the tools create these if they are missing
        for cache in caches:
            (home / ".cache" / library / cache).mkdir(parents=True)
    shutil.copy(overwriting_program.__file__, home / "training/train.py")
    variables = {
        "HOME": str(home),
        "XDG_CACHE_HOME": str(home / ".cache"),
        "FTHSDP_CACHE": str(cache_folder()),
    }
    with Processes(tmp_path, **variables) as processes:
        processes.working_directory = home / "training"
        before = snapshot(home)
        yield processes
    assert snapshot(home) == before


def test_a_dry_run_writes_into_its_own_folder(user):
    user.fthsdp("run", "--mock-gpu=h100:2", f"--folder={user.folder / 'dry'}", "--", "train.py")
    assert user.statuses() == [0] and "The script's files are in" in user.output, user.output
    written = {file.name for file in (user.folder / "dry").rglob("*")}
    assert {"model.ts", "copied.pt", "arrays.safetensors"} <= written and "train.py" not in written


def test_a_dry_run_on_an_old_kernel_copies_the_working_folder_and_says_what_is_unguarded(user):
    user.start(FTHSDP[0], "-c", OLD_KERNEL, *FTHSDP, "run", "--mock-gpu=h100", "--", "train.py")
    assert user.statuses() == [0] and "no Landlock, so shells and native code" in user.output, user.output


def test_a_crash_test_on_mock_gpus_changes_no_file(user):
    user.fthsdp("crashtest", "--mock-gpu=h100", "--cases=0", "--", "train.py")
    assert user.statuses() == [0] and "it trains 3 steps" in user.output, user.output


@pytest.mark.skipif(not kernel.can_hold_calls(), reason="this kernel cannot name a shell's write")
@pytest.mark.parametrize("tool", ["run --mock-gpu=h100", "crashtest"])
def test_a_write_outside_is_not_tested_and_no_secret_is_shown(user, tool):
    precious = user.working_directory.parent / ".cache/trainer/last.pt"
    user.fthsdp(*tool.split(), "--", "train.py", precious, "--hf-token", "hf_MadeUpSecret")
    assert user.statuses() == [3] and f"not tested: it writes to {precious}" in user.output, user.output
    assert "give it a relative path" in user.output and "MadeUpSecret" not in user.output


def test_a_shell_that_outlives_a_killed_dry_run_changes_no_file(user):
    """It waits for the test at a named pipe, which it has opened before the kill."""
    os.mkfifo(gate := user.folder / "gate")
    writes = f"echo new > last.pt; rm {user.working_directory}/best.pt"
    line = f"exec < {gate}; echo waits; read; {writes}; echo tried"
    (script := user.folder / "train.sh").write_text(f"setsid bash -c '{line}' & sleep 600")
    descriptor = os.open(gate, os.O_RDWR)
    run = user.fthsdp("run", "--mock-gpu=h100", f"--folder={user.folder / 'dry'}", "--", script)
    user.until_printed("waits")
    run.send_signal(signal.SIGKILL)
    assert user.statuses() == [-signal.SIGKILL]
    os.close(descriptor)
    user.until(lambda: "tried" in user.output)


PREFETCHING = """
import itertools, multiprocessing, threading
import torch
from fthsdp import Sharded, Trainer, local_device

multiprocessing.set_start_method("fork")

def produce(shard, batches, has_ended):
    for number in itertools.takewhile(lambda _: not has_ended.is_set(), itertools.count()):
        batches.put([shard + number / 100, shard - number / 100])

class Prefetched:
    def __init__(self, shard, shards):
        self.shard = shard

    def __iter__(self):
        batches, has_ended = multiprocessing.Queue(4), multiprocessing.Event()
        kind = multiprocessing.Process if self.shard % 2 else threading.Thread
        producer = kind(target=produce, args=(self.shard, batches, has_ended))
        producer.start()
        try:
            while True:
                yield torch.tensor(batches.get())[:, None]
        finally:
            has_ended.set()
            while producer.is_alive():
                batches.empty() or batches.get()

model = torch.nn.Linear(1, 1).to(local_device())
data = Sharded(Prefetched, batch_size=2)
job = Trainer(model, torch.optim.SGD(model.parameters(), lr=0.01), data, batch="constant")
for step in job.steps(until=4):
    for x in step:
        step.backward(model(x.to(local_device())).square().mean())
"""


def test_a_dry_run_ends_although_its_loaders_prefetch_in_a_thread_and_in_a_process(tmp_path):
    (tmp_path / "train.py").write_text(PREFETCHING)
    with Processes(tmp_path) as run:
        run.fthsdp("run", "--mock-gpu=h100", "--replicas=2", "--", "train.py")
        assert run.statuses() == [0], run.output

"""SIGTERM some time before the end, as schedulers send it: a job started again has lost no step."""

import re
import signal
import threading
from contextlib import ExitStack, closing
from functools import partial
from unittest.mock import Mock, patch

import pytest

from ftruntime.driver.notice import Notice
from ftruntime.health.limits import notice_seconds
from ftruntime.protocol.errors import ConfigError
from tests.ftruntime.resume.chosen import newest
from tests.processes import Processes

from .launched import listening

SCRIPT = """
import time, torch, torch.distributed as dist
from ftruntime.train import Trainer

class Source:
    batch_size = 2

    def tokens(self, stream, index):
        return bytes([stream % 5, index % 5])

dist.init_process_group("gloo")
torch.manual_seed(0)
torch.set_num_threads(1)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
trainer = Trainer(model, optimizer, Source(), save_every=100000)
for step in trainer.steps(until=100_000):
    time.sleep(0.1)
    for samples in step:
        step.backward(model(torch.tensor([list(s) for s in samples]).float()).pow(2).mean())
    if not step.warm_up:
        print("step", step.number, flush=True)
"""


def _last_step(job):
    return max(map(int, re.findall(r"step (\d+)\n", job.output)), default=0)


@pytest.mark.slow
def test_a_job_under_notice_saves_its_last_step_and_listens_only_on_loopback(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with Processes(tmp_path, FTHSDP_SUMS="nccl") as job:
        launcher = job.fthsdp("launch", "--replicas", 2, "--", "train.py")
        job.runs_until(lambda: _last_step(job) >= 8)
        assert set(listening(launcher)) == {"127.0.0.1"}
        launcher.terminate()
        assert launcher.wait(60) == 1
    saved = newest(tmp_path / "run/checkpoints").name
    assert int(saved.split("-")[1]) >= _last_step(job), job.output


@pytest.mark.parametrize("given", ["soon", "-1", "nan"])
def test_an_invalid_notice_time_is_refused(given):
    with pytest.raises(ConfigError, match="FTHSDP_NOTICE_SECONDS is"):
        notice_seconds({"FTHSDP_NOTICE_SECONDS": given})
    assert notice_seconds({}) == 25.0


@pytest.fixture
def loop():
    before = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield Mock(call=lambda act: act())
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    Notice(Mock(), Mock()).close()  # releases the other signals, if a test has kept SIGTERM
    signal.signal(signal.SIGTERM, before)


def test_a_driver_that_has_saved_waits_for_a_slower_one(loop):
    save = threading.Timer(0.05, lambda: slow.may_exit.set())
    with closing(Notice(loop, save.start)) as slow, closing(Notice(loop, Mock())) as quick:
        quick.wait_for_others(60)
        assert slow.may_exit.is_set() and quick.may_exit.is_set()


@pytest.mark.parametrize("closed", range(3))
def test_sigterm_reaches_all_open_drivers_and_the_last_gives_it_back(loop, closed):
    told = []
    with ExitStack() as stack:
        notices = [stack.enter_context(closing(Notice(loop, partial(told.append, n)))) for n in range(3)]
        notices[closed].close()
        signal.getsignal(signal.SIGTERM)(signal.SIGTERM, None)
        assert told == [n for n in range(3) if n != closed]
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


def test_closing_leaves_the_signal_to_a_later_driver_or_to_the_script(loop):
    act, own = Mock(), Mock()
    earlier = Notice(loop, Mock())
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    with closing(Notice(loop, act)):
        earlier.close()
        signal.signal(signal.SIGTERM, own)(signal.SIGTERM, None)
    assert act.call_count == 1 and signal.getsignal(signal.SIGTERM) is own


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_handler_that_the_script_puts_back_is_the_default_until_the_next_driver(loop, is_replaced):
    with closing(Notice(loop, Mock())):
        ours = signal.signal(signal.SIGTERM, Mock()) if is_replaced else signal.getsignal(signal.SIGTERM)
    signal.signal(signal.SIGTERM, ours)
    with patch("os.kill") as kill:
        ours(signal.SIGTERM, None)
    assert kill.call_count == 1 and signal.signal(signal.SIGTERM, ours) is signal.SIG_DFL
    with closing(Notice(loop, act := Mock())):
        signal.getsignal(signal.SIGTERM)(signal.SIGTERM, None)
        assert act.call_count == 1 and loop.watch.call_args.args[0].fileno() >= 0

"""A save holds the committed state or is not made, and one after an error is only a candidate."""

import copy
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace

import pytest
import torch
import torch.distributed.checkpoint as dcp

from fthsdp import Trainer
from ftruntime.checkpoints.catalogue import RECORDED, recorded, step_in
from ftruntime.checkpoints.rotation import seal
from ftruntime.control.candidates import failed_at
from ftruntime.driver.device.rank_state import RankState, Uncommitted
from ftruntime.driver.device.snapshots import Snapshots
from ftruntime.driver.device.state_copy import StateCopy
from ftruntime.driver.device.threads import DeviceThreads
from ftruntime.driver.worker import Worker, carry_out
from ftruntime.protocol.head import Checkpoint, Written
from ftruntime.protocol.plan import Base
from ftruntime.train.state.buffers import Buffers
from ftruntime.train.state.totals import TotalsFormat
from ftruntime.train.state.trainee import TorchTrainee

from .alone import await_storage
from .scripts import loader, loss_of, network


def committed_state():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Embedding(1000, 768), torch.nn.Linear(768, 40))
    model[1].bias.requires_grad_(False)
    average = torch.nn.Linear(8, 8)
    model.register_buffer("table", torch.ones(2000))
    totals = TotalsFormat(Buffers(model, {"table": "constant"}, torch.device("cpu")))
    trainee = TorchTrainee(
        model, torch.optim.AdamW(model.parameters()), state={"average": average}, totals=totals
    )
    loop = SimpleNamespace(call=lambda act: act())
    state = RankState(loop, trainee, Worker(), trainee.place, None, Base(0, "", ()), audit=False)
    state.sample_commits()
    state.warm_up(lambda: None)
    carry_out([state.worker._inbox.get()])
    return state, model, average


CHANGES = {
    "noise": lambda model, average: model[1].weight.data.add_(1e-6),
    "sign": lambda model, average: model[1].weight.data.neg_(),
    "one row": lambda model, average: model[0].weight.data[517].add_(0.01),
    "frozen": lambda model, average: model[1].bias.data.zero_(),
    "swapped": lambda model, average: setattr(model[1].weight, "data", model[1].weight.data + 1),
    "export": lambda model, average: model.half(),
    "object": lambda model, average: average.weight.data.mul_(0.9),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_changed_state_is_not_copied_and_later_steps_wait_for_the_copy(change):
    state, model, average = committed_state()
    assert len(state.begin_checked_copy()()) == state.size_bytes
    make = state.begin_checked_copy()
    CHANGES[change](model, average)
    with pytest.raises(Uncommitted):
        make()
    assert state.worker._inbox.empty()
    state.begin_checked_copy()
    assert not state.worker._inbox.empty()


@pytest.mark.parametrize("is_put_back", [False, True])
def test_one_weight_that_a_step_changes_beside_a_save_is_not_saved(tmp_path, monkeypatch, is_put_back):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    written, copied, make = threading.Event(), threading.Event(), StateCopy.make

    def late_copy(pending):
        if job.step != 3:
            return make(pending)
        assert written.wait(60)
        try:
            return make(pending)
        finally:
            copied.set()

    def loss(model, x, y, number):
        if number == 3:
            model[1].weight.data[3, 5] += 1  # between the sampled bytes
            written.set()
            assert copied.wait(60)
        return loss_of(model, x, y)

    def put_back(model, number):
        if number == 3 and is_put_back:
            model[1].weight.data[3, 5] -= 1

    monkeypatch.setattr(StateCopy, "make", late_copy)
    torch.manual_seed(0)
    model = network(torch.nn.Linear(8, 8))
    plain = copy.deepcopy(model)
    job = Trainer(model, torch.optim.SGD(model.parameters()), loader(), save_every=3)
    for step in job.steps(until=5):
        for x, y in step:
            step.backward(loss(model, x, y, step.number))
        put_back(model, step.number)
    await_storage()
    saved = {step_in(mark.parent): mark.parent for mark in tmp_path.glob(f"*/*/step-*/{RECORDED}")}
    optimizer = torch.optim.SGD(plain.parameters())
    for number, (x, y) in zip(range(5), loader(), strict=False):
        optimizer.zero_grad()
        loss(plain, x, y, number).backward()
        put_back(plain, number)
        optimizer.step()
        if number + 1 in saved:
            stored = {"model": copy.deepcopy(plain.state_dict())}
            dcp.load(stored, checkpoint_id=saved[number + 1])
            torch.testing.assert_close(stored["model"], plain.state_dict())
    assert 5 in saved


def test_one_changed_weight_is_not_served_to_a_recovering_replica():
    state, model, _ = committed_state()
    make = state.begin_checked_copy(state.begin_copy())
    state.trainee._sampler.before_step()
    model[0].weight.data[3, 5] += 1
    with pytest.raises(Uncommitted, match=r"0\.weight"):
        make()


def test_a_small_tensor_that_the_loop_has_changed_is_saved_with_its_committed_value():
    state, _, average = committed_state()
    committed = b"".join(state.trainee.state())
    average.bias.data.clamp_(max=-1)
    assert bytes(state.begin_checked_copy()()) == committed


def test_an_update_waits_until_a_late_copy_has_what_it_changes():
    state, model, _ = committed_state()
    committed = b"".join(state.trainee.state())

    def update(sums, plan, scalars, free=lambda view: None):
        for view in range(len(state.trainee.state())):
            free(view)
        model[1].weight.data.zero_()

    state.trainee.apply = state.trainee.apply_in_turn = update
    copy = state.begin_copy()
    state.apply([], SimpleNamespace(base=Base(0, "", ()), lineage_after="next"), [], lambda: None)
    with ThreadPoolExecutor() as pool:
        updated = pool.submit(state.worker._inbox.get().act)
        wait([updated], timeout=0.3)  # an update that does not wait is done by then
        is_committed = bytes(copy.make()) == committed
        updated.result()
    assert is_committed and not model[1].weight.any()


def test_weights_that_are_put_back_in_other_memory_are_saved_and_followed():
    state, model, _ = committed_state()
    model[1].weight.data = model[1].weight.data.clone()
    assert state.begin_checked_copy()() is not None
    model[1].weight.data.add_(1)  # the next update
    state._record_change()
    assert state.begin_checked_copy()() is not None


@pytest.mark.parametrize("trains_on", [False, True])
def test_perturbed_weights_are_not_served_to_a_recovering_replica(trains_on):
    state, model, _ = committed_state()
    loop = state._loop
    snapshots = Snapshots(loop, state, DeviceThreads(loop, pytest.fail, inline=True), ranges=1)
    committed = b"".join(state.trainee.state())
    served = []
    if trains_on:
        state._change(model[1].weight.data.zero_, 1, "next", (), lambda: None)
    model[1].weight.data.neg_()
    snapshots.freeze("")
    model[1].weight.data.neg_()
    snapshots.range_data("", 0, lambda part, data: served.append(data))
    state.worker.put(None)
    assert not list(state.worker.works())
    snapshots.range_data("", 0, lambda part, data: served.append(data))
    assert served == [None, None if trains_on else committed]


def candidate(folder, lineage, step=16):
    path = folder / f"step-{step}-{lineage}-candidate"
    path.mkdir(parents=True)
    seal(path, Written(Checkpoint(path.name, step, lineage, (0,))))
    return path


@pytest.mark.parametrize("later_run", ["first", "second"])
def test_a_job_goes_back_from_a_candidate_only_once_at_a_step(tmp_path, later_run, capsys):
    first = candidate(tmp_path / "first", "aa")
    assert [failed_at(first, False), failed_at(first, True)] == [False, True]
    assert "tries the checkpoint before it" in capsys.readouterr().err
    second = candidate(tmp_path / later_run, "bb")
    assert [failed_at(second, False), failed_at(second, True)] == [False, False]
    assert recorded(tmp_path) == [second]


def test_a_candidate_from_which_the_job_has_trained_on_is_not_withdrawn(tmp_path):
    earlier, later = candidate(tmp_path / "first", "aa"), candidate(tmp_path / "second", "bb", 20)
    failed_at(earlier, False)
    assert [failed_at(later, False), failed_at(later, True), failed_at(earlier, True)] == [False, True, False]


def test_a_candidate_that_is_not_suspect_is_never_withdrawn(tmp_path):
    path = candidate(tmp_path / "run", "aa")
    assert not any(failed_at(path, True) for _ in range(3))


SCRIPT = """
import copy, os, sys, time, torch, fthsdp

def perturbed_pass(model, x, backward):
    kept = model.weight.data.clone()
    model.weight.data.add_(0.5 * kept.sign())
    time.sleep(0.1)
    backward(model(x).square().mean())
    model.weight.data.copy_(kept)

torch.manual_seed(0)
model, data = torch.nn.Linear(4, 1), torch.randn(64, 4)
plain = copy.deepcopy(model)
loader = torch.utils.data.DataLoader(data, 2)
job = fthsdp.Trainer(model, torch.optim.SGD(model.parameters()), loader, save_every=3)
for step in job.steps(until=12):
    if model.weight.norm() > 100:
        GUARD
    if is_corrupt := step.number == 9 and not os.path.exists("flipped"):
        os.mkdir("flipped")
    for x in step:
        perturbed_pass(model, x, lambda loss: step.backward(loss * (1e9 if is_corrupt else 1)))
optimizer = torch.optim.SGD(plain.parameters())
for x in data.split(2)[:12]:
    optimizer.zero_grad()
    perturbed_pass(plain, x, torch.Tensor.backward)
    optimizer.step()
torch.testing.assert_close(model.weight, plain.weight)
"""
LAUNCH = "fthsdp launch --replicas 1 --rest 0 --"
TORCHRUN = "torch.distributed.run --standalone --local-addr 127.0.0.1 --max-restarts 2"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "guard"),
    [(LAUNCH, "raise ValueError"), (LAUNCH, "sys.exit(1)"), (TORCHRUN, "raise ValueError")],
    ids=["exception", "status", "torchrun"],
)
def test_a_job_with_a_spoilt_state_ends_with_the_weights_of_the_plain_loop(tmp_path, start, guard):
    (tmp_path / "train.py").write_text(SCRIPT.replace("GUARD", guard))
    command = [sys.executable, "-m", *start.split(), "train.py"]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert ran.returncode == 0 and "tries the checkpoint before it" in ran.stderr, ran.stderr


def test_after_an_abort_an_untouched_state_is_saved_and_a_small_tensor_is_put_right():
    state, _, average = committed_state()
    committed = b"".join(state.trainee.state())
    state.is_fenced = True
    average.bias.data.fill_(torch.nan)
    assert bytes(state.begin_checked_copy()()) == committed and not state.is_spoilt


@pytest.mark.parametrize("written", ["parameter", "object", "data"])
def test_the_host_knows_before_an_abort_that_the_step_writes_to_the_state(written):
    state, model, average = committed_state()
    model(torch.tensor([1])).sum().backward()
    assert not state.would_abort_spoil()
    if written == "data":
        model[1].weight.data.neg_()
        with pytest.raises(Uncommitted):
            state.begin_checked_copy()()
    else:
        (average if written == "object" else model[1]).weight.detach().neg_()
    assert state.would_abort_spoil()


GARBAGE = {
    **CHANGES,
    "one element": lambda model, average: model[0].weight.detach()[3, 5].fill_(torch.nan),
    "constant buffer": lambda model, average: model.table.data[5].fill_(torch.nan),
}


@pytest.mark.parametrize("change", GARBAGE)
def test_after_an_abort_no_write_of_the_step_is_saved_even_at_a_break(change):
    state, model, average = committed_state()
    model[1].weight.data.neg_()
    state.trainee._sampler.look_for_writes()
    model[1].weight.data.neg_()
    with state.at_break():
        assert state.is_at_break
        make = state.begin_checked_copy()
    state.is_fenced = True
    GARBAGE[change](model, average)
    with pytest.raises(Uncommitted):
        make()
    assert state.is_spoilt


def test_after_an_abort_no_later_update_is_saved_and_no_unchecked_copy_is_served():
    state, _, _ = committed_state()
    state.is_fenced = True
    state.copy_between_steps("", lambda copy: pytest.fail("a recovering replica would get garbage"))
    state.trainee.apply = lambda *given: None
    state.apply([], SimpleNamespace(base=Base(0, "", ()), lineage_after="next"), [], lambda: None)
    carry_out([state.worker._inbox.get(), state.worker._inbox.get()])
    with pytest.raises(Uncommitted):
        state.begin_checked_copy()()

"""One replica updates from its gradients in place: ``python -m tests.emulator.gpu.one_replica_cases``."""

import gc
import os
import tempfile
import weakref
from functools import partial
from itertools import product
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.testing import assert_close

from emulator.gpu import install
from emulator.gpu.streams import Streams
from fthsdp import Job, Trainer, replica_mesh
from ftruntime.train.loop.body import Body
from ftruntime.train.model.bucket_groups import local
from ftruntime.train.model.copy_lanes import copy_queue_of
from ftruntime.train.state.offload import Offload
from tests.ftruntime.checkpoints.frozen import FrozenJob, adapted, disk_bytes
from tests.ftruntime.train import scripts
from tests.ftruntime.train.alone import await_storage

from .cases import run_cases, sum_as_several_replicas_do

STEPS = 4
MAX_NORM = 0.5


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)  # Adam would hide a wrong scale


def weight_of(step, index):
    return 1.0 + step + 4 * index


def plain_loop(accumulation, max_norm):
    model, batches, norms = scripts.network(), iter(scripts.loader()), []
    optimizer = sgd(model)
    for step in range(STEPS):
        weights = [weight_of(step, index) for index in range(accumulation)]
        for weight in weights:
            (scripts.loss_of(model, *next(batches)) * weight / sum(weights)).backward()
        norms.append(float(torch.nn.utils.clip_grad_norm_(model.parameters(), max_norm or torch.inf)))
        optimizer.step()
        optimizer.zero_grad()
    assert min(norms) > MAX_NORM
    return list(model.parameters()), norms


def train(sharded, accumulation, max_norm, fails_in=None, dtype=torch.float32, in_place=True, **settings):
    """Return the weights and the gradient norms. ``sharded`` picks the modules for FSDP."""
    mesh, model, norms = replica_mesh(), scripts.network().to("cuda", dtype), []
    for module in sharded(model):
        fully_shard(module, mesh=mesh)
    settings |= {"after_update": lambda update: norms.append(update.grad_norm), "max_norm": max_norm}
    job = Trainer(model, sgd(model), data=scripts.loader(), accumulation=accumulation, **settings)
    assert job.driver.device.gradients.in_place == in_place
    for step in job.steps(STEPS):
        for index, (x, y) in enumerate(step):
            weight = torch.tensor(weight_of(step.number, index), device="cuda")
            step.backward(scripts.loss_of(model, x.to("cuda", dtype), y.to("cuda", dtype)), weight=weight)
        if step.number == fails_in:
            raise KeyError("a fault of the script")
    torch.cuda.synchronize()
    return [local(param).cpu() for param in model.parameters()], norms


def compare(sharded, **settings):
    machine.streams = Streams(1)
    for accumulation, max_norm in [(1, 0.0), (3, 0.0), (2, MAX_NORM)]:
        found = train(sharded, accumulation, max_norm, **settings)
        assert_close(found, plain_loop(accumulation, max_norm), rtol=1e-4, atol=1e-5)
    assert not machine.races


def whole(model):
    return model[0], model


def case_fsdp_trains_like_the_plain_loop():
    compare(whole)


def case_a_model_without_fsdp_trains_like_the_plain_loop():
    compare(lambda model: ())


def case_an_update_from_an_all_reduce_trains_like_the_plain_loop():
    sum_as_several_replicas_do()
    os.environ["FTHSDP_SUMS"] = "nccl"
    compare(lambda model: (), in_place=False)


def case_a_prepared_update_has_the_bits_of_one_that_a_recovering_replica_makes():
    os.environ["FTHSDP_SUMS"] = "nccl"
    for in_place, dtype in product((True, False), (torch.float32, torch.bfloat16)):
        if not in_place:
            sum_as_several_replicas_do()
        run = partial(train, lambda model: (), 2, MAX_NORM, dtype=dtype, in_place=in_place)
        with mock.patch.object(Body, "_buckets_for_update", lambda body, work: []):
            unprepared = run()
        assert_close(run(), unprepared, rtol=0, atol=0)


def submit_on(*streams):
    """Train a Job that submits a shard on each of ``streams``, which it never orders, and then its loss."""
    machine.streams, norms = Streams(1), []
    shards = {f"shard{index}": torch.zeros(8, device="cuda") for index in range(len(streams))}
    job = Job(shards, None, scripts.loader(), apply=lambda update: norms.append(update.grad_norm))
    for step in job.steps(STEPS):
        for _ in step:
            for name, stream in zip(shards, streams, strict=True):
                with torch.cuda.stream(stream):
                    step.submit({name: torch.full((8,), 1.0 + step.number, device="cuda")})
            step.record(torch.ones((), device="cuda"), weight=1)
    assert norms == pytest.approx([4.0, 8.0, 12.0, 16.0]), norms
    assert not machine.races


def case_a_job_may_submit_on_a_side_stream():
    side = torch.cuda.Stream()
    submit_on(side, side)


def case_a_job_may_submit_on_a_side_stream_and_then_on_the_default_one():
    submit_on(torch.cuda.Stream(), torch.cuda.current_stream())


def case_a_job_of_several_replicas_may_submit_on_two_side_streams():
    sum_as_several_replicas_do()
    os.environ["FTHSDP_SUMS"] = "nccl"
    submit_on(torch.cuda.Stream(), torch.cuda.Stream())


def case_a_step_that_the_script_keeps_holds_no_gradients():
    model, kept, works = scripts.network().cuda(), [], []
    job = Trainer(model, sgd(model), scripts.loader())
    for step in job.steps(3):
        kept.append(step)
        works.append(weakref.ref(job._work))
        for x, y in step:
            step.backward(scripts.loss_of(model, x.cuda(), y.cuda()))
    gc.collect()
    assert [work() for work in works[:-1]] == [None] * 3, works


def case_only_the_step_with_an_infinite_gradient_is_skipped():
    model, updates = scripts.network().cuda(), []
    for step in Trainer(model, sgd(model), scripts.loader(), after_update=updates.append).steps(6):
        for x, y in step:
            step.backward(scripts.loss_of(model, x.cuda(), y.cuda()) * (torch.inf if step.number == 4 else 1))
    assert [update.step for update in updates if update.skipped] == [5]
    assert all(param.isfinite().all() for param in model.parameters())


def case_a_backward_pass_on_perturbed_weights_rules_out_an_abort_on_suspicion():
    def negate_in_place(weight):
        weight.data.neg_()

    def negate_in_a_copy(weight):
        weight.data = -weight.data

    for negate in (negate_in_place, negate_in_a_copy):
        model, known = scripts.network().cuda(), []
        job = Trainer(model, sgd(model), scripts.loader())
        job.trainee.place.queue = mock.Mock(copies=0)  # only ranks with peers on a real driver have one
        job.driver.device.state.sample_commits()  # as in a job with checkpoints
        for step in job.steps(7):
            perturb = negate if step.number == 4 else lambda weight: None
            if job.driver.device.state.would_abort_spoil():
                known.append(step.number)
            for x, y in step:
                perturb(model[0].weight)
                step.backward(scripts.loss_of(model, x.cuda(), y.cuda()))
                perturb(model[0].weight)
        assert known == [5, 6], known


def case_bfloat16_weights_train_like_the_plain_loop_but_for_rounding():
    for sharded in (whole, lambda model: ()):
        found = train(sharded, 2, MAX_NORM, dtype=torch.bfloat16)
        assert_close(found, plain_loop(2, MAX_NORM), rtol=0.03, atol=0.005, check_dtype=False)


def case_an_offloaded_optimizer_trains_like_the_plain_loop():
    compare(whole, offload=True)


def case_the_memory_of_a_discarded_offloaded_optimizer_is_not_reused_during_its_copies():
    machine.streams = Streams(1)
    for last_use in (Offload.prefetch, Offload.step):
        model = torch.nn.Linear(64, 64).cuda()
        model(torch.ones(64, device="cuda")).sum().backward()
        optimizer = sgd(model)
        optimizer.step()
        queue = copy_queue_of(model.weight.device)
        homes = {p: {key: queue.home(v) for key, v in state.items()} for p, state in optimizer.state.items()}
        offload = Offload(optimizer, [list(model.parameters())], queue, homes)
        last_use(offload)
        del offload, queue, homes
        gc.collect()
        successors = [torch.zeros(64, 64, device="cuda") for _ in range(4)]
        assert not machine.races and not any(tensor.any() for tensor in successors)


def case_steps_that_are_computed_twice_train_like_the_plain_loop():
    torch.use_deterministic_algorithms(True)
    compare(whole, config={"duplicate_every": 2})


def case_the_save_after_an_exception_has_the_last_committed_step():
    with tempfile.TemporaryDirectory() as folder:
        os.environ["FTHSDP_CHECKPOINTS"] = folder
        with pytest.raises(KeyError):
            train(whole, 2, MAX_NORM, fails_in=2)
        await_storage()
        (saved,) = Path(folder).glob("*/step-2-*")
        os.environ["FTHSDP_BEGIN_WITH"] = str(saved)
        weights, norms = plain_loop(2, MAX_NORM)
        assert_close(train(whole, 2, MAX_NORM), (weights, norms[2:]), rtol=1e-4, atol=1e-5)
        await_storage()


def case_frozen_weights_are_stored_once_and_restored_after_a_pause():
    model = adapted()
    model.embedding = model.head = torch.nn.Embedding(1000, 256).requires_grad_(False)
    with tempfile.TemporaryDirectory() as folder:
        job = FrozenJob(Path(folder, "job"), model.cuda())
        model.teacher.weight.data.add_(1)
        job.save()
        job.trainee.freeze()
        model.embedding.weight.data.add_(0.3).sub_(0.3)
        assert not job.trainee.thaw()
        job.save()
        assert 1 < disk_bytes(Path(folder)) / job.frozen_bytes < 1.2


if __name__ == "__main__":
    machine = install("h100:1")
    run_cases(globals())

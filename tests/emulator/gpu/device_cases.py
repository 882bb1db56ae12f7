"""What one process sees of mock GPUs: ``python -m tests.emulator.gpu.device_cases [WORD]``."""

import copy
import ctypes
import importlib
import io
import itertools
import os
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.testing import assert_close

from emulator.dry_run.deepspeed_adam import multi_tensor_adam
from emulator.gpu import install
from emulator.gpu.compilers import note_uncompiled
from emulator.gpu.kernel import Kernel
from emulator.gpu.machine import Unsupported
from emulator.gpu.models import GIB, MIB
from emulator.gpu.races import MAX_RECENT
from emulator.gpu.streams import Streams
from emulator.gpu.timing.costs import costs_of
from emulator.gpu.timing.prediction import typical_steps
from emulator.gpu.timing.work import Work, attention

from . import refusal_cases
from .cases import run_cases


class Zoo(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.norm = nn.Embedding(20, 16), nn.RMSNorm(16)
        self.layer = nn.TransformerEncoderLayer(16, 2, 32, dropout=0.0, batch_first=True)
        self.lstm, self.gru = nn.LSTM(16, 16), nn.GRU(16, 16)
        layers = nn.Conv2d(1, 4, 3, bias=False), nn.BatchNorm2d(4), nn.MaxPool2d(2), nn.GroupNorm(2, 4)
        self.image = nn.Sequential(*layers, nn.Flatten(), nn.Linear(56, 20))

    def forward(self, tokens):
        x = self.layer(self.norm(self.embed(tokens)), src_key_padding_mask=tokens == 3)
        x = x + self.gru(self.lstm(x)[0])[0]
        return F.cross_entropy(self.image(x[:, None]), tokens[:, 0]) + x[tokens > 9].mean()


def case_training_gives_the_numbers_of_the_cpu_in_any_order_of_streams():
    torch.manual_seed(0)
    machine.streams = Streams(seed=1)
    host, tokens = Zoo(), torch.randint(20, (3, 6))
    device = copy.deepcopy(copy.deepcopy(host).cuda())
    for model, batch in ((host, tokens), (device, tokens.pin_memory().to("cuda", non_blocking=True))):
        optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=1e-3, fused=True)
        for _ in range(2):
            model(batch).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
    torch.save(device.state_dict(), file := io.BytesIO())
    loaded = torch.load(io.BytesIO(file.getvalue()))
    assert all(type(t) is torch.Tensor and t.is_cuda for t in loaded.values())
    assert_close(loaded, host.state_dict(), check_device=False, atol=1e-4, rtol=1e-3)
    assert not machine.races and not machine.skipped


def case_fused_attention_equals_the_cpus():
    from torch.nn.attention.flex_attention import create_block_mask, flex_attention

    def causal(*qkv):
        return F.scaled_dot_product_attention(*qkv, is_causal=True, enable_gqa=True)

    def flex(*qkv):
        mask = create_block_mask(lambda b, h, q, k: q >= k, None, None, 8, 8)
        return torch.compile(flex_attention)(*qkv, lambda score, *_: score + 1, mask, enable_gqa=True)

    def results(attend, qkv):
        out = attend(*qkv)
        return [t.float().cpu() for t in (out, *torch.autograd.grad(out.square().sum(), qkv))]

    torch.manual_seed(0)
    qkv = [torch.randn(2, heads, 8, 16, requires_grad=True) for heads in (4, 2, 2)]
    for attend in (causal, flex):
        assert_close(
            results(attend, [t.cuda().half() for t in qkv]), results(causal, qkv), atol=0.03, rtol=0.02
        )


def case_a_large_model_takes_accounted_memory_and_gives_finite_placeholders():
    torch.compiler.set_stance("force_eager")
    model = torch.compile(nn.Sequential(*[nn.Linear(16384, 16384, bias=False) for _ in range(4)]).cuda())
    assert torch.cuda.memory_allocated() == 4 * GIB and "_orig_mod.0.weight" in model.state_dict()
    optimizer, scaler = torch.optim.AdamW(model.parameters()), torch.GradScaler()
    with torch.autocast("cuda"):
        out = model(torch.randn(64, 16384, device="cuda"))
    scaler.scale(out.float().mean()).backward()
    scaler.step(optimizer)
    scaler.update()
    assert out.dtype == torch.float16 and out.mean().item() == 1
    assert out.isfinite().all() and not out.isnan().any()
    weight = nn.init.trunc_normal_(next(model.parameters()).detach(), 0, 0.01, -0.03, 0.03)
    assert weight.isfinite().all() and not weight.isnan().any()
    assert torch.cuda.memory_allocated() // GIB == 16 and torch.cuda.max_memory_allocated() // GIB == 20
    machine.expert_skew = 1
    assert out.view(-1, 8).topk(2).indices.flatten().bincount().tolist() == [32768] * 8
    assert machine.flops == 11 * 2 * 64 * 16384**2
    with pytest.raises(torch.OutOfMemoryError, match=r"allocate 64.00 GiB.*Rank 0, GPU 0, at .*cases.py:\d+"):
        torch.empty(16 * GIB, device="cuda")
    weight.untyped_storage().resize_(0)
    assert torch.accelerator.memory_allocated() // GIB == 15
    with pytest.raises(RuntimeError, match=r"no storage|not allocated"):
        weight.sum()


def case_attention_keeps_no_scores():
    q = torch.randn(1, 8, 32768, 64, device="cuda", dtype=torch.bfloat16, requires_grad=True)
    F.scaled_dot_product_attention(q, q, q, dropout_p=0.1, is_causal=True).sum().backward()
    assert torch.cuda.max_memory_allocated() < 256 * MIB


def case_mistakes_are_errors_as_on_a_gpu():
    small, large = torch.ones(3, device="cuda"), torch.ones(4096, 1024, device="cuda")
    for mistake, message in [
        (lambda: small + torch.ones(3), "same device"),
        (lambda: small + small.to("cuda:1"), "cuda:0 and cuda:1"),
        (lambda: large @ large, "4096"),
        (lambda: small + small[:2], "must match"),
        (lambda: torch.cuda.set_device(2), "invalid device ordinal"),
        (lambda: small.normal_(generator=torch.Generator()), "generator"),
    ]:
        with pytest.raises(RuntimeError, match=message):
            mistake()
    with pytest.raises(IndexError, match="index 4096 is out of range"):
        F.embedding(torch.tensor([7, 4096], device="cuda"), large)
    with pytest.raises(Unsupported, match="sparse"):
        nn.Embedding(2, 2, sparse=True).cuda()(small.long()).sum().backward()
    with pytest.raises(Unsupported, match=r"torch\.cuda\.cudart"):
        torch.cuda.cudart()


def case_cuda_is_initialized_by_its_first_use_and_then_refused_in_forks():
    os.environ["CUDA_VISIBLE_DEVICES"] = "1"
    torch.manual_seed(5)
    assert torch.cuda.is_available() and torch.cuda.device_count() == 1 and not torch.cuda.is_initialized()
    torch.ones(1, device="cuda")
    assert torch.cuda.is_initialized() and torch.cuda.initial_seed() == 5
    assert machine.gpu_name(0) == "GPU 1 of host 0"
    with pytest.raises(RuntimeError, match="invalid device ordinal"):
        torch.cuda.set_device(1)
    loader = torch.utils.data.DataLoader([1], num_workers=1, collate_fn=lambda b: torch.tensor(b).cuda())
    with pytest.raises(RuntimeError, match="re-initialize CUDA in forked"):
        list(loader)


def case_collectives_that_nccl_or_the_mock_lacks_are_refused_by_name():
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    x = torch.ones(4, 4, dtype=torch.int32, device="cuda")
    for mistake, message in [
        (lambda: dist.all_reduce(x, dist.ReduceOp.BOR), "bitwise"),
        (lambda: dist.all_reduce(x[:, 0]), "contiguous"),
        (lambda: dist.broadcast(x.short(), 0), "not supported for NCCL"),
        (lambda: dist.ProcessGroupGloo(dist.HashStore(), 0, 1).allreduce([x]), "ProcessGroupGloo with"),
    ]:
        with pytest.raises((RuntimeError, TypeError, ValueError), match=message):
            mistake()


def case_a_group_that_the_program_assembles_from_an_nccl_back_end_runs_collectives():
    group = dist.ProcessGroup(store := dist.HashStore(), 0, 1)
    backend = dist.ProcessGroupNCCL(store, 0, 1, dist.ProcessGroupNCCL.Options())
    group._register_backend(torch.device("cuda"), dist.ProcessGroup.BackendType.NCCL, backend)
    gathered = torch.zeros(2, device="cuda")
    group.allgather([[gathered]], [torch.ones(2, device="cuda")]).wait()
    assert gathered.tolist() == [1, 1] and group.size() == 1


def case_the_profiler_sees_the_collectives_of_nccl():
    group = dist.ProcessGroupNCCL(dist.HashStore(), 0, 1)
    with torch.autograd.profiler.profile(record_shapes=True) as profiler:
        group.allreduce([torch.ones(3, device="cuda")]).wait()
    events = [event for event in profiler.function_events if event.name.startswith("nccl:")]
    assert [(event.name, event.input_shapes) for event in events] == [("nccl:all_reduce", [[3]])]


def case_the_pollers_of_a_group_preempt_no_thread_and_the_program_keeps_its_policy():
    store, usual = dist.HashStore(), os.sched_getscheduler(0)
    with ThreadPoolExecutor(1) as other:
        other.submit(int).result()
        before = set(os.listdir("/proc/self/task"))  # older torch gives its pollers no name
        groups = other.submit(dist.ProcessGroupNCCL, store, 1, 2), dist.ProcessGroupNCCL(store, 0, 2)
    started = set(os.listdir("/proc/self/task")) - before
    assert len(started) >= len(groups)
    assert {os.sched_getscheduler(int(thread)) for thread in started} == {os.SCHED_BATCH}
    assert os.sched_getscheduler(0) == usual


def case_a_repeated_operator_follows_the_types_and_lists_of_its_own_call():
    calls = (
        *(lambda x, n=n: x * n for n in (True, 1, 1.0)),
        *(lambda x, n=n: torch.remainder(x.long(), n) for n in (2, 2.0, 3)),
        *(lambda x, dims=dims: x.sum(dims) for dims in ([0], [1], [0, 1])),
        lambda x: torch.cat([x, x[:1]]),
        lambda x: torch.cat([x[:1], x], 0),
        lambda x: x[x],
        lambda x: x[x[:, 0]],
        lambda x: x[x[:, 0].long()],
        lambda x: torch.max(x.long(), 0, out=(x.long()[0], x.long()[1]))[1],
    )
    mask = torch.tensor([[True, False, True], [False, True, True]])
    for call in calls * 2:
        assert_close(call(mask.cuda()).cpu(), call(mask))


def case_a_computation_on_placeholders_is_reused_only_for_the_same_bytes_and_numbers():
    computed, compute = [], Kernel._compute
    Kernel._compute = lambda self, *args: computed.append(self._name) or compute(self, *args)
    scores = torch.empty(64, 8, MIB, device="cuda").mean(-1)
    calls = (lambda x: x.softmax(0), lambda x: x.softmax(1), lambda x: x * 0.5, lambda x: x * 0.25)
    for _ in range(2):
        for call in (*calls, lambda x: x.T.sort(1)[1]) * 3:
            assert_close(call(scores).cpu(), call(scores.cpu()), rtol=0, atol=0)
        scores[-1, -1].sub_(1)
    assert [computed.count(name) for name in ("_softmax", "mul", "sort")] == [4, 4, 2]
    assert not torch.equal(scores.sigmoid().bernoulli(), scores.sigmoid().bernoulli())


def case_a_call_that_repeats_its_addresses_has_its_own_values_and_numbers():
    x = torch.ones(4, device="cuda")
    for number in (0.0, -0.0, 2.0, 0.0, -0.0):
        for _ in range(2):
            got, expected = (x.add_(1) * number).cpu(), x.cpu() * number
            assert torch.equal(got.view(torch.int32), expected.view(torch.int32))


def case_a_rank_can_send_to_itself():
    group = dist.ProcessGroupNCCL(dist.HashStore(), 0, 1)
    received = torch.zeros(2, device="cuda")
    for work in (group.recv([received], 0), group.send([torch.ones(2, device="cuda")], 0)):
        work.wait()
    assert received.tolist() == [1, 1]


def case_data_parallel_runs_on_one_gpu_and_is_refused_on_two():
    layer = nn.Linear(2, 3).cuda()
    assert nn.DataParallel(layer, [0])(torch.ones(4, 2)).shape == (4, 3)
    with pytest.raises(Unsupported, match="several GPUs"):
        nn.DataParallel(layer)(torch.ones(4, 2))


def case_compiled_code_has_the_memory_of_fused_kernels():
    def capped_loss(logits):
        return (20 * torch.tanh(logits.float() / 20)).logsumexp(-1).mean()

    said = []
    machine.on_substitute = lambda part, instead: said.append(instead)
    logits = torch.randn(65536, 131072, dtype=torch.bfloat16, device="cuda", requires_grad=True)
    loss = torch.compile(capped_loss, fullgraph=True)(logits)
    assert torch.cuda.max_memory_allocated() // GIB == 16 and loss.isfinite(), said
    loss.backward()
    assert torch.cuda.max_memory_allocated() // GIB == 32 and logits.grad.shape == logits.shape
    small = torch.randn(4, 8)
    assert_close(torch.compile(capped_loss, dynamic=False)(small.cuda()).cpu(), capped_loss(small))
    assert ["Inductor planned" in said[0], "small tensors" in said[1]] == [True, True]


def case_a_sharded_and_compiled_layer_trains_without_a_refusal():
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    class Layer(nn.Module):
        def __init__(self):
            super().__init__()
            self.norm = nn.RMSNorm(1024)
            self.project = nn.Linear(1024, 1024)

        def forward(self, x):
            q = self.project(self.norm(x)).unflatten(2, (8, 128)).transpose(1, 2)
            return x + F.scaled_dot_product_attention(q, q, q, is_causal=True).transpose(1, 2).flatten(2)

    said = []
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    machine.on_substitute = lambda part, instead: said.append(instead)
    model = nn.Sequential(nn.Embedding(512, 1024), Layer(), nn.Linear(1024, 512)).cuda()
    model[1].compile(fullgraph=True)
    for part in (model[1], model):
        fully_shard(part, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(2):
        tokens = torch.randint(512, (8, 512), device="cuda")
        F.cross_entropy(model(tokens).flatten(0, 1), tokens.flatten()).backward()
        optimizer.step()
    assert said == ["Inductor planned the buffers, and its kernels were skipped"] and not machine.races, said


def case_the_copies_of_fsdp_for_mixed_types_and_inner_shards_run_on_the_mock():
    """Their CUDA kernels call other operators only for one type and for shards of the first dimension."""
    if not hasattr(torch.ops.fsdp, "chunk_cat_mixed_dtype"):  # before torch 2.16
        return
    found = []
    for device in ("cpu", "cuda"):
        whole = torch.arange(16.0).to(device)
        joined, parts = torch.empty(2, 8, device=device), [torch.empty(8, device=device) for _ in range(2)]
        torch.ops.fsdp.chunk_cat_mixed_dtype([whole[:8].bfloat16(), whole[8:]], 0, 2, out=joined)
        torch.ops.fsdp._all_gather_copy_out_(parts, whole.view(2, 8), [4, 4], [2, 1], 2)
        found.append([joined.tolist(), *(part.tolist() for part in parts)])
    assert found[0] == found[1] and found[0][0][0] == [0, 1, 2, 3, 8, 9, 10, 11]


def case_cuda_graphs_that_compilation_leaves_out_are_named():
    said = []
    machine.substitute = lambda part, instead: said.append(part)
    for options in ({}, {"mode": "max-autotune-no-cudagraphs"}, {"mode": "reduce-overhead", "disable": True}):
        torch.compile(torch.sin, **options)
    assert not said
    for options in (
        {"mode": "max-autotune"},
        {"options": {"triton.cudagraphs": True}},
        {"backend": "cudagraphs"},
    ):
        torch.compile(torch.sin, **options)
    assert said == ["CUDA graphs"] * 3


def case_the_crash_tests_copy_of_a_bucket_hides_no_race_of_the_all_reduce():
    from conformance.crashtest.probe._all_reduce import AllReduceProbe
    from ftruntime.driver import Work
    from ftruntime.train.model.accelerator import OnDevice

    def all_reduce(work, bucket, event):
        with torch.cuda.stream(torch.cuda.Stream()):
            if waits:
                torch.cuda.current_stream().wait_event(event)
            work.grads[bucket].record_stream(torch.cuda.current_stream())
            work.grads[bucket].clone()

    place = OnDevice(torch.device("cuda", 0))
    for waits in (True, False):
        work = Work("", 0, (), 1, [place.take(16).zero_()], all_reduce)
        work.scales = {0: torch.ones((), device="cuda")}
        with AllReduceProbe(recorder=None).watching(work, place, [16]):
            work.ready(0, place.mark())
        assert len(machine.races) == (not waits), machine.races
    machine.races.clear()


def case_a_checkpointed_block_with_flex_attention_is_compiled_whole():
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
    from torch.nn.attention.flex_attention import create_block_mask, flex_attention

    class Block(nn.Module):
        def forward(self, x):
            return flex_attention(x, x, x, block_mask=mask).sin()

    said = []
    machine.on_substitute = lambda part, instead: said.append(instead)
    mask = create_block_mask(lambda batch, head, query, key: query >= key, None, None, 512, 512)
    x = torch.empty(4, 8, 512, 64, dtype=torch.bfloat16, device="cuda", requires_grad=True)
    torch.compile(checkpoint_wrapper(Block(), preserve_rng_state=False))(x).sum().backward()
    note_uncompiled(machine)
    assert said == ["Inductor planned the buffers, and its kernels were skipped"], said
    works = machine.recorder.take("", 0).works
    assert all(attention(kind, kind, x.shape, 512, True) in works for kind in ("flex", "flex_backward"))


def case_compiled_lookups_slices_and_indexed_writes_cost_only_their_rows():
    @torch.compile
    def touch(table, cache, ids):
        cache[ids] = F.embedding(ids, table) + table[:1024]

    table, cache = (torch.empty(65536, 1024, device="cuda") for _ in range(2))
    touch(table, cache, torch.arange(1024, device="cuda"))
    works = machine.recorder.take("", 0).works
    assert [work.bytes // MIB for work in works if work.name.startswith("triton")] == [3 * 4], works


def case_a_counter_in_a_large_compiled_graph_advances():
    @torch.compile
    def counted(x, counter):
        counter[0].add_(1)
        return x + 1, counter * 2

    x, counter = torch.empty(1 << 28, device="cuda"), torch.zeros(1, dtype=torch.int64, device="cuda")
    assert [counted(x, counter)[1].item() for _ in range(2)] == [2, 4]


def case_flex_attention_is_timed_by_the_blocks_that_its_mask_visits():
    from torch.nn.attention.flex_attention import BlockMask, create_block_mask, flex_attention

    def window(batch, head, query, key):
        return (query >= key) & (query - key <= 128)

    def with_own_mask(x, blocks):
        rows = torch.arange(512, dtype=torch.int32, device="cuda")[None, None]
        counts = (rows + 1).minimum(blocks)
        mask = BlockMask.from_kv_blocks(counts, (rows[..., None] - rows).abs(), mask_mod=window)
        return flex_attention(x, x, x, block_mask=mask), counts.sum()

    x = torch.empty(1, 2, 65536, 64, dtype=torch.bfloat16, device="cuda", requires_grad=True)
    with torch._dynamo.config.patch(suppress_errors=False):
        mask = torch.compile(create_block_mask)(window, None, None, 65536, 65536)
    flex_attention(x, x, x, block_mask=mask)
    out, blocks = torch.compile(with_own_mask)(x, torch.tensor(3, dtype=torch.int32, device="cuda"))
    out.sum().backward()
    assert blocks.item() == 3 * 512 - 3 and torch.cuda.max_memory_allocated() < GIB
    works = [work for work in machine.recorder.take("", 0).works if work.scores]
    assert [work.scores / (2 * 128**2) for work in works] == [2 * 512 - 1, 1533, 2.5 * 1533], works


def case_triton_kernels_are_computed_when_small_and_reported_when_skipped():
    import triton

    from .triton_kernel import row_sums

    said = []
    machine.on_substitute = lambda part, instead: said.append(part)
    for rows, skipped in ((4, []), (1 << 20, ["Triton kernel row_sums"])):
        x = torch.ones(rows, 8, device="cuda")
        sums = torch.empty(4, device="cuda")
        row_sums[(4,)](x, sums, 8, num_warps=4)
        assert said == skipped and (sums.isfinite().all() if skipped else sums.tolist() == [8] * 4)
    with pytest.raises(ValueError, match="cpu tensor"):
        row_sums[(1,)](torch.ones(8), sums, 8)
    assert triton.runtime.driver.active.get_current_target().arch == 90


def case_a_triton_kernel_sorts_without_a_python_call_for_each_element():
    """Megatron-Core sorts the tokens of each microbatch so, which took minutes."""
    from triton.language import standard

    from .triton_kernel import in_order

    standard._xor_combine.fn = None
    x = torch.randperm(4096, dtype=torch.int32).cuda()
    in_order[(1,)](x, 4096)
    assert x.tolist() == list(range(4096))


def case_triton_kernels_stay_on_the_mock_when_tritons_own_interpreter_is_on():
    os.environ["TRITON_INTERPRET"] = "1"
    case_triton_kernels_are_computed_when_small_and_reported_when_skipped()


def case_flash_attn_is_skipped_with_its_time_and_refuses_float32():
    import flash_attn_2_cuda as kernels

    said = []
    machine.on_substitute = lambda part, instead: said.append(part)
    q = torch.empty(2, 4096, 8, 64, dtype=torch.bfloat16, device="cuda")
    options = None, None, 0.0, 0.1, True, -1, -1, 0.0, False, None
    out, log_sum, *_ = kernels.fwd(q, q, q, *options)
    assert (out.shape, log_sum.shape, said) == (q.shape, (2, 8, 4096), ["flash-attn"])
    assert attention("flash", "flash", (2, 8, 4096, 64), 4096, True) in machine.recorder.take("", 0).works
    with pytest.raises(RuntimeError, match="only supports fp16 and bf16"):
        kernels.fwd(q.float(), q, q, *options)


def case_the_stand_in_for_deepspeeds_fused_adam_follows_its_formula():
    rate, beta1, beta2, eps, decay = 0.1, 0.9, 0.99, 1e-3, 0.2
    for decoupled, corrected in itertools.product((0, 1), repeat=2):
        gradient, weight, mean, square = host = torch.rand(4, 5, generator=torch.Generator().manual_seed(0))
        tensors = [[row.cuda()] for row in host]
        multi_tensor_adam(2048, None, tensors, rate, beta1, beta2, eps, 3, decoupled, corrected, decay)
        gradient = gradient + (1 - decoupled) * decay * weight
        mean = mean.lerp(gradient, 1 - beta1)
        square = square.lerp(gradient**2, 1 - beta2)
        update = mean / (1 - corrected * beta1**3) / ((square / (1 - corrected * beta2**3)).sqrt() + eps)
        expected = [[weight - rate * (update + decoupled * decay * weight)], [mean], [square]]
        assert_close(tensors[1:], expected, check_device=False)


def case_a_step_is_recorded_with_its_tokens_its_products_and_the_owners_of_its_memory():
    torch.set_float32_matmul_precision("high")
    with torch.device("cuda"):
        embed, layer, tokens = nn.Embedding(2048, 1024), nn.Linear(1024, 1024, bias=False), torch.arange(512)
    optimizer = torch.optim.AdamW([embed.weight, layer.weight])
    for _ in range(2):
        optimizer.zero_grad()
        for _ in range(3):
            layer(embed(tokens) + embed(tokens)).sum().backward()
        optimizer.step()
    recording = machine.recorder.take("", 0)
    (step,) = typical_steps([recording], costs_of("h100"))
    assert (step.after.tokens - step.before.tokens, step.model_flops) == (3 * 512, 3 * 6 * 512 * 1024**2)
    assert {work.kind for work in recording.works if work.flops} == {"product_tf32"}
    assert Work("_foreach_lerp_.Scalar", "memory", bytes=3 * 12 * MIB) in recording.works
    peak = machine.allocators[0].peak_by_purpose()
    assert [peak[name] // MIB for name in ("parameters", "gradients", "optimizer state")] == [12, 12, 24]
    assert sum(peak.values()) == torch.cuda.max_memory_allocated()


def case_nvml_answers_with_the_memory_of_this_process():
    nvml = ctypes.CDLL("libnvidia-ml.so.1")
    held = torch.empty(GIB, dtype=torch.uint8, device="cuda:1")
    handle = ctypes.c_void_p()
    memory = (ctypes.c_ulonglong * 3)()
    assert torch.cuda._raw_device_count_nvml() == 2
    assert nvml.nvmlDeviceGetHandleByIndex_v2(1, ctypes.byref(handle)) == 0
    assert nvml.nvmlDeviceGetMemoryInfo(handle, memory) == 0
    assert list(memory) == [79 * GIB, 78 * GIB, held.nbytes]


def case_generators_repeat_and_leave_the_cpus_alone():
    torch.manual_seed(3)
    host, state = torch.get_rng_state(), torch.cuda.get_rng_state()
    first, second = (torch.rand(8, device="cuda").tolist() for _ in range(2))
    torch.cuda.set_rng_state(state)
    assert first == torch.rand(8, device="cuda").tolist() != second
    assert first == torch.rand(8, device="cuda", generator=torch.Generator("cuda").manual_seed(3)).tolist()
    assert host.equal(torch.get_rng_state())


def case_a_graph_runs_when_it_is_replayed():
    x, graph = torch.zeros(2, device="cuda"), torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        y = x.add_(1) * 2
        with pytest.raises(RuntimeError, match="capturing"):
            y.tolist()
    graph.replay()
    graph.replay()
    assert y.tolist() == [4, 4] and not machine.races


def read_on_a_side_stream(ordered):
    x, side = torch.zeros(4, device="cuda"), torch.cuda.Stream()
    torch.cuda.synchronize()
    x.add_(1)
    if ordered:
        side.wait_event(torch.cuda.current_stream().record_event())
    with torch.cuda.stream(side):
        total = x.sum()
    torch.cuda.synchronize()
    return total.item()


def case_a_missing_event_is_a_race_and_some_order_shows_it():
    machine.streams = Streams(seed=0)
    assert {read_on_a_side_stream(True) for _ in range(12)} == {4} and not machine.races
    assert {read_on_a_side_stream(False) for _ in range(12)} == {0, 4}
    (race,), line = machine.races, read_on_a_side_stream.__code__.co_firstlineno
    assert re.search(rf"sum at \S+:{line + 7} on stream .* add_ at \S+:{line + 3} on the default", str(race))


def case_a_write_long_before_another_stream_reads_is_a_race():
    x, side = torch.zeros(2, device="cuda"), torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    x[0].neg_()
    for _ in range(2 * MAX_RECENT):
        x[1].add_(1)
    assert len(machine.access(x).block.recent) <= MAX_RECENT
    with torch.cuda.stream(side):
        x[0].sin()
    x[1].add_(1)  # It is in no race, but does not make the stream's next write safe.
    x[0].mul_(2)
    assert [(race.first.name, race.second.name) for race in machine.races] == [
        ("neg_", "sin"),
        ("sin", "mul_"),
    ]


def case_memory_that_is_freed_too_early_is_a_race():
    side = torch.cuda.Stream()
    for recorded in (True, False):
        x = torch.zeros(4, 2, device="cuda")
        side.wait_stream(torch.cuda.current_stream())
        x[:, 0].add_(1)
        with torch.cuda.stream(side):
            x[:, 1].add_(1)
        if recorded:
            x.record_stream(side)
        del x
        reused = torch.ones(8, device="cuda")
        reused.mul_(2)  # another line that gets the memory is no further mistake
        del reused
        assert [race.reused for race in machine.races] == ([] if recorded else [True])


def case_a_recorded_stream_protects_only_the_work_that_it_has_awaited_before_the_free():
    side, recorded = torch.cuda.Stream(), torch.cuda.Stream()
    for is_in_time in (True, False):
        x = torch.zeros(8, device="cuda")
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            x.add_(1)
        x.record_stream(recorded)
        if is_in_time:
            recorded.wait_stream(side)
        del x
        recorded.wait_stream(side)
        torch.ones(8, device="cuda")
        assert [race.reused for race in machine.races] == ([] if is_in_time else [True])


def case_pinned_memory_is_stale_until_the_host_waits():
    machine.streams = Streams(seed=0)
    host = torch.zeros(2, pin_memory=True)
    start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    start.record()
    host.copy_(torch.ones(2, device="cuda"), non_blocking=True)
    end.record()
    assert host.is_pinned() and host.tolist() == [0, 0]
    end.synchronize()
    assert host.tolist() == [1, 1] and start.elapsed_time(end) > 0


def case_legacy_tensor_types_make_and_recognise_cuda_tensors():
    floats, longs = torch.cuda.FloatTensor([1, 2]), torch.cuda.LongTensor(2, 3, device=1)
    assert (floats.tolist(), floats.type()) == ([1.0, 2.0], "torch.cuda.FloatTensor")
    assert (longs.shape, longs.dtype, longs.device.index) == ((2, 3), torch.int64, 1)
    assert not any(isinstance(other, torch.cuda.FloatTensor) for other in (longs, floats.cpu()))
    assert torch.cuda.FloatTensor(floats).data_ptr() == floats.data_ptr()
    assert torch.cuda.ByteTensor().shape == (0,) and floats.new([3]).is_cuda
    for given in (torch.cuda.HalfTensor, "torch.cuda.HalfTensor"):
        assert isinstance(torch.ones(1).type(given), torch.cuda.HalfTensor)
        torch.set_default_tensor_type(given)
        assert isinstance(torch.ones(1), torch.cuda.HalfTensor)
        torch.set_default_tensor_type(torch.FloatTensor)
        assert torch.ones(1).type() == "torch.FloatTensor"


def case_a_large_mask_of_placeholders_is_not_computed():
    mask, before = torch.empty(4 * MIB, device="cuda").isfinite(), machine.computed
    results = mask.all(), (~mask).any()
    assert machine.computed == before and [bool(result) for result in results] == [True, False]


if __name__ == "__main__":
    machine = install("h100:2")
    for module in ("torch._inductor.compile_fx", "torch._inductor.codegen.triton", "torch.distributed.fsdp"):
        importlib.import_module(module)  # once, for all forks
    run_cases(globals() | vars(refusal_cases))

"""What work costs on mock GPUs and on their host: ``python -m tests.emulator.gpu.work_cases [WORD]``."""

import copy
import ctypes
import importlib
import itertools
import resource
import warnings
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import FlopCounterMode

from benchmarks.rehearsal.operator_database import OUT_OF_SCOPE, until_failure
from emulator.gpu import install, placeholders
from emulator.gpu.inductor import _SkippedKernel
from emulator.gpu.machine import Unsupported
from emulator.gpu.models import GIB, MIB, MODELS
from emulator.gpu.timing.costs import costs_of
from emulator.gpu.timing.recording import LAUNCH, Recorder
from emulator.gpu.timing.work import FAMILY_OF

from .cases import run_cases

empty = partial(torch.empty, device="cuda")
ONLY_ALLOCATE = ("empty", "new_empty", "resize")


def works_of(call):
    machine.recorder = Recorder()
    call()
    recording = machine.recorder.take("", 0)
    return [recording.works[number] for action, _, number in recording.entries if action == LAUNCH]


def seconds_of(call, gpu="a100"):
    return sum(map(costs_of(gpu).seconds, works_of(call)))


def _complaint(entry, sample):
    """Run one call of the database, and compare its work with torch's own count of its operations."""
    results = []
    with FlopCounterMode(display=False) as counter:
        works = works_of(lambda: results.append(entry(sample.input, *sample.args, **sample.kwargs)))
    given = [
        each for each in tree_leaves([sample.input, sample.args, sample.kwargs]) if torch.is_tensor(each)
    ]
    old = {each.untyped_storage().data_ptr() for each in given}
    made = [each for each in tree_leaves(results) if torch.is_tensor(each) and each.is_cuda and each.numel()]
    if any(each.untyped_storage().data_ptr() not in old for each in made) and not any(w.bytes for w in works):
        return None if entry.name.startswith(ONLY_ALLOCATE) else "is free"
    flops = sum(work.flops for work in works)
    return (
        f"has {flops} of {counter.get_total_flops()} operations"
        if flops < counter.get_total_flops()
        else None
    )


def case_no_operator_of_the_database_is_free_or_does_less_than_torch_counts():
    warnings.simplefilter("ignore")
    torch.manual_seed(0)
    complaints, compared = {}, set()
    for entry in importlib.import_module("torch.testing._internal.common_methods_invocations").op_db:
        supported = entry.supported_dtypes("cuda")
        dtype = next(
            (each for each in (torch.float32, torch.bfloat16, torch.int64) if each in supported), None
        )
        if dtype is None or entry.name.startswith(OUT_OF_SCOPE):
            continue
        samples = partial(entry.sample_inputs_func, entry, "cuda", dtype, False)
        for sample in itertools.islice(until_failure(samples), 2):
            try:
                complaint = _complaint(entry, sample)
            except Exception:  # benchmarks/rehearsal/operator_database.py lists the calls that fail
                continue
            compared.add(entry.full_name)
            complaints |= {entry.full_name: complaint} if complaint else {}
    assert not complaints and len(compared) > 600, (len(compared), complaints)


def case_work_that_torch_does_not_count_takes_the_time_of_its_operations():
    n = 8192
    square = empty(n, n)
    frozen = nn.TransformerEncoderLayer(512, 8, batch_first=True, device="cuda").eval().requires_grad_(False)
    least_flops = [
        (lambda: frozen(empty(1, n, 512)), 4 * n * n * 512),
        (lambda: torch._foreach_mm([square], [square]), 2 * n**3),
        (lambda: F.avg_pool2d(square[None], 31, 1, 15), 31 * 31 * n * n),
        (lambda: torch.cdist(square[None], empty(8, n, n), p=1), 16 * n**3),
        (lambda: torch.addbmm(square, square[None], square[None]), 2 * n**3),
        (lambda: square.addmm_(empty(n, n), empty(n, n)), 2 * n**3),
        (lambda: empty(n, n, dtype=torch.complex64) @ empty(n, n, dtype=torch.complex64), 8 * n**3),
        (lambda: torch.linalg.cholesky_ex(square), n**3 / 3),
        (lambda: torch.linalg.qr(square), n**3),
        (lambda: torch.linalg.eigh(square), n**3),
        (lambda: torch.cdist(square, square, p=1), 2 * n**3),
        (lambda: F.conv_transpose2d(empty(64, 512, 64, 64), empty(512, 512, 7, 7)), 2 * 2**36 * 49),
    ]
    for number, (call, flops) in enumerate(least_flops):
        assert sum(work.flops for work in works_of(call)) >= flops, number
    double = square.double()
    assert seconds_of(lambda: double @ double, "rtx4090") > 2 * n**3 / 1.4e12


def case_a_grouped_convolution_costs_its_share_and_channels_first_cost_more():
    def backward(groups, memory_format=torch.contiguous_format):
        layer = nn.Conv2d(512, 512, 3, groups=groups, bias=False, device="cuda", dtype=torch.half)
        x = empty(64, 512, 32, 32, dtype=torch.half, memory_format=memory_format).requires_grad_()
        out = layer.to(memory_format=memory_format)(x)
        assert out.is_contiguous(memory_format=memory_format)
        (work,) = [w for w in works_of(lambda: out.backward(torch.empty_like(out))) if "conv" in w.name]
        return work

    assert backward(1).flops == 4 * backward(4).flops == 512 * backward(512).flops
    assert backward(1).bytes > 2 * backward(1, torch.channels_last).bytes


def case_attention_in_float32_is_slower_than_its_products_in_tf32():
    q = empty(4, 16, 8192, 128)
    assert seconds_of(lambda: F.scaled_dot_product_attention(q, q, q)) > 4 * q.numel() * 8192 / 156e12


def case_attention_of_uneven_shapes_costs_all_its_scores():
    def flops(call, *args, **kwargs):
        return sum(work.flops for work in works_of(lambda: call(*args, **kwargs)))

    n = 8192
    short, long, wide = (empty(1, 1, *shape).half() for shape in [(n, 128), (8 * n, 128), (n, 512)])
    assert flops(F.scaled_dot_product_attention, short, short, wide) == 2 * n * n * (128 + 512)
    assert flops(F.scaled_dot_product_attention, long, short, short, is_causal=True) > 4 * 7 * n * n * 128
    flash = torch.ops.aten._flash_attention_forward
    q, k = short.transpose(1, 2), long.transpose(1, 2)
    assert flops(flash, q, k, k, None, None, n, 8 * n, 0, True, False) > 4 * 7 * n * n * 128
    starts = torch.tensor([0, *range(n - 64, n + 1)], dtype=torch.int32, device="cuda")
    packed = flops(flash, q[0], q[0], q[0], starts, starts, n - 64, n - 64, 0, False, False)
    assert packed == pytest.approx(4 * (n - 64) ** 2 * 128, rel=0.01)


def case_attention_on_jagged_tensors_runs_or_is_refused_by_name():
    def backward(dtype):
        parts = [empty(length, 8, 64, dtype=dtype) for length in (900, 2000)]
        q = torch.nested.nested_tensor(parts, layout=torch.jagged, requires_grad=True).transpose(1, 2)
        F.scaled_dot_product_attention(q, q, q).values().sum().backward()

    assert {"flash", "flash_backward"} < {work.kind for work in works_of(lambda: backward(torch.half))}
    with pytest.raises(Unsupported, match="nested tensor"):
        backward(torch.float32)


def case_a_compiled_broadcast_costs_the_elements_that_it_visits():
    kernel = _SkippedKernel(machine, "fused", "def fused(in_ptr0, out_ptr0, xnumel, r0_numel):")
    x = empty(4096, 4096)
    summed, pairwise = (works_of(partial(kernel.run, x, empty(n), n, 4096))[0] for n in (4096, 4096**2))
    assert (summed.kind, pairwise.kind, pairwise.flops) == ("memory", "arithmetic", 2 * 4096**3)


def case_work_without_timings_is_a_guess_of_at_least_its_bytes():
    q, mask, table = empty(1, 8, 4096, 64).half(), empty(1, 8, 4096, 4096).half(), empty(4096, 4096)
    bags = torch.zeros(4, 1024, dtype=torch.int64, device="cuda")
    for call, least_bytes in [
        (lambda: F.scaled_dot_product_attention(q, q, q, mask), mask.nbytes),
        (lambda: F.embedding_bag(bags, table), table.nbytes),
        (table.flatten().sort, 8 * table.nbytes),
    ]:
        assert sum(w.bytes for w in works_of(call) if FAMILY_OF[w.kind] == "guessed") >= least_bytes


def case_bytes_pass_a_link_only_between_devices():
    x = empty(GIB)
    assert seconds_of(lambda: x.to("cuda:1"), "rtx4090") > x.nbytes / 32e9
    assert {work.kind for work in works_of(torch.ones(8, device="cuda").nonzero)} == {"memory"}
    weight = nn.Parameter(empty(MIB))
    weight.grad = empty(MIB)
    for optimizer in (torch.optim.SGD, torch.optim.Adagrad):
        skipped = works_of(optimizer([weight], fused=True).step)
        assert len([work for work in skipped if work.bytes >= weight.nbytes]) == 1, skipped


def case_products_take_the_types_that_cuda_takes_at_any_size():
    for n, dtype in itertools.product((16, 2048), (torch.bfloat16, torch.float16, torch.float32)):
        x = torch.ones(2, n, n, dtype=dtype, device="cuda")
        assert torch._grouped_mm(x, x).dtype == dtype
        for wrong in ({"bias": x[:, 0]}, {"out_dtype": torch.float64}):
            with pytest.raises(RuntimeError, match=r"bias|dtype"):
                torch._grouped_mm(x, x, **wrong)
        for op, given in ((torch.addmm, x[0]), (torch.baddbmm, x)):
            result = op(given, given, given, out_dtype=torch.float32, beta=2)
            assert result.dtype == torch.float32 and (n > 16 or (result == 18).all())


def case_the_products_of_a_triton_kernel_are_counted_or_guessed():
    from .triton_kernel import gram

    x, out = empty(4096, 2048, dtype=torch.bfloat16), empty(4096, 4096)
    (work,) = works_of(lambda: gram[lambda given: (64, 4096 // given["tile"])](x, x, out, 2048, tile=64))
    assert work.flops == 2 * 4096 * 4096 * 2048
    (work,) = works_of(lambda: gram[64, 64](x, x, out, 0, tile=64))  # as if it had read the depth from memory
    assert work.flops == 2 * 4096 * 4096 * 2048


def case_routing_is_as_uneven_as_asked_and_no_token_has_an_expert_twice():
    for experts, chosen, skew in itertools.product((8, 64, 256), (1, 2, 8), (1, 1.5, 2, 8)):
        routes = placeholders.routing(4096, chosen, experts, skew)
        assert (routes.sort(1).values.diff(dim=1) > 0).all() and routes.max() < experts
        busiest = (routes < experts // 8).sum() / routes.numel()
        assert busiest == pytest.approx(min(skew / 8, experts / 8 / chosen), abs=1e-3)
    said = []
    machine.on_substitute = lambda part, instead: said.append(part)
    machine.expert_skew = 3
    small = empty(1024, 1024) @ empty(1024, 8)  # It has values, but they are placeholders.
    for routes in (small.topk(1).indices, small.argmax(-1), empty(1 << 16, 8).max(1).indices):
        assert (routes == 0).float().mean().item() == pytest.approx(3 / 8, abs=0.01)
    assert said == ["top-k choices, such as the routing to experts"]
    assert not torch.eye(8, device="cuda")[[0] * 64].argmax(1).any(), "the program's own scores decide"


def case_an_operator_of_another_library_runs_by_its_cpu_or_meta_kernel_or_is_refused():
    library = torch.library.Library("other", "DEF")
    for name in ("on_cpu", "on_meta", "nowhere"):
        library.define(f"{name}(Tensor x) -> Tensor")
    library.impl("on_cpu", lambda x: x + 1, "CPU")
    library.impl("on_meta", torch.empty_like, "Meta")
    x = torch.ones(2, device="cuda")
    assert torch.ops.other.on_cpu(x).tolist() == [2, 2] and torch.ops.other.on_meta(x).isfinite().all()
    (work,) = works_of(lambda: torch.ops.other.on_meta(empty(GIB)))
    assert work.bytes == 8 * GIB
    with pytest.raises(Unsupported, match=r"other\.nowhere.*neither a meta nor a CPU kernel"):
        torch.ops.other.nowhere(x)


def case_copies_casts_and_multiples_of_weights_take_no_memory_of_the_host():
    def peak_bytes():
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024

    before = peak_bytes()
    weight = nn.Linear(16384, 16384, dtype=torch.bfloat16).weight.data
    copies = [weight.float(), weight.clone(), weight.T.contiguous(), weight.pin_memory(), weight.cuda().cpu()]
    copies += [torch.cat([weight, torch.ones(1, 16384)]), torch.stack([weight] * 2), torch.zeros(GIB)]
    copies += [copy.deepcopy(weight), weight * 2, (weight + copies[0]) / 2, weight.mul_(torch.ones(16384))]
    assert peak_bytes() - before < 64 * MIB
    assert copies[5][-1].sum() == 16384 and not copies[5][-2].any()


def case_a_large_tensor_of_the_host_keeps_any_value_that_it_has():
    for place in (0, 1, MIB + 5, 4 * MIB - 1):
        source = torch.zeros(4 * MIB)
        ctypes.c_float.from_address(source.data_ptr() + 4 * place).value = 3  # behind torch's back
        assert source.double()[place] == source.double().sum() == torch.cat([source, source]).sum() / 2 == 3
    zeros = torch.zeros(MIB, 2)
    assert (zeros + torch.arange(2)).sum() == MIB and (zeros / zeros).isnan().all()
    assert (zeros * zeros.double()).dtype == torch.float64 and zeros.sub_(
        torch.ones(MIB, 2)
    ).sum() == -2 * MIB
    ones = torch.ones(4 * MIB)
    ones[7:-9].copy_(torch.zeros(4 * MIB - 16))
    assert ones.sum() == 16 and torch.ones(2, MIB)[:, ::2].zero_()._base.sum() == MIB


def case_no_gpu_exceeds_its_data_sheet_with_a_large_product():
    x = empty(16384, 16384, dtype=torch.bfloat16)
    assert all(seconds_of(lambda: x @ x, gpu) > 2 * 16384**3 / MODELS[gpu].peak_flops for gpu in MODELS)
    (work,) = works_of(lambda: x @ x)
    fastest = costs_of("a100").scaled({"products": 0.1, "guessed": 0.1})
    for kind, peak in {"product_tf32": 156e12, "product_32": 19.5e12, "product_64": 19.5e12}.items():
        assert fastest.seconds(work._replace(kind=kind)) == pytest.approx(work.flops / peak, rel=0.01)


if __name__ == "__main__":
    machine = install("h100:2")
    run_cases(globals())

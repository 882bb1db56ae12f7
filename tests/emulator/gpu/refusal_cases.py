"""Mistakes that a GPU refuses, on small and large tensors. ``device_cases`` runs these cases."""

from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from emulator.gpu import refusals
from emulator.gpu.models import MIB, MODELS


def refused_at_any_size(mistake, message, kind=RuntimeError):
    for width in (8, 2048):
        with pytest.raises(kind, match=message):
            mistake(torch.ones(width, width, device="cuda"))


def case_types_and_strides_that_cuda_refuses_are_refused_at_any_size():
    for mistake in [
        lambda x: F.linear(x.bfloat16(), x, x[0]),
        lambda x: F.linear(x, x, x[0].half()),
        lambda x: x[None] @ x[None].half(),
        lambda x: x @ x[0].double(),
        lambda x: F.conv1d(x.half(), x[:, :, None]),
        lambda x: F.layer_norm(x.bfloat16(), x.shape[1:], x[0]),
        lambda x: F.scaled_dot_product_attention(x.half(), x, x),
        lambda x: x.index_add(0, x[0].long(), x.half()),
    ]:
        refused_at_any_size(mistake, "same dtype|should be the same")
    refused_at_any_size(lambda x: x.long() @ x.long(), "not implemented for 'int64'")
    refused_at_any_size(lambda x: torch.linalg.cholesky(x.half()), "not implemented|[Ll]ow precision")
    refused_at_any_size(lambda x: x[:1].expand(x.shape).add_(x), "single memory location")
    refused_at_any_size(lambda x: x[:1].expand(x.shape).copy_(x), "single memory location")
    with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.FLASH_ATTENTION):
        refused_at_any_size(lambda x: F.scaled_dot_product_attention(x, x, x), "No available kernel")


def case_a_call_is_refused_although_one_with_the_same_shapes_has_passed():
    def add(x, to_itself):
        x.view(-1)[1:].add_((x if to_itself else x.clone()).view(-1)[:-1])

    def fill(x, overflows):
        x.half().fill_(-1e9 if overflows else -1.0)

    def select(x, is_outside):
        x[torch.tensor([len(x) * is_outside], device="cuda")]

    def mix(x, on_two_gpus):
        x + x.to(f"cuda:{on_two_gpus:d}")

    for call, message in {
        add: "single memory",
        fill: "overflow",
        select: "range",
        mix: "same device",
    }.items():
        refused_at_any_size(lambda x, call=call: [call(x, False), call(x, True)], message)
        for width in (8, 2048):
            call(torch.ones(width, width, device="cuda"), False)


def case_a_refusal_names_the_line_of_generated_code_and_of_a_file_given_as_a_path():
    source = "x = torch.ones(1024, 1024, device='cuda')\nx[torch.tensor([1024], device='cuda')]"
    for file, names in (("first", {}), ("second", {}), ("job.py", {"__file__": Path("job.py")})):
        with pytest.raises(IndexError, match=f"at {file}:2"):
            exec(compile(source, file, "exec"), {"torch": torch, **names})


def case_numbers_that_a_kernel_cannot_take_are_refused_on_large_tensors():
    scores = torch.empty(1, 1, 2048, 2048, dtype=torch.float16, device="cuda")
    mask = torch.zeros(2048, dtype=torch.bool, device="cuda")
    scores.masked_fill(mask, -torch.inf).masked_fill(mask, torch.finfo(torch.float16).min)
    for call, message in (
        (lambda: scores.masked_fill(mask, -1e9), "without overflow"),
        (lambda: scores.uniform_(3, -1), "from=3"),
        (lambda: F.conv2d(scores, scores[..., :3, :3], dilation=0), "dilation"),
    ):
        with pytest.raises(RuntimeError, match=message):
            call()


def case_mixed_types_that_cuda_takes_are_accepted():
    for width in (8, 2048):
        x = torch.ones(width, width, device="cuda", requires_grad=True)
        with torch.autocast("cuda", torch.bfloat16):
            F.layer_norm(F.linear(x.bfloat16(), x, x[0]), (width,), x[0]).sum().backward()
        assert torch.mm(x.half(), x.half(), out_dtype=torch.float32).dtype == torch.float32
        assert x.bool().bernoulli_(0.5).dtype == torch.bool
        assert nn.BatchNorm1d(width).cuda()(x.half()).dtype == torch.float16
        assert (x.half() + x).dtype == x.long().mean(dtype=torch.float32).dtype == torch.float32


def case_an_index_out_of_range_is_a_device_side_assert_at_any_size():
    def beyond(x):
        return torch.full((len(x),), len(x), device="cuda")

    for mistake in [
        lambda x: F.cross_entropy(x, beyond(x)),
        lambda x: F.cross_entropy(x[None], beyond(x)[None]),
        lambda x: x.gather(1, beyond(x)[:, None]),
        lambda x: x.scatter(1, beyond(x)[:, None], 1.0),
        lambda x: x[:, beyond(x)],
        lambda x: x.index_put_((-1 - beyond(x),), x),
        lambda x: F.embedding_bag(beyond(x)[None], x),
        lambda x: F.embedding(torch.full((4 * MIB,), len(x), device="cuda"), x),
    ]:
        refused_at_any_size(mistake, "device-side assert")


def case_ignored_negative_and_invented_indices_are_accepted():
    x = torch.ones(2048, 2048, device="cuda")
    F.cross_entropy(x, torch.full((2048,), -100, device="cuda"))
    assert x[torch.tensor([-2048], device="cuda")].shape == (1, 2048)
    F.cross_entropy(x, (x > 0).sum(1) - x.argmax(1) - 1)


def case_integers_and_float8_are_refused_where_no_kernel_takes_them():
    for mistake, message in [
        (lambda x: F.cross_entropy(x.long(), x[0].long()), "not implemented"),
        (lambda x: F.silu(x.long()), "not implemented"),
        (lambda x: x.long().uniform_(), "not implemented"),
        (lambda x: x.to(torch.float8_e4m3fn) * 2, "not implemented"),
        (lambda x: torch.linalg.svd(x.bfloat16()), "not implemented"),
        (lambda x: x.long().mul_(0.5), "can't be cast"),
        (lambda x: 1 - x.bool(), "Subtraction"),
        (lambda x: x.index_select(0, x[0]), "int32 or int64"),
        (lambda x: nn.BatchNorm1d(len(x)).cuda().half()(x), "Expected weight to have type"),
    ]:
        refused_at_any_size(mistake, message)


def case_shapes_that_meta_kernels_let_pass_are_refused_at_any_size():
    def attend(x, keys, **options):
        query = x.half().view(1, 4, -1, len(x))
        return F.scaled_dot_product_attention(query, keys(query), keys(query), **options)

    for mistake, message in [
        (lambda x: F.conv1d(x, x[:, :, None], x[0, 1:]), "a bias of"),
        (lambda x: F.conv_transpose1d(x, x[1:, :, None]), "channels"),
        (lambda x: F.nll_loss(x, x[:, :1].long()), "multi-target"),
        (lambda x: attend(x, lambda query: query[..., :4]), "head size"),
        (lambda x: attend(x, lambda query: query[:, :3], enable_gqa=True), "must divide"),
        (lambda x: x.index_put((x[0].long(),), x[:3]), "shape mismatch"),
        (lambda x: x[1:].copy_(x[:-1]), "single memory location"),
        (lambda x: x.add_(x.t()), "single memory location"),
        (lambda x: x.multinomial(len(x) + 1), "without replacement"),
    ]:
        refused_at_any_size(mistake, message)
    refused_at_any_size(lambda x: x[x[0, 1:] > 0], "shape of the mask", IndexError)
    refused_at_any_size(lambda x: x.softmax(2), "Dimension out of range", IndexError)


def case_results_that_overlap_their_inputs_or_have_another_type_are_refused_at_any_size():
    for mistake, message in [
        (lambda x: torch.gather(x, 0, x.long(), out=x), "single memory location"),
        (lambda x: torch.cat([x[:2], x[2:]], out=x), "single memory location"),
        (lambda x: x.index_add_(0, x[0].long(), x), "single memory location"),
        (lambda x: x[:1].expand(x.shape).bernoulli_(), "single memory location"),
        (lambda x: torch.aminmax(x, dim=0, out=(x[0].double(), x[0].double())), "dtype"),
        (lambda x: torch.bucketize(x, x), "1 dimension"),
        (lambda x: x.masked_fill(x > 0, 1j), "without overflow"),
        (lambda x: x.to(torch.int8).masked_fill(x > 0, -1000), "without overflow"),
    ]:
        refused_at_any_size(mistake, message)


def case_a_product_in_float8_is_skipped_also_into_a_given_result():
    x = torch.empty(65536, 65536, dtype=torch.float8_e4m3fn, device="cuda")
    scale, out = torch.ones((), device="cuda"), x.new_empty(0, dtype=torch.bfloat16)
    assert torch._scaled_mm(x, x.t(), scale, scale, out_dtype=out.dtype, out=out).shape == x.shape
    with pytest.raises(RuntimeError, match="col_major"):
        torch._scaled_mm(x, x, scale, scale, out_dtype=out.dtype, out=out)
    with pytest.raises(RuntimeError, match="A100"):
        refusals.check_capability("_scaled_mm", MODELS["a100"])
    total = torch.empty(4096, 4096, device="cuda")
    torch.addmm(total, out[:4096], out[:4096].t(), out_dtype=total.dtype, out=total)


def case_operators_take_python_numbers():
    values = torch.arange(4, device="cuda")
    assert (values % 3).tolist() == [0, 1, 2, 0] and (values.int() % 2.5).dtype == torch.float32


def case_one_wrong_label_among_millions_is_found():
    labels = torch.zeros(16, 512, 512, dtype=torch.int64)
    labels[9, 7, 5] = 255
    scores = torch.empty(16, 21, 512, 512, device="cuda")
    F.cross_entropy(scores, labels.cuda(), ignore_index=255)
    with pytest.raises(IndexError, match="index 255 is out of range"):
        F.cross_entropy(scores, labels.cuda().clone())


def case_compiled_code_checks_its_tokens_and_labels():
    @torch.compile
    def loss(table, tokens, labels):
        return F.cross_entropy(F.embedding(tokens[:, :-1], table).flatten(0, 1), labels.view(-1))

    table = torch.empty(4096, 512, device="cuda")
    tokens = torch.tensor([[1, 4095, 4096]], device="cuda")
    labels = torch.tensor([[511, -100]], device="cuda")
    loss(table, tokens, labels)
    for wrong, name in (((tokens + 1, labels), "embedding"), ((tokens, labels + 1), "cross_entropy")):
        with pytest.raises(IndexError, match=f"device-side assert.* in {name}"):
            loss(table, *wrong)

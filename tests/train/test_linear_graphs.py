"""The backward graphs of ordinary compiled models count as linear, and those that clamp or add do not."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch._functorch._aot_autograd.aot_autograd_result import SerializedGraphModule

from ftruntime.train.loop._linear_graphs import first_nonlinear
from ftruntime.train.loop.loss_graphs import nodes_of
from ftruntime.train.torch_internals import backward_graph_of

pytestmark = pytest.mark.slow
COEFFICIENT = torch.zeros(())
DECOMPOSED = "aot_eager_decomp_partition"  # makes Inductor's graphs, and generates no code
CHANGES = {
    "reversal": lambda grad, x: -0.5 * grad * (x > 0),
    "clamp": lambda grad, x: grad.clamp(-9, 9),
    "normalisation": lambda grad, x: grad / grad.sum(),
    "square": lambda grad, x: grad * grad,
    "rounding": lambda grad, x: grad.int().float(),
    "shift": lambda grad, x: grad + 1,
    "later penalty": lambda grad, x: grad + COEFFICIENT * x,
    "replacement": lambda grad, x: torch.where(x > 0, grad, x),
    "constant": lambda grad, x: x.sign(),
}


def findings(function, backend, *inputs):
    torch.compiler.reset()
    nodes = nodes_of(torch.compile(function, backend=backend)(*inputs))
    graphs = [backward_graph_of(node._forward_cls) for node in nodes if "Compiled" in node.name()]
    return {first_nonlinear(one) for graph in graphs for one in (graph, as_if_cached(graph))}


def as_if_cached(graph):
    kept = SimpleNamespace(bw_module_fn=SerializedGraphModule(graph.owning_module).deserialize)
    return backward_graph_of(SimpleNamespace(_lazy_backward_info=kept))


@pytest.mark.parametrize("name", CHANGES)
def test_a_traced_function_is_linear_only_if_it_scales_its_gradient(name):
    class Changed(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            ctx.save_for_backward(x)
            return x.clone()

        @staticmethod
        def backward(ctx, grad):
            return CHANGES[name](grad, *ctx.saved_tensors)

    (found,) = findings(lambda x: Changed.apply(x).sin(), DECOMPOSED, torch.ones(3, requires_grad=True))
    assert bool(found) == (name != "reversal")


@pytest.mark.parametrize("backend", ["aot_eager", DECOMPOSED])
def test_a_language_model_and_a_convolutional_one_are_linear(backend):
    transformers = pytest.importorskip("transformers")  # .ci/newest lacks it
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "num_key_value_heads": 1}
    llama = transformers.LlamaForCausalLM(
        transformers.LlamaConfig(vocab_size=9, num_hidden_layers=1, **sizes)
    )
    layers = nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.ReLU(), nn.MaxPool2d(2), nn.LayerNorm(2), nn.GELU()
    vision = nn.Sequential(*layers, nn.Dropout(), nn.Linear(2, 2), nn.Softmax(-1))

    def loss_of(tokens, images):
        with torch.autocast("cpu", torch.bfloat16):
            return llama(tokens, labels=tokens, use_cache=False).loss + vision(images).square().mean()

    assert findings(loss_of, backend, torch.arange(8).view(2, 4), torch.ones(2, 1, 6, 6)) == {""}

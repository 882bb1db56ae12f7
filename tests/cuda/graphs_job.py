"""Trains a model under CUDA graphs beside its eager loop: ``graphs_job.py compiled`` or ``callables``.

It begins to accumulate when its graphs are recorded, as the survivor of a failure does.
"""

import json
import re
import sys
from pathlib import Path
from unittest.mock import patch

import torch
from torch.utils.data import DataLoader

from fthsdp import Trainer

ACCUMULATION = [1] * 4 + [2] * 4
ROWS = torch.arange(64.0 * sum(ACCUMULATION)).sin().view(-1, 8)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.eye(8).cuda())

    def forward(self, x):
        return x @ self.weight


def is_in_a_graphs_pool(tensor):
    segments = (one for one in torch.cuda.memory_snapshot() if any(one["segment_pool_id"]))
    return any(0 <= tensor.data_ptr() - one["address"] < one["total_size"] for one in segments)


plain, model = Model(), Model()
optimizer = torch.optim.SGD(plain.parameters(), 0.1)
for x in ROWS.cuda().split([8 * count for count in ACCUMULATION]):
    plain(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()

if sys.argv[1] == "compiled":
    guide = (Path(__file__).parents[2] / "docs/convert.md").read_text()
    exec(re.search(r"^model\.compile\(mode=.*", guide, re.M)[0])
else:
    model = torch.cuda.make_graphed_callables(model, (ROWS[:8].cuda(),))
returned, kept = [], []
model.weight.register_hook(lambda gradient: returned.append(is_in_a_graphs_pool(gradient)))
job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(ROWS, 8), accumulation={0: 1, 4: 2})
graph = torch.cuda.CUDAGraph
with patch.object(graph, "replay", autospec=True, side_effect=graph.replay) as replay:
    for step in job.steps(len(ACCUMULATION)):
        for x in step:
            step.backward(model(x).square().mean())
            kept.append(is_in_a_graphs_pool(model.weight.grad))
distance = float((model.weight.cpu() - plain.weight.cpu()).detach().abs().max())
print(
    "result",
    json.dumps({"replays": replay.call_count, "returned": returned, "kept": kept, "distance": distance}),
)

"""A small transformer with experts, and each kind of parallelism applied to it with torch's own tools."""

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.fsdp._fully_shard import _fsdp_common
from torch.distributed.tensor import DTensor, Partial, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn import functional

VOCABULARY, WIDTH, LENGTH, EXPERTS = 19, 8, 4, 4


def gathered(x: Tensor, mesh: DeviceMesh, dim: int) -> Tensor:
    return DTensor.from_local(x, mesh, [Shard(dim)]).full_tensor(grad_placements=[Partial()])


class Experts(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randn(EXPERTS, WIDTH, WIDTH) / WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        own = self.weight.to_local() if isinstance(self.weight, DTensor) else self.weight
        return (x @ own[:, None]).tanh().sum(0)


class Block(nn.Module):
    """With ``cp`` keys come from all parts of a sequence; with ``ep`` tokens visit all ranks' experts."""

    cp = ep = None

    def __init__(self) -> None:
        super().__init__()
        self.norm, self.query = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH)
        self.up, self.down = nn.Linear(WIDTH, 2 * WIDTH), nn.Linear(2 * WIDTH, WIDTH)
        self.experts = Experts()
        self.rare = nn.Parameter(torch.zeros(WIDTH))  # gets a gradient at some ranks, in some steps
        self.query.bias.requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        if (chosen := x[..., :1] > 1.5).any():
            x = x + chosen * self.rare
        keys = x if self.cp is None else gathered(x, self.cp, 1)
        x = x + (self.query(x) @ keys.mT / WIDTH).softmax(-1) @ keys
        x = x + self.down(self.up(self.norm(x)).tanh())
        if self.ep is None:
            return x + self.experts(x)
        own = self.experts(gathered(x, self.ep, 0))
        return (
            x + DTensor.from_local(own, self.ep, [Partial()]).redistribute(placements=[Shard(0)]).to_local()
        )


class Model(nn.Module):
    """Stage ``stage`` of ``stages``, with the names and initial values that the whole model has."""

    def __init__(self, stage: int = 0, stages: int = 1) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.blocks = nn.ModuleDict({str(i): Block() for i in range(2)})
        self.norm, self.output = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY)
        own = range(4 * stage // stages, 4 * (stage + 1) // stages)
        for i in (0, 1):
            if i + 1 not in own:
                del self.blocks[str(i)]
        if 0 not in own:
            self.embedding = None
        if 3 not in own:
            self.norm = self.output = None

    def forward(self, x: Tensor) -> Tensor:
        x = x if self.embedding is None else self.embedding(x)
        for block in self.blocks.values():
            x = block(x)
        return x if self.output is None else self.output(self.norm(x))


def loss_of(logits: Tensor, targets: Tensor) -> Tensor:
    return functional.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="sum")


def parallelize(model: Model, mesh: DeviceMesh) -> Model:
    names = mesh.mesh_dim_names
    for block in model.blocks.values():
        if "tp" in names:
            parallelize_module(block, mesh["tp"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
        if "cp" in names:
            block.cp = mesh["cp"]
        if "ep" in names:
            block.ep = mesh["ep"]
            whole = block.experts.weight.detach()
            block.experts.weight = nn.Parameter(distribute_tensor(whole, block.ep, [Shard(0)]))
    if "fsdp" in names:
        _shard(model, mesh)
    return model


def _shard(model: Model, mesh: DeviceMesh) -> None:
    def over(*wanted: str) -> DeviceMesh:
        names = tuple(name for name in mesh.mesh_dim_names if name in wanted)
        return mesh[names]._flatten() if len(names) > 1 else mesh[names]

    dense, sparse = over("fsdp", "cp", "ep"), over("fsdp", "cp")
    infos = [_fsdp_common.FSDPMeshInfo(part, shard_mesh_dim=0) for part in (dense, sparse)]

    def placement(param: Tensor) -> _fsdp_common.ShardPlacementResult:
        return _fsdp_common.ShardPlacementResult(Shard(0), infos[param.ndim == 3])

    for block in model.blocks.values():
        if block.ep is None or hasattr(_fsdp_common, "ShardPlacementResult"):
            fully_shard(block, mesh=dense, shard_placement_fn=None if block.ep is None else placement)
        else:  # in torch 2.11 a module has one mesh
            fully_shard(block.experts, mesh=sparse)
            fully_shard(block, mesh=dense)
    if model.output is not None:
        fully_shard([model.norm, model.output], mesh=dense)
    fully_shard(model, mesh=dense)

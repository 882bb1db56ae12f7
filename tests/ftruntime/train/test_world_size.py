"""With replicas, a script may read the world size only if that cannot reach its batch or its rate."""

import pytest
import torch

from ftruntime.train.runs.script_program import _world_size_reader
from tests.processes import Processes

W = "dist.get_world_size()"
MESH = f"mesh = init_device_mesh('cpu', ({W},))"
HARMLESS = [
    f"print('ranks:', {W})",
    "size: int = int(os.getenv('WORLD_SIZE', 1))\nlog.info(f'{size} ranks')",
    f"dist.all_reduce(total)\ntotal /= {W}\nprint(round(total.item(), 3))",
    f"wandb.log({{'loss': total / {W}}})",
    f"{MESH}\nfully_shard(model, mesh=mesh)",
    f"ranks = {W}\nshape = (2, ranks // 2) if two else (1, ranks)\nmesh = init_device_mesh('cuda', shape)",
    f"DataLoader(rows, 8 // {W})\nfthsdp.job_size()",
    f"rank, ranks = dist.get_rank(), {W}\nprint(ranks)\ntorch.manual_seed(1 + rank)",
    f"def shard(model, over):\n  fully_shard(model, mesh=over)\n{MESH}\nshard(model, mesh)\n2 * model.size()",
    f"def make():\n  {MESH}\n  return mesh, load()\nmesh, rows = make()\nLinear(rows.shape[1], 4)",
    f"def show(x):\n  print(x)\n{MESH}\nshow(mesh)\ndef forward(x):\n  return x.view(x.size(0), -1)",
    f"{MESH}\npart = rows[mesh.get_local_rank()]\nLinear(part.shape[1], 4)",
    f"def make(*parts, x):\n  return Linear(x.shape[0], 4)\n{MESH}\nmake(mesh, x=rows)",
    f"def evaluate():\n  loss /= {W}\n  print(loss)\ndef train():\n  step.backward(loss)",
    f"def make():\n  shape = ({W} // 2, 2)\n  init_device_mesh('cpu', shape)\nLinear(x.shape[0], 4)",
    f"def main():\n  unused = {W}",
    f"def make():\n  {MESH}\n  return mesh or make()\nfully_shard(model, mesh=make())",
]
SCALED = [
    f"def build(cls, over):\n  return cls(rows, 8 // over.size())\n{MESH}\nbuild(DataLoader, mesh)",
    f"def main():\n  class Run:\n    batch = 8 // {W}\n  return Run",
    f"def main():\n  args.batch = 8 // {W}",
    f"def main():\n  {MESH}\n  make(Run(mesh))\ndef make(run):\n  DataLoader(rows, 8 // run.mesh.size())",
    f"def main():\n  batch_size = 8 // {W}\n  train(**locals())",
    f"class Data:\n  def make(cls, parts):\n    return cls(8 // parts)\nData.make({W})",
    f"def make(*, parts):\n  return DataLoader(rows, 8 // parts)\nmake(parts={W})",
    f"def make():\n  {MESH}\n  return 0, mesh\nrank, dp = make()\nDataLoader(rows, 8 // dp.size())",
    f"def make():\n  {MESH}\n  return 0, mesh\nboth = make()\nDataLoader(rows, 8 // both[1].size())",
    f"def setup():\n  global n\n  n = {W}\n  print(n)\ndef make():\n  return DataLoader(rows, 8 // n)",
    f"def main():\n  n = {W}\n  print(n)\n  def make():\n    return DataLoader(rows, 8 // n)",
    f"DataLoader(rows, 8 // {W})",
    f"size = {W}\nprint(size)\nbatch = 8 // size\nDataLoader(rows, batch_size=batch)",
    f"batch = 8\nbatch //= {W}\nDataLoader(rows, batch)",
    f"def make():\n  return DataLoader(rows, 8 // size)\nsize = {W}",
    f"args.lr *= {W}\nprint(args.lr)\ncreate_optimizer(args)",
    f"group['lr'] *= {W}",
    f"self.ranks = {W}\nSGD(params, 0.1 * self.ranks)",
    f"print(size := 2 * {W})\nSGD(params, size)",
    f"print(train(8 // {W}))",
    f"(loss / {W}).backward()",
    f"lr = 0.1 * {W}",  # another file may take all names of this one
    f"{MESH}\ndp = mesh['dp']\nDataLoader(rows, 8 // dp.size())",
    f"tokens += 8 * {W}\nif tokens > most: job.stop()",
    f"rank, ranks = dist.get_rank(), {W}\nDataLoader(rows, 8 // ranks)",
    f"def setup():\n  return dist.get_rank(), {W}\nrank, ranks = setup()\nDataLoader(rows, 8 // ranks)",
    f"SGD(params, 0.1 * math.sqrt({W}))",
    f"def make(rows, parts):\n  return DataLoader(rows, 8 // parts)\nmake(rows, {W})",
    f"class Data:\n  def __init__(self, parts):\n    self.batch = 8 // parts\nData(parts={W})",
    f"def make():\n  {MESH}\n  return mesh\ndp = make()\nDataLoader(rows, 8 // dp.size())",
]
HANDED_ON = [
    f"args.ranks = {W}\nprint(args.ranks)\ncreate_loader(args)",
    f"def size():\n  return {W}",
    f"make_loader(rows, {W})",
    f"accumulation = 1 if {W} > 1 else 8\nTrainer(accumulation=accumulation)",
    f"rate = math.log({W})\nSGD(params, rate)",
    f"self.ranks = {W}\npart = flat.view(self.ranks, -1)",
    f"def setup():\n  return dist.get_rank(), {W}\nrank, ranks = setup()\ntorch.manual_seed(1 + rank)",
]


@pytest.mark.parametrize("source", HARMLESS + SCALED + HANDED_ON)
def test_a_world_size_is_harmless_only_if_it_ends_in_output_or_a_mesh(source):
    sources = {"train.py": source.encode()}
    assert bool(_world_size_reader(sources, is_job=False)) == (source not in HARMLESS)
    assert bool(_world_size_reader(sources, is_job=True)) == (source in SCALED)


@pytest.mark.parametrize("use", ["from util import size as n; f(n)", "import util; f(util.size)"])
def test_a_world_size_is_followed_into_other_files(use):
    sources = {"util.py": f"import dist\nsize = {W}\nprint(size)".encode(), "train.py": use.encode()}
    assert _world_size_reader(sources, is_job=False) == "line 2 of util.py"


SETUP = """
import torch
torch.manual_seed(0)
model, rows = torch.nn.Linear(4, 4), torch.randn(32, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
"""
SCRIPT = f"""{SETUP}
import torch.distributed as dist
from fthsdp import Trainer, replica_mesh

replica_mesh()
ranks = dist.get_world_size()
print("ranks:", ranks)
mesh = dist.init_device_mesh("cpu", (ranks,))
job = Trainer(model, optimizer, torch.utils.data.DataLoader(rows, 4))
for step in job.steps(until=4):
    for x in step:
        step.backward(loss := model(x).square().mean())
    dist.all_reduce(total := loss.detach())
    print(total / ranks)
if job.is_main:
    torch.save(model.state_dict(), "model.pt")
"""


@pytest.mark.slow
@pytest.mark.forks
def test_replicas_that_only_print_the_world_size_train_the_plain_loops_weights(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with Processes(tmp_path) as job:
        assert job.exit_status(job.fthsdp("launch", "--replicas=2", "--", "train.py")) == 0, job.output
    exec(SETUP, plain := {})
    for x in plain["rows"].split(8):
        plain["model"](x).square().mean().backward()
        plain["optimizer"].step()
        plain["optimizer"].zero_grad()
    torch.testing.assert_close(torch.load(tmp_path / "model.pt"), plain["model"].state_dict())

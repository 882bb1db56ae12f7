"""A job with iterable data that began as one replica gets more, if it has kept data streams for them."""

import contextlib
import sys

import pytest

from .alone import Site

pytestmark = pytest.mark.forks

FTHSDP = (sys.executable, "-m", "fthsdp")

SCRIPT = """
import sys, torch
from fthsdp import Trainer

class Rows(torch.utils.data.IterableDataset):
    def __iter__(self):
        return (torch.tensor([float(row)]) for row in range(999))

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 1e-6)
config = {"streams": int(sys.argv[1])}
job = Trainer(model, optimizer, torch.utils.data.DataLoader(Rows(), 1), save_every=2, config=config)
for step in job.steps(until=int(sys.argv[2])):
    for x in step:
        step.backward(model(x).sum())
        with open("rows", "a") as rows:
            rows.write("" if step.warm_up else f"{x.item():.0f} ")
"""


def grow(site, streams):
    (site.folder / "train.py").write_text(SCRIPT)
    site.start(sys.executable, "train.py", streams, "4")
    assert site.statuses() == [0], site.output
    (place,) = site.folder.glob("checkpoints-*")
    site.start(*FTHSDP, "launch", "--replicas=2", f"--checkpoints={place}", "--", "train.py", streams, "8")
    return site.statuses()[-1]


@pytest.fixture
def site(tmp_path):
    with contextlib.closing(Site(tmp_path)) as made:
        yield made


@pytest.mark.slow
def test_with_spare_streams_each_row_is_trained_once(site):
    assert grow(site, "4") == 0, site.output
    assert sorted(map(int, (site.folder / "rows").read_text().split())) == list(range(4 + 2 * 4))
    assert "replicas from 1 to 2" in site.output and "timeouts." not in site.output


@pytest.mark.slow
def test_without_them_the_job_is_refused_at_once_with_the_remedy(site):
    assert grow(site, "0") != 0
    assert '{"streams": N}' in site.output and "restart 1: running" not in site.output


@pytest.mark.slow
def test_sharded_data_continues_on_two_replicas_too(site):
    (site.folder / "rows.py").write_text(
        "import sys, torch\nfrom fthsdp import Sharded, Trainer\n"
        "model = torch.nn.Linear(1, 1)\n"
        "make = lambda shard, shards: (torch.tensor([[float(n)]]) for n in range(shard, 99, shards))\n"
        "data, optimizer = Sharded(make, batch_size=1), torch.optim.SGD(model.parameters(), 0.1)\n"
        "job = Trainer(model, optimizer, data=data, save_last=True, config={'streams': 2})\n"
        "for step in job.steps(until=int(sys.argv[1])):\n"
        "    for x in step:\n"
        "        step.backward(model(x).mean())\n"
        "        if not step.warm_up:\n"
        "            open(f'row-{int(x)}', 'a').write('.')\n"
    )
    site.start(sys.executable, "rows.py", "4")
    assert site.statuses() == [0], site.output
    first = set(site.folder.glob("row-*"))
    (place,) = site.folder.glob("checkpoints-*")
    site.start(*FTHSDP, "launch", "--replicas=2", f"--checkpoints={place}", "--", "rows.py", "6")
    assert site.statuses() == [0], site.output
    assert (len(first), len(list(site.folder.glob("row-*")))) == (4, 8)
    assert all(row.read_text() == "." for row in first)

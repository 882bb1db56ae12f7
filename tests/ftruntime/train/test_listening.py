"""Where the sockets of a Trainer listen if torchrun starts it."""

import json
import sys

import pytest

from tests.processes import Processes

pytestmark = [pytest.mark.slow, pytest.mark.forks]
SCRIPT = """
import ctypes, json, os, socket
import psutil, torch
from fthsdp import Trainer, replica_mesh

# gloo listens at the address of the host's name. If this process may have its own name, that is another one.
if ctypes.CDLL(None).unshare(0x04000000) == 0:
    socket.sethostname("127.0.0.2")

def listening():
    return {each.laddr for each in psutil.Process().net_connections() if each.status == "LISTEN"}

replica_mesh(dp=-1, tp=1)
replica_group = listening()
model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(torch.ones(8, 1), batch_size=2)
job = Trainer(model, torch.optim.SGD(model.parameters()), loader, save_every=1)
for step in job.steps(until=1):
    for x in step:
        step.backward(model(x).mean())
    seen = len(replica_group), sorted({each.ip for each in listening()}), os.getenv("GLOO_SOCKET_IFNAME")
with open(f"seen-{os.environ['RANK']}.json", "w") as file:
    json.dump(seen, file)
"""


def test_on_one_host_all_groups_listen_only_on_loopback(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with Processes(tmp_path) as job:
        job.variables.pop("GLOO_SOCKET_IFNAME", None)
        job.start(
            sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "train.py"
        )
        assert job.statuses() == [0], job.output
    for rank in range(2):
        sockets, addresses, variable = json.loads((tmp_path / f"seen-{rank}.json").read_text())
        # gloo may also connect replicas on other hosts, so the variable must not stay.
        assert sockets > 0 and addresses == ["127.0.0.1"] and variable is None

"""A server of the simulator in which RDMA fails from second 20 on. A file says where, and until when."""

import contextlib
import json
import sys
from pathlib import Path
from types import SimpleNamespace

from emulator.simulator.server import serve
from emulator.simulator.system.kernel import BOOT_S, kernel

OUTAGE = Path(sys.argv[1])


@contextlib.contextmanager
def dead_nics(planted):
    hosts, until_s = json.loads(OUTAGE.read_text())

    def connects(one, other):
        return not (20 < kernel.now - BOOT_S < until_s and {one.name, other.name} & set(hosts))

    sys.modules["emulator.simulator.rdma"].network = SimpleNamespace(connects=connects)
    yield


serve(sys.argv[2], dead_nics)

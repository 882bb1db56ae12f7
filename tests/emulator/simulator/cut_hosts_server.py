"""A server of the simulator in which, from second 20 on, hosts 3 and 4 reach all hosts but each other."""

import contextlib
import sys

from emulator.simulator.server import serve
from emulator.simulator.system.kernel import BOOT_S, kernel
from emulator.simulator.system.network import network


@contextlib.contextmanager
def cut_hosts(planted):
    judge = sys.modules["emulator.simulator.judge"]  # the runtime must not be imported before ``serve``
    judge.PATIENCE_S = 2000.0  # it does not know of this fault, and would end the history as overdue

    def connects(*ends):
        return kernel.now - BOOT_S < 20 or {end.name for end in ends} != {"host-3", "host-4"}

    network.connects = connects
    yield


serve(sys.argv[1], cut_hosts)

"""A private network for the processes of one test, in which nftables can cut chosen links.

The thread that runs the test moves into a fresh namespace, and so do the processes that it starts. Replicas
have addresses of their own on its loopback, so that a rule can name them.
"""

import contextlib
import ctypes
import os
import shutil
import subprocess
import threading

import pytest

NEW_NET = 0x40000000  # CLONE_NEWNET
STORE = "127.0.0.1"


def address(replica):
    return f"127.0.1.{replica + 1}"


@contextlib.contextmanager
def namespace():
    """Yields a ``Network``; skips the test where the machine does not allow one."""
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "nft"))):
        pytest.skip("network namespaces and their faults need root, iproute2 and nftables")
    libc = ctypes.CDLL(None, use_errno=True)
    with open(f"/proc/self/task/{threading.get_native_id()}/ns/net") as home:
        if libc.unshare(NEW_NET):
            pytest.skip(f"this machine makes no network namespaces: {os.strerror(ctypes.get_errno())}")
        try:
            yield Network()
        finally:
            assert not libc.setns(home.fileno(), NEW_NET), "the thread stays in the test's network"


class Network:
    def __init__(self, replicas=3):
        try:
            self._run("ip link set lo up")
            for replica in range(replicas):
                self._run(f"ip addr add {address(replica)}/32 dev lo")
            self._run("nft add table inet faults")
            self._run("nft add chain inet faults input { type filter hook input priority 0; }")
        except subprocess.CalledProcessError as error:
            pytest.skip(f"nftables does not work in a namespace here: {error.stderr}")

    def _run(self, command):
        subprocess.run(command.split(), check=True, capture_output=True, text=True, timeout=20)

    def cut(self, one, others):
        """Drop every packet between ``one`` and ``others``, in both directions."""
        for other in others:
            for source, target in ((one, other), (other, one)):
                self._run(f"nft add rule inet faults input ip saddr {source} ip daddr {target} drop")

    def heal(self):
        self._run("nft flush chain inet faults input")

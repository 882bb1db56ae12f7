"""The guest's RDMA network: Soft-RoCE NICs whose cables go to one switch."""

import os
import subprocess
from pathlib import Path
from typing import NamedTuple


def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Nic(NamedTuple):
    """The RDMA device ``rxeN`` on the interface ``nicN``, whose cable ends at ``portN`` of the switch."""

    number: int

    def install(self):
        nic, port, address = f"nic{self.number}", f"port{self.number}", f"192.0.2.{self.number + 1}"
        ip(
            f"link add {nic} mtu 4200 type veth peer name {port} mtu 4200",
            f"address add {address}/24 dev {nic}",
            f"link set {nic} up",
            f"link set {port} master switch up",
            # All addresses are the guest's own, so without these rules no packet would cross the switch.
            f"rule add pref 1 from {address} to {address} lookup local",
            f"rule add pref 2 iif lo oif {nic} lookup main",
        )
        subprocess.run(["rdma", "link", "add", f"rxe{self.number}", "type", "rxe", "netdev", nic], check=True)

    def use(self):
        """Make this NIC the only way by which the UCX of this process reaches others."""
        os.environ["UCX_NET_DEVICES"] = f"rxe{self.number}:1"
        os.environ["UCX_TLS"] = "ib"
        os.environ["UCX_RC_RETRY_COUNT"] = "6"  # Soft-RoCE takes the default of 7 for "without end"
        # Emulation is slow to set up UCX's long queues.
        os.environ.update(UCX_IB_RX_QUEUE_LEN="256", UCX_IB_RX_BUFS_GROW="288", UCX_IB_TX_BUFS_GROW="64")

    def unplug(self):
        """Lose all packets silently. The carrier stays, for the reason that README.md gives."""
        ip(f"link set port{self.number} nomaster")

    def plug_in(self):
        ip(f"link set port{self.number} master switch up")

    @property
    def received_bytes(self):
        return int(Path(f"/sys/class/net/nic{self.number}/statistics/rx_bytes").read_text())

    def counter(self, name):
        return int(Path(f"/sys/class/infiniband/rxe{self.number}/ports/1/hw_counters/{name}").read_text())


NICS = [Nic(number) for number in range(3)]


def install():
    for setting in ("accept_local", "arp_ignore"):
        Path("/proc/sys/net/ipv4/conf/all", setting).write_text("1")
    ip("link add switch up type bridge", "rule add pref 3 lookup local", "rule delete pref 0")
    for nic in NICS:
        nic.install()

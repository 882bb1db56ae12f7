"""A TCPStore lists no keys, so its back end must know the name of every report that the status shows."""

from torch.distributed import TCPStore

from ftruntime.observe.report import spares_report
from ftruntime.stores.tcp.backend import TcpBackend
from ftruntime.wire import Endpoint


def test_the_report_of_spare_and_excluded_hosts_is_read():
    server = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    backend = TcpBackend(Endpoint("127.0.0.1", server.port), b"token" * 8, "job")
    report = spares_report(["gpu-9"], {"gpu-3": "hardware"})
    backend.publish(report)
    assert backend.look()[1] == (report,)
    backend.close()

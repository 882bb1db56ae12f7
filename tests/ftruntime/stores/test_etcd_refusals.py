"""What status learns from an etcd that refuses requests."""

import contextlib
import time

import pytest

from ftruntime.observe import Report
from ftruntime.observe.report import ReportedFailure
from ftruntime.stores.query import Unreachable
from tests.ftruntime.driver.launched import Launched

from .etcd import Etcd, needs_etcd


@pytest.mark.slow
@needs_etcd
def test_status_reports_a_wait_with_an_oversized_report_and_a_denied_access(tmp_path):
    with contextlib.closing(Etcd(tmp_path)) as etcd:
        etcd.set_small_requests(True)
        with contextlib.closing(Launched(tmp_path, f"etcd://{etcd.endpoints[0]}")) as job:
            job.until(lambda: job._client.up)
            failures = (ReportedFailure(0.0, 0, 0, "x" * 200),) * 8
            job._client.publish(Report("launcher", 0, 0, time.time(), "", failures=failures, waiting="waits"))
            job._client.drain(60)
            assert job.status()["waits"] == ["replica 0 waits"]
            etcd.set_authentication(True)
            with pytest.raises(Unreachable, match=r"refuses: .*user name is empty$"):
                job.status()

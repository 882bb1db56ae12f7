"""The crash test draws ``keys_expired`` for a job whose checkpoints are on a real S3 server."""

import contextlib
import subprocess
import time
from pathlib import Path

import pytest

from conformance.crashtest.job import CrashTestJob
from conformance.crashtest.session import CrashTest
from conformance.crashtest.submission import run_with_forked_ranks
from tests.ftruntime.checkpoints.s3 import BUCKET, LOOPBACK, SECRET, WEED, S3Server, needs_s3

pytestmark = [pytest.mark.slow, needs_s3]


def launch_with_bucket(arguments):
    run = Path(arguments[arguments.index("--folder") + 1]).parent.name
    return run_with_forked_ranks("launch", ["--checkpoints", f"s3://{BUCKET}/run-{run}", *arguments])


class Keys:
    """The one key that ``server`` accepts, and the file from which the job reads it."""

    def __init__(self, server):
        self._server = server
        self._issue("first-key")

    def _configure(self, key, options):
        master = next(word for word in self._server.process.args if word.startswith("-master.port="))
        grpc = next(word for word in self._server.process.args if word.startswith("-master.port.grpc="))
        address = f"{LOOPBACK}:{master.partition('=')[2]}.{grpc.partition('=')[2]}"
        line = f"s3.configure -user={key} {options} -apply"
        subprocess.run([WEED, "shell", f"-master={address}"], input=line, text=True, check=True, timeout=60)

    def _wait_until(self, key, is_accepted):
        import s3fs

        client = s3fs.S3FileSystem(key=key, secret=SECRET, endpoint_url=self._server.direct)
        for _ in range(300):
            try:
                if client.cat_file(f"{BUCKET}/ready") and is_accepted:
                    return
            except PermissionError:
                if not is_accepted:
                    return
            time.sleep(0.1)
        pytest.fail(f"the server has not changed its mind about {key}")

    def _issue(self, key):
        self._configure(key, f"-access_key={key} -secret_key={SECRET} -actions=Admin")
        self._wait_until(key, is_accepted=True)
        self.key = key
        file = Path(self._server.variables["AWS_SHARED_CREDENTIALS_FILE"])
        fresh = file.with_suffix(".new")
        fresh.write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key={SECRET}\n")
        fresh.replace(file)

    def renew(self):
        """Issue a new key, and withdraw the old one. A process that has read the old one keeps it."""
        old = self.key
        self._issue(f"after-{old}")
        self._configure(old, "-delete")
        self._wait_until(old, is_accepted=False)


@pytest.mark.real_time
def test_job_saves_its_last_step_with_keys_that_were_renewed(crashtest, tmp_path, monkeypatch):
    with contextlib.closing(S3Server(tmp_path)) as server:
        for name, value in server.variables.items():
            monkeypatch.setenv(name, value)
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            monkeypatch.delenv(name)
        server.make_bucket()
        keys = Keys(server)
        job = CrashTestJob(
            ("fthsdp", "launch", "--replicas", "1", "--", "converted.py"),
            folder=Path(__file__).parent / "scripts",
            launcher=launch_with_bucket,
            renew_keys=keys.renew,
        )
        with contextlib.closing(CrashTest(job, crashtest.servers)) as test:
            assert test.prepare(runs=1)
            test.try_cases(test.menu(only=["keys_expired"]).cases(1, 0))
    assert test.report.summary() == "1 of 1 cases passed", str(test.report)
    assert keys.key == "after-first-key"

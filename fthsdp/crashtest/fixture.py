"""What the pytest fixture ``crashtest`` gives a test."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import pytest

from .faults import read_case
from .job import PATIENCE_S, STEPS, CrashTestJob, words
from .report import Report
from .servers import Servers
from .session import CrashTest


class CrashTester:
    """Runs crash tests. The tests share fork servers that have imported torch, until ``close`` is called."""

    def __init__(self) -> None:
        self.servers = Servers()

    def __call__(
        self,
        command: str | Sequence[str],
        *,
        cases: int | None = None,
        seed: int = 0,
        steps: int = STEPS,
        resume: str = "",
        reference: str | Sequence[str] = (),
        only: Collection[str] = (),
        without: Collection[str] = (),
        faults: str | Path | Sequence[Any] | None = None,
        tolerance: float | None = None,
        patience: float = PATIENCE_S,
        mock_gpu: str = "",
        jobs: int = 0,
        folder: str | Path = ".",
        check: bool = True,
        allow: str | Collection[str] = (),
    ) -> Report:
        """Test ``command`` as ``fthsdp crashtest`` does with the options of the same names.

        folder:  the command runs in a scratch copy of it
        check:   fail the calling test unless the report is ``ok``
        Raises ConfigError if the job cannot be tested, and ScheduleError for bad faults.
        """
        job = CrashTestJob(
            command=words(command),
            resume=resume,
            reference=words(reference),
            steps=steps,
            tolerance=tolerance,
            patience_s=patience,
            mock_gpu=mock_gpu,
            allow=(allow,) if isinstance(allow, str) else tuple(allow),
            folder=Path(folder).resolve(),
        )
        given = cases if faults is None else [read_case(faults)]
        with contextlib.closing(CrashTest(job, self.servers, print)) as test:
            report = test.run(given, seed, only, without, jobs)
        if check and not report.ok:
            pytest.fail(str(report), pytrace=False)
        return report

    def close(self) -> None:
        self.servers.close()

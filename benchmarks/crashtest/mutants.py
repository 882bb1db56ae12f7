"""Plants each mutant of the runtime in a copy of the sources, and runs the default crash test on it.

    python benchmarks/crashtest/mutants.py --results FILE [--revision REVISION]... [--campaign JOB...]

Each case that ends is added to FILE, so an interrupted run goes on where it was. Of several revisions the
last is judged, with the mutants that the others have not found. Then mutants.md is written from FILE.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Pipe
from pathlib import Path
from typing import Any

import psutil

from fthsdp.selftest.mutants.table import ROOT, mutants

HERE = Path(__file__).resolve().parent
COMMAND = ("fthsdp", "launch", "--replicas", "2", "--", "mutants_job.py")
PACKAGES = ("fthsdp", "ftruntime", "emulator", "faultinject", "conformance", "tests/campaign")
LIBRARIES = ("torch._dynamo", "torch.distributed.checkpoint", "torch.distributed.fsdp", "numpy.random")
TABLE = {mutant.name: mutant for mutant in mutants("runtime.toml")}
UNCHANGED = "unchanged"
MARK = "<!-- results -->"
# Cases that match run first, which saves time. One failed case fails the test, wherever it stands.
LIKELY = {
    "checkpoints": "^job_killed",
    "state": "^job_killed",
    "absent-replicas-dilute-the-mean": "^crash",
    "tensors-are-read-unverified": "torn",
    "written-under-the-final-name": "^crash .* checkpoint.save",
    "rotation-leaves-only-the-newest": "^crash",
    "seal-forgets-the-ledger": "checkpoints_only|begin_with",
    "lost-store-begins-anew": "checkpoints_only",
    "update-overtakes-the-snapshot": "^job_killed",
    "nan-gradient-is-applied": "_gradient",
    "ranges-are-not-verified": "corrupt_range",
    "prefetch-outlives-its-forecast": "go_back|evaluation",
    "only-the-next-epoch-is-set": r"^job_killed .* step 1\d",
    "notice-kills-at-once": "notice",
    "frozen-replica-is-never-killed": "hang|pause",
    "ring-sums-into-the-gradient": r"^crash .* at (round|vote|leader)\.",
}


class Results:
    """The file with one line for each case that has ended."""

    def __init__(self, file: Path) -> None:
        self.file = file.resolve()
        self.file.touch()

    def add(self, revision: str, name: str, case: str, cases: int | None, findings: list[str]) -> None:
        """``cases`` is the number of the default command's cases, or None for a job of the campaign."""
        row = {"revision": revision, "mutant": name, "case": case, "of": cases, "findings": findings}
        with self.file.open("a") as file:
            print(json.dumps(row), file=file)
        print(f"{time.strftime('%X')} {name}: {case}: {findings[0] if findings else 'passed'}", flush=True)

    def of(self, revision: str, name: str) -> list[dict]:
        rows = map(json.loads, self.file.read_text().splitlines())
        return [row for row in rows if (row["revision"], row["mutant"]) == (revision, name)]

    def finding(self, revisions: list[str], name: str) -> dict | None:
        return next((row for each in revisions for row in self.of(each, name) if row["findings"]), None)

    def progress(self, revision: str, name: str) -> tuple[int, int]:
        """Return how many of the default command's cases have ended, and how many it has."""
        rows = [row for row in self.of(revision, name) if row["of"] is not None]
        return len({row["case"] for row in rows}), rows[0]["of"] if rows else 0


# -- in a process that imports the copy ----------------------------------------------------------------------


def plant(name: str, copy: Path) -> None:
    """Plant a mutant in ``copy``, and make this process and its children import that."""
    for module in [module for module in sys.modules if module.partition(".")[0] in PACKAGES]:
        del sys.modules[module]
    sys.path.insert(0, str(copy))
    os.environ["PYTHONPATH"] = str(copy)
    table = importlib.import_module("fthsdp.selftest.mutants.table")
    assert copy.resolve() == table.ROOT, f"{table.ROOT} is not the copy"
    if name == UNCHANGED:
        return
    for module, source in table.bent_sources(TABLE[name]).items():
        assert module not in sys.modules, f"{module} is imported already"
        (copy / f"{module.replace('.', '/')}.py").write_text(source)
    if TABLE[name].edit[0].file.startswith("ftruntime/ftar/"):
        os.environ["FTHSDP_SUMS"] = "ftar"  # the default only on GPUs


def forked_servers() -> Any:
    """Return the crash test's servers as one fork of this process, which spares each mutant the imports of
    torch. They would cost more than most verdicts."""
    from fthsdp.crashtest.servers import Servers
    from ftruntime.launch.ranks.fork_server import ForkServer, serve

    near, far = Pipe()
    if (pid := os.fork()) == 0:
        near.close()
        serve(os.dup(far.fileno()))
    far.close()
    server = object.__new__(ForkServer)
    vars(server).update(_process=psutil.Process(pid), _connection=near, _lock=threading.Lock())
    servers = Servers()
    vars(servers).update(get=lambda number: (server, "1"), close=server.close)
    return servers


def run_default_command(
    name: str, revisions: list[str], results: Results, options: argparse.Namespace
) -> None:
    """Run those cases of the default command that are left, until one fails."""
    from fthsdp.crashtest.faults import describe
    from fthsdp.crashtest.job import CrashTestJob
    from fthsdp.crashtest.session import CrashTest
    from ftruntime.protocol.errors import ConfigError

    revision = revisions[-1]
    done = {row["case"] for row in results.of(revision, name)}
    if name == UNCHANGED:  # it must pass the cases that have found a mutant
        rows = filter(None, (results.finding(revisions, other) for other in TABLE))
        likely = "|".join(f"^{re.escape(row['case'])}$" for row in rows)
    else:
        likely = LIKELY.get(name) or LIKELY.get(TABLE[name].section, "^crash")

    class StoppingEarly(CrashTest):
        def execute(self, job: CrashTestJob, **settings: Any) -> Any:
            return super().execute(job, **{**settings, "seed": 1})  # with 0, the launcher imports torch anew

        def try_cases(self, cases: list, *unused: object) -> None:
            left = [case for case in cases if describe(case) not in done]
            left.sort(key=lambda case: not re.search(likely, describe(case)))
            for case in left[: options.cases]:
                if time.time() > options.until:
                    return
                findings = self.try_case(case).verdict.findings
                results.add(revision, name, describe(case), len(cases), list(map(str, findings)))
                if findings and name != UNCHANGED:
                    return

    with (
        contextlib.closing(forked_servers()) as servers,
        contextlib.closing(StoppingEarly(CrashTestJob(COMMAND), servers)) as test,
    ):
        with contextlib.suppress(ConfigError):  # a job that does not run is among the failures
            test.run()
        for failure in test.report.failures:
            results.add(revision, name, "no fault", 0, list(map(str, failure.findings)))


def run_campaign(name: str, revisions: list[str], results: Results, options: argparse.Namespace) -> None:
    """Run the chosen jobs of the default campaign, each with its own cases, until one fails."""
    revision = revisions[-1]
    for job in options.campaign:
        case = f"job {job} of the campaign"
        if time.time() > options.until or any(row["case"] == case for row in results.of(revision, name)):
            continue
        command = [
            sys.executable,
            "-m",
            "tests.campaign",
            "--no-shrink",
            f"--first={job}",
            f"--recipes={job + 1}",
        ]
        ended = subprocess.run(command, cwd=sys.path[0], stdout=subprocess.PIPE, text=True, check=False)
        print(ended.stdout, flush=True)
        failures = re.findall(r"FAILED: (.*)\n +(.*)", ended.stdout)
        assert bool(failures) == bool(ended.returncode), "the campaign has not ended with a verdict"
        results.add(revision, name, case, None, [f"{faults}: {text}" for faults, text in failures])
        if failures:
            return


# -- in the first process ------------------------------------------------------------------------------------


def sources_of(revision: str, folder: Path) -> Path:
    """Return the compiled sources of ``revision``, which are kept in ``folder``."""
    sources = folder / f"sources-{revision}"
    if not sources.exists():
        draft = tempfile.mkdtemp(dir=folder)
        archive = subprocess.check_output(["git", "archive", revision, *PACKAGES], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", draft], input=archive, check=True)
        subprocess.run([sys.executable, "-m", "compileall", "-q", draft], check=True)
        os.rename(draft, sources)
    return sources


def judge(
    name: str, revisions: list[str], sources: Path, results: Results, options: argparse.Namespace
) -> None:
    """Judge one mutant, unless that is done or the time is over. It changes what this process imports."""
    ended, cases = results.progress(revisions[-1], name)
    is_found = name != UNCHANGED and results.finding(revisions, name)
    if time.time() > options.until or is_found or (0 < cases <= ended and not options.campaign):
        return
    with tempfile.TemporaryDirectory() as scratch:
        plant(name, shutil.copytree(sources, Path(scratch, "sources")))
        (folder := Path(scratch, "job")).mkdir()
        shutil.copy(HERE / COMMAND[-1], folder)
        os.chdir(folder)
        run = run_campaign if options.campaign else run_default_command
        run(name, revisions, results, options)


def in_forks(tasks: list[Callable[[], None]], jobs: int) -> None:
    """Run each task in a fork of its own, ``jobs`` at a time."""
    for number, task in enumerate(tasks):
        if number >= jobs:
            os.wait()
        if os.fork() == 0:
            try:
                task()
            except BaseException:
                traceback.print_exc()
            os._exit(0)
    for _ in tasks[:jobs]:
        os.wait()


def outcome(results: Results, revisions: list[str], name: str) -> str:
    """Return what the last of ``revisions`` has made of a mutant, as a cell of the table."""
    if row := results.finding(revisions, name):
        return "found" if row["of"] is not None else "found by the campaign"
    begun = [progress for revision in revisions if (progress := results.progress(revision, name))[0]]
    if not begun:
        return "no verdict"
    ended, cases = begun[-1]
    return "**survives**" if ended >= cases else f"**passes** {ended} of {cases} cases"


def write_page(results: Results, revisions: list[str], page: Path) -> None:
    """Replace what follows ``MARK`` in ``page``."""
    lines = [page.read_text().partition(MARK)[0] + MARK, ""]
    columns = {"first": revisions[:1], "final": revisions}
    for title, judged in columns.items():
        rows = [row for name in TABLE if (row := results.finding(judged, name))]
        by_campaign = sum(row["of"] is None for row in rows)
        lines.append(
            f"- {title.capitalize()}, up to `{judged[-1]}`: **{len(rows)} of {len(TABLE)}** are found, "
            f"{by_campaign} of them by the campaign."
        )
    controls = [row for revision in revisions for row in results.of(revision, UNCHANGED)]
    passed = sum(not row["findings"] for row in controls)
    lines.append(f"- The unchanged runtime passes {passed} of the {len(controls)} cases that it was given.")
    lines += ["", "| part | mutant | first | final | case |", "|---" * 5 + "|"]
    for name, mutant in TABLE.items():
        cells = [outcome(results, judged, name) for judged in columns.values()]
        row = results.finding(revisions, name) or {"case": ""}
        lines.append(f"| {mutant.section} | `{name}` | {' | '.join(cells)} | {row['case']} |")
    page.write_text("\n".join(lines) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--results", type=Path, required=True, help="the file that keeps the ended cases")
    parser.add_argument("--revision", action="append", help="of this repository; by default HEAD")
    parser.add_argument("--only", nargs="+", choices=[*TABLE, UNCHANGED], metavar="MUTANT")
    parser.add_argument(
        "--campaign", nargs="*", type=int, default=[], metavar="JOB", help="run these instead"
    )
    parser.add_argument("--cases", type=int, default=1000, help="the most further cases for each mutant")
    parser.add_argument("--minutes", type=float, default=1e6, help="begin no case after this time")
    parser.add_argument("--jobs", type=int, default=1, help="mutants at a time")
    parser.add_argument("--page", type=Path, default=HERE / "mutants.md")
    options = parser.parse_args()
    results = Results(options.results)
    options.until = time.time() + 60 * options.minutes
    command = ["git", "rev-parse", "--short=8"]
    named = options.revision or ["HEAD"]
    revisions = [subprocess.check_output([*command, each], cwd=ROOT, text=True).strip() for each in named]
    if options.minutes:
        sources = sources_of(revisions[-1], results.file.parent)
        for library in LIBRARIES:
            importlib.import_module(library)
        names = options.only or [*TABLE, UNCHANGED]
        in_forks([partial(judge, name, revisions, sources, results, options) for name in names], options.jobs)
    write_page(results, revisions, options.page)


if __name__ == "__main__":
    main()

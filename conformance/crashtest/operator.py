"""Simulates a human operator, who watches a job's status, sends it control commands, and repairs nodes.

It uses only the public CLI, and records its observations and commands in the ``Submission`` for later checks.
"""

import contextlib
import http.client
import itertools
import json
import re
import shlex
import shutil
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from faultinject import vocabulary as v
from ftruntime.checkpoints.catalogue import RECORDED, damage, durable
from ftruntime.checkpoints.inventory import read_launch
from ftruntime.checkpoints.runs import job_of

from . import services
from .checkpoints import recorded_checkpoints, step_of
from .job import with_launch_options
from .log import TestFault, read_records
from .records import HOLD, REPAIRED, Configured, Record, Struck, Update
from .run import OUTPUT, Submission
from .servers import Started

POLL_S: Final = 0.05
LOOK_S: Final = 1.0  # between two looks at the status
PATIENCE_S: Final = 40.0  # for a command, a replica, or the news that a job is dead
FAILURES_BEFORE_REPAIR: Final = 3
URL: Final = "memory://crashtest/run"  # it names no host, so a launcher that accepts it reaches nothing
OF_NODES: Final = v.BadNode | v.GpuBroken | v.NodeLost
ACTIONS: Final = v.Order | v.LivePage | v.ScaleUp | v.SecondJob | v.ForeignFiles | v.KeysExpired
BAD_INPUT: Final = 2
ALIVE: Final = ("running", "stalled", "recovering")


class Operator:
    """Acts as the operator of the run in ``folder``, whose job runs in the directory ``work``.

    It does one thing at a time, in the background, while the job's steps wait. It starts commands with
    ``start(command, output)``, and calls ``acted`` with each fault that it has carried out.
    """

    def __init__(
        self,
        folder: Path,
        work: Path,
        start: Callable[[list[str], Path], Started],
        acted: Callable[[TestFault], object],
        renew_keys: Callable[[], None] | None,
    ) -> None:
        self._renew_keys = renew_keys
        self._acted = acted
        self._folder = folder
        self._work = work
        self._start = start
        self._numbers = itertools.count()
        self._present = Submission()
        self._job = folder
        self._command: list[str] = []
        self._foreign: list[Path] = []  # files among the checkpoints that are not the job's
        self._tasks: list[threading.Thread] = []
        self._busy = threading.Lock()
        self._ended = threading.Event()  # the present submission has
        self._page: Started | None = None
        self._page_port = 0
        self._has_only_kills = True  # other faults may rightly cost the job a checkpoint

    def attend(self, present: Submission, job_folder: Path, command: list[str]) -> None:
        """Point the simulated operator at ``present``, the newly started submission of the job."""
        self._command = command
        self._present = present
        self._job = job_folder
        self._ended.clear()

    def react(self, fault: TestFault) -> None:
        """Start the simulated operator's response to ``fault`` in a thread, if the fault needs one."""
        if isinstance(fault, ACTIONS | OF_NODES | v.ConfigChanged):
            (self._folder / HOLD).touch()
            self._tasks.append(threading.Thread(target=self._work_on, args=(fault,)))
            self._tasks[-1].start()

    def look_after_end(self) -> None:
        """Check that the status command and the web page report the job's exit correctly. Then send any
        control command that needs a stopped job, such as skipping samples."""
        self._finish_tasks()
        self._look_at_foreign_files()
        present = self._present
        for fault in present.struck:
            is_kill = isinstance(fault, v.Crash | v.JobKilled) and getattr(fault, "folder", "same") == "same"
            self._has_only_kills &= is_kill
        if self._page_port:
            self._check(self._page_comes_to(lambda state: state != "running"), "the page stays green")
        if not (self._job / "store").exists():  # a store of the cluster's has ended with the job
            return
        status = self._status()
        state = status.get("status")
        wanted = ("ended", "stopped") if present.status == 0 else ("ended", "stopped", "dead")
        self._check(state in wanted, f"after the job's exit with {present.status}, its status is {state}")
        has_other_fault = any(not isinstance(fault, v.Order) for fault in present.struck)
        if present.stopped and has_other_fault and status.get("stops_after") is not None:
            present.stop_due = not status["finished"]
        if present.has(OF_NODES):
            self._check_hosts(status)
        if self._has_only_kills and present.status == 0:
            self._check_listed(status.get("checkpoints", ()))
        if present.stopped and any(getattr(fault, "order", "") == "skip" for fault in present.struck):
            self._skip(status)

    def _check_listed(self, names: Sequence[str]) -> None:
        """Verify all checkpoints that the status lists, if they are in the job's folder. A restart would read
        only the newest."""
        folders = {checkpoint.parent for checkpoint in recorded_checkpoints(self._job)}
        for name in names if folders else ():
            problems = [damage(folder / name) for folder in folders]
            self._check(not all(problems), f"the status lists checkpoint {name}, and {problems[0]}")

    def give_url_as_folder(self) -> None:
        """Launch the job with a URL as its folder. It must be refused before anything is written."""
        before = set(self._work.iterdir())
        status, _ = self._run(with_launch_options(self._command, [], ["--folder", URL]), while_ended=True)
        written = ", ".join(path.name for path in set(self._work.iterdir()) - before) or "nothing"
        problem = f"with --folder {URL} the launcher exits with status {status} and creates {written}"
        self._check((status, written) == (BAD_INPUT, "nothing"), problem)

    def close(self) -> None:
        self._finish_tasks()
        if self._page is not None:
            self._page.close()

    def _finish_tasks(self) -> None:
        self._ended.set()
        while self._tasks:
            self._tasks.pop().join()

    def _work_on(self, fault: TestFault) -> None:
        with self._busy:
            (self._folder / HOLD).touch()
            try:
                if isinstance(fault, OF_NODES):
                    self._see_to_node(fault.target().replica or 0)
                elif isinstance(fault, v.ConfigChanged):
                    self._correct_settings(fault.replica)
                elif self._carry_out(fault):
                    self._acted(fault)
            finally:
                (self._folder / HOLD).unlink(missing_ok=True)

    def _carry_out(self, fault: TestFault) -> bool:
        """Perform the operator's action for ``fault``. Return False if it fails or the job ends."""
        if isinstance(fault, v.Order):
            return self._order(fault)
        if isinstance(fault, v.ScaleUp):
            return self._bring_back(fault.replica)
        if isinstance(fault, v.SecondJob):
            return self._run_second_job()
        if isinstance(fault, v.ForeignFiles):
            return self._add_foreign_files()
        if isinstance(fault, v.KeysExpired):
            if self._renew_keys is None:
                return False
            self._renew_keys()
            return not self._ended.is_set()
        if self._page is None:
            self._open_page()
        return bool(self._page_port)

    def _check(self, holds: bool, problem: str) -> None:
        self._present.checks.append("" if holds else problem)

    def _is_only_fault(self) -> bool:
        """Return whether the job is running and has had exactly one fault. Only then does a failed ``fthsdp
        tell`` command count as a bug."""
        return len(self._present.struck) == 1 and not self._ended.is_set()

    # -- commands ------------------------------------------------------------------------------

    def _run(self, command: list[str], while_ended: bool = False) -> tuple[int, str]:
        """Run ``command``, and return its exit status and output. It is killed soon after the job ends,
        unless ``while_ended`` says that it is meant for a job that has ended."""
        output = self._folder / f"operator-{next(self._numbers)}.txt"
        end = time.monotonic() + PATIENCE_S
        with contextlib.closing(self._start(command, output)) as started:
            while not started.wait(POLL_S) and time.monotonic() < end:
                if self._ended.is_set() and not while_ended:
                    end = min(end, time.monotonic() + LOOK_S)
        return started.status, output.read_text(errors="replace")

    def _status(self) -> dict[str, Any]:
        _, text = self._run(["fthsdp", "status", str(self._job), "--json"], while_ended=True)
        lines = [line for line in text.splitlines() if line.startswith("{")]
        return dict(json.loads(lines[-1])) if lines else {}

    def _tell(self, *words: object, while_ended: bool = False) -> bool:
        """Run ``fthsdp tell`` with ``words``, log its output, and return whether it succeeded."""
        order = [str(word) for word in words]
        status, text = self._run(["fthsdp", "tell", str(self._job), *order], while_ended)
        with (self._folder / OUTPUT).open("a") as output:
            output.write(f"--- fthsdp tell {shlex.join(order)}\n{text}")
        if status == 0 or while_ended or self._is_only_fault():
            answer = text.strip().rpartition("\n")[2]
            self._check(status == 0, f"fthsdp tell {shlex.join(order)} exits with status {status}: {answer}")
        return status == 0

    # -- orders --------------------------------------------------------------------------------

    def _order(self, fault: v.Order) -> bool:
        if fault.order == "save":
            return self._tell("save", "--keep")
        if fault.order == "leave":
            return self._tell("leave", "--replica", fault.replica)
        if fault.order == "go_back":
            return self._go_back(self._status(), before=None)
        self._present.stopped = True  # also if the answer is lost: the order may have arrived
        return self._tell("stop")  # a skip follows in ``look_after_end``

    def _go_back(self, status: dict[str, Any], before: int | None) -> bool:
        """Order a rollback to the newest checkpoint, or the newest before step ``before``. Returns whether
        the order was accepted."""
        steps = [step_of(Path(name)) for name in status.get("checkpoints", ())]
        step = max((step for step in steps if step < (before or status.get("step", 0))), default=0)
        self._present.sent_back = step
        return self._tell("go-back", step, while_ended=before is not None)

    def _skip(self, status: dict[str, Any]) -> None:
        """Tell the job to skip its last step's samples and roll back to a checkpoint, as after a loss spike.
        ``fthsdp tell`` counts steps from 1."""
        last = status.get("step", 0)
        if last and self._tell("skip", last, while_ended=True):
            self._present.skipped = last - 1
            self._go_back(status, before=last)

    # -- what else lies among the checkpoints --------------------------------------------------

    def _add_foreign_files(self) -> bool:
        for checkpoint in recorded_checkpoints(self._job):
            for name in (f"step-{step_of(checkpoint)}-hf", f"{checkpoint.name}.backup"):
                self._foreign.append(checkpoint.with_name(name) / "model.safetensors")
                durable(self._foreign[-1])
        return bool(self._foreign)

    def _run_second_job(self) -> bool:
        """Run a second job in this job's checkpoint folder until either ends, and return whether it saved."""
        place = self._job / "checkpoints"
        second = self._folder / "second-job"
        self._run(
            with_launch_options(self._command, [], ["--folder", str(second), "--checkpoints", str(place)])
        )
        taken = read_launch(second).begins_with
        self._check(
            not (place / taken).is_relative_to(place) or not taken, f"a second job begins with {taken}"
        )
        job_id = read_launch(second).job_id
        saved = [path / RECORDED for path in recorded_checkpoints(self._job) if job_of(path) == job_id]
        self._foreign += saved
        return bool(saved)

    def _look_at_foreign_files(self) -> None:
        """Check that the job has not deleted files that others put among its checkpoints. Then remove the
        files of any second job that shared the folder, since that job is not judged."""
        for file in self._foreign:
            self._check(file.exists(), f"the job has deleted {file}, which it did not write")
        self._foreign = []
        if job_id := read_launch(self._folder / "second-job").job_id:
            for path in recorded_checkpoints(self._job):
                if path.exists() and job_of(path) == job_id:
                    shutil.rmtree(path.parent)
            shutil.rmtree(self._folder / "second-job")

    # -- nodes ---------------------------------------------------------------------------------

    def _see_to_node(self, replica: int) -> None:
        """Wait for ``replica`` to restart. Repair its node if it keeps failing or has no spare."""
        (self._folder / REPAIRED).unlink(missing_ok=True)
        began_s = time.time()
        failure_times: set[float] = set()
        end = time.monotonic() + PATIENCE_S
        look_at = time.monotonic() + LOOK_S
        while not (self._is_seen_again(replica, Configured) or self._ended.wait(2 * POLL_S)):
            if time.monotonic() >= end:
                return
            if time.monotonic() < look_at:  # the job's steps wait, so a return must be noticed at once
                continue
            status = self._status()
            look_at = time.monotonic() + LOOK_S
            given_up = _is_given_up(status, replica)
            failures = status.get("failures", ())
            failure_times |= {f["time"] for f in failures if f["culprit"] == replica and f["time"] > began_s}
            waits = any(line.startswith(f"replica {replica} ") for line in status.get("waits", ()))
            if status.get("spares") is not None and (given_up or waits):
                self._check(not given_up, f"replica {replica} is given up because of one bad node")
                (self._folder / REPAIRED).touch()
            elif given_up:
                (self._folder / REPAIRED).touch()
                self._tell("revive", "--replica", replica)
            elif status.get("spares") is None and len(failure_times) >= FAILURES_BEFORE_REPAIR:
                (self._folder / REPAIRED).touch()  # a replica that has trained is restarted without end
            if given_up:
                return

    def _bring_back(self, replica: int) -> bool:
        """Wait until the launcher stops restarting ``replica``, clear the fault, and ask for a restart."""
        (self._folder / REPAIRED).unlink(missing_ok=True)
        end = time.monotonic() + PATIENCE_S
        given_up = False
        while not (given_up or self._ended.wait(LOOK_S)) and time.monotonic() < end:
            given_up = _is_given_up(self._status(), replica)
        (self._folder / REPAIRED).touch()
        return given_up and self._tell("revive", "--replica", replica)

    def _correct_settings(self, replica: int) -> None:
        """Check that a misconfigured replica is never admitted, then restart it with the right settings."""
        if self._bring_back(replica):
            self._check(True, "")
        elif self._is_seen_again(replica, Update) and len(self._present.struck) == 1:
            self._check(False, f"replica {replica} trains, although it has other settings than the job")

    def _check_hosts(self, status: dict[str, Any]) -> None:
        """Check that each host which ``status`` lists as excluded was broken by an injected fault. A host is
        identified by the process id in its node's name."""
        for host in status.get("hosts", ()):
            if host["excluded_by"] and host["node"]:
                is_broken = services.bad_node_file(self._folder, host["node"].split("/")[1]).exists()
                self._check(is_broken, f"the healthy host {host['host']} is excluded: {host['reason']}")

    def _is_seen_again(self, replica: int, kind: type[Record]) -> bool:
        """Return whether the replica has written a record of this kind since the latest fault."""
        since = itertools.takewhile(
            lambda record: not isinstance(record, Struck), reversed(read_records(self._folder))
        )
        return any(isinstance(record, kind) and record.replica == replica for record in since)

    # -- the live page -------------------------------------------------------------------------

    def _open_page(self) -> None:
        output = self._folder / "page.txt"
        self._page = self._start(
            ["fthsdp", "status", str(self._job), "--serve", "0", "--every", "0.5"], output
        )
        while not (found := re.search(r"http://127\.0\.0\.1:(\d+)/", output.read_text())):
            if self._page.wait(POLL_S):
                self._check(False, f"fthsdp status --serve ends: {output.read_text().strip()}")
                return
        self._page_port = int(found[1])
        shows_life = self._page_comes_to(lambda state: state in ALIVE or self._ended.is_set())
        self._check(shows_life, "the page does not show the job that is training")

    def _page_comes_to(self, is_right: Callable[[object], bool]) -> bool:
        """Read the status web page's event stream. Return whether a status satisfies ``is_right`` in time."""
        end = time.monotonic() + PATIENCE_S
        connection = http.client.HTTPConnection("127.0.0.1", self._page_port, timeout=PATIENCE_S)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("GET", "/events")
            for line in itertools.takewhile(lambda _: time.monotonic() < end, connection.getresponse()):
                if line.startswith(b"data:") and is_right(json.loads(line[5:]).get("status", "running")):
                    return True
        return False


def _is_given_up(status: dict[str, Any], replica: int) -> bool:
    rows = status.get("replicas", [])
    return replica < len(rows) and bool(rows[replica].get("given_up"))

"""``fthsdp doctor``: starts the two processes (*members*) that run the checks, limits the time of each check,
and prints and saves the findings."""

import contextlib
import os
import secrets
import signal
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from multiprocessing.connection import wait
from pathlib import Path
from typing import IO, Any, Final

import click
import msgspec
from msgspec.structs import replace

from fthsdp.cli import to_write
from ftruntime.checkpoints.object_path import location
from ftruntime.compat.torch_version import require_torch
from ftruntime.launch.ranks.parent_death import bound
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import is_whole_number
from ftruntime.system.command_line import as_user_errors
from ftruntime.wire import Endpoint, checked_token, local_address
from ftruntime.wire.ends import family
from ftruntime.wire.interface import resolve

from ..doctor.findings import KILL, MEETING, STOPPED, Begun, Finding, Report, Request
from ..doctor.trial import trial

START_S: Final = 300.0  # for importing torch from a shared file system
# What the terminal calls a check. Its name in the report stays.
_LABELS: Final = {
    MEETING: "rendezvous",
    KILL: "kill during an all-reduce",
    "every GPU": "arithmetic",
    "link for the state": "state transfer",
    "bits of ftar": "all-reduce results",
    "bits of ftar, direct": "all-reduce results, direct writes",
    "speed of ftar": "speed of FTAR, fthsdp's all-reduce",
    "speed of ftar, direct": "speed of FTAR, direct writes",
    "a waiting kernel": "FTAR's waiting kernel",
    "a job": "training job",
}
EXAMPLES: Final = """\b
Examples:
  fthsdp doctor                                       # two GPUs of this host
  FTHSDP_TOKEN=... fthsdp doctor head:29660 --listen  # on the host head
  FTHSDP_TOKEN=... fthsdp doctor head:29660           # on a second host
"""


@click.command(epilog=EXAMPLES, context_settings={"show_default": True})
@click.argument("meeting", metavar="[HOST:PORT]", required=False)
@click.option("--listen", is_flag=True, help="This is the first of two hosts, and HOST is its name.")
@click.option("--interface", default="", help="Interface, network or address, as for fthsdp launch.")
@click.option("--gpu", default=0, type=click.IntRange(0), help="The GPU for the all-reduce.")
@click.option("--checkpoints", default="", help="Test this folder or URL as checkpoint storage.")
@click.option("--mib", default=256, type=click.IntRange(1, 16384), help="MiB per all-reduce.")
@click.option(
    "--seconds",
    default=10,
    type=click.IntRange(0, 86400),
    help="How long the all-reduce is checked under load.",
)
@click.option(
    "--out",
    default="doctor.json",
    type=click.Path(path_type=Path),
    callback=to_write,
    help="The file for the findings.",
)
def doctor(meeting: str | None, listen: bool, mib: int, out: Path, **options: Any) -> None:
    """Check one or two hosts before a job, and write the findings to one file.

    It checks versions, each GPU, limits, the network and the storage. Two processes then all-reduce with
    fthsdp's FTAR: it compares the results bitwise under load, measures GB/s beside NCCL, and kills one
    process. Last, a small FSDP job goes through a kill and a hang, and must end like a run without faults.

    Exit status: 0 no check failed; 1 one did; 2 bad input.
    """
    with as_user_errors(ConfigError):
        require_torch("the doctor")
        endpoint, token = _meeting_point(meeting, listen, options["interface"])
        if options["checkpoints"]:
            location(options["checkpoints"])
    remote = meeting is not None
    request = Request(
        index=int(remote and not listen),
        host=endpoint.host,
        port=endpoint.port,
        remote=remote,
        size_bytes=mib << 20,
        **options,
    )
    sys.exit(_examine(request, token, out))


def _meeting_point(meeting: str | None, listen: bool, interface: str) -> tuple[Endpoint, str]:
    """Return the rendezvous address and secret token of the doctor's two processes. Raises ConfigError."""
    if meeting is None:
        if listen:
            raise ConfigError(
                "--listen needs this host's name and a port: write fthsdp doctor HOST:PORT --listen"
            )
        address = local_address(interface)
        with socket.create_server((address, 0), family=family(address)) as free:
            return Endpoint(address, free.getsockname()[1]), secrets.token_hex(16)
    host, _, port = meeting.rpartition(":")
    if not (host and is_whole_number(port) and 0 < int(port) < 65536):
        raise ConfigError(f"{meeting!r} is no HOST:PORT: write for example head:29660")
    if not (token := os.environ.get("FTHSDP_TOKEN", "")):
        raise ConfigError("two hosts need a token: set FTHSDP_TOKEN to the same secret on both")
    checked_token(token)
    endpoint = resolve(host.strip("[]"), int(port))
    local_address(interface, endpoint)
    return endpoint, token


def _examine(request: Request, token: str, out: Path) -> int:
    """Run this host's checks and return the exit status. The report ``out`` is saved after each check."""
    findings: list[Finding] = []

    def save(complete: bool) -> None:
        report = Report(complete=complete, request=request, findings=findings)
        out.write_bytes(msgspec.json.format(msgspec.json.encode(report)) + b"\n")

    def show(finding: Finding) -> None:
        findings.append(finding)
        save(complete=False)
        where = f"host {finding.member + 1}: " if request.remote else ""
        click.echo(f"{finding.status:8}{where}{_label(finding)}: {finding.text}{_ratio(findings)}")

    with contextlib.ExitStack() as stack:
        process, pipe = stack.enter_context(_member(request, token))
        if not request.remote:
            stack.enter_context(_member(replace(request, index=1, gpu=request.gpu + 1), token))
        for finding in _findings(request, process, pipe):
            show(finding)
    gpus = [
        found.facts.get("count", 0) for found in findings if found.check == "GPU" and found.status != "failed"
    ]
    if gpus and request.index == 0:
        click.echo("training a small job with and without faults, which takes a minute or two", err=True)
        show(trial(gpus[0]))
    save(complete=True)
    click.echo("\n".join(_verdict(findings, request.remote, any(gpus), out)))
    return int(any(finding.status == "failed" for finding in findings))


def _label(finding: Finding) -> str:
    return _LABELS.get(finding.check, finding.check)


def _verdict(findings: list[Finding], is_remote: bool, has_gpu: bool, out: Path) -> Iterator[str]:
    """Yield the outcome with the counts of the checks, and then what was not tested."""

    def named(status: str) -> list[str]:
        return list(dict.fromkeys(_label(found) for found in findings if found.status == status))

    outcome = f"FAILED: {'; '.join(failed)}" if (failed := named("failed")) else "PASSED"
    counts: Counter[str] = Counter(finding.status for finding in findings)
    words = {"ok": "ok", "warning": "with a warning", "failed": "failed", "skipped": "skipped"}
    counted = ", ".join(f"{counts[status]} {word}" for status, word in words.items() if counts[status])
    yield f"{outcome}. Checks: {counted}. Details: {out}"
    gaps = named("skipped") + ["any check after the failure that is not listed"] * bool(failed)
    gaps += ["GPUs"] * (not has_gpu and "GPU" not in failed) + ["the network between hosts"] * (not is_remote)
    if gaps:
        yield f"Not tested: {'; '.join(gaps)}"


def _ratio(findings: list[Finding]) -> str:
    """Return text that compares the speed of fthsdp's all-reduce (FTAR) with the last check's result, if that
    check timed another all-reduce. Otherwise return ""."""
    rates = [found for found in findings if "bytes_per_second" in found.facts]
    if len(rates) < 2 or rates[-1] is not findings[-1] or "ftar" in rates[-1].check:
        return ""
    ours, theirs = (found.facts["bytes_per_second"] for found in (rates[0], rates[-1]))
    return f"; FTAR reaches {ours / theirs:.2f} times that"


@contextlib.contextmanager
def _member(request: Request, token: str) -> Iterator[tuple[subprocess.Popen[bytes], IO[bytes]]]:
    """Start one of the doctor's two member processes, and yield it with the pipe of its messages."""
    ours, theirs = os.pipe()
    encoded = msgspec.json.encode(request).decode()
    command = bound([sys.executable, "-P", "-m", "fthsdp.doctor.member", encoded, str(theirs)])
    environment = {**os.environ, "FTHSDP_TOKEN": token}
    process = subprocess.Popen(command, env=environment, pass_fds=[theirs], start_new_session=True)
    os.close(theirs)
    try:
        with open(ours, "rb", buffering=0) as pipe:
            yield process, pipe
    finally:
        process.kill()
        process.wait()


def _findings(request: Request, process: subprocess.Popen[bytes], pipe: IO[bytes]) -> Iterator[Finding]:
    """Yield the check results that a child process sends, and then a failure if it hangs or dies."""
    running = Begun("start", START_S)
    while wait([pipe.fileno()], running.limit_s):
        if not (line := pipe.readline()):
            status = process.wait()
            on_purpose = request.index == 1 and (running.check, status) == (KILL, -signal.SIGKILL)
            if status not in (0, STOPPED) and not on_purpose:
                yield Finding(
                    running.check, "failed", f"the process ended with status {status}", {}, request.index
                )
            return
        message = msgspec.json.decode(line, type=Finding | Begun)
        if isinstance(message, Finding):
            yield message
            continue
        running = message
        if running.check == MEETING and request.remote:
            click.echo(f"waiting for the other host at {Endpoint(request.host, request.port)}", err=True)
    yield Finding(running.check, "failed", f"it has not ended in {running.limit_s:g} s", {}, request.index)

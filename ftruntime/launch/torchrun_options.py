"""Translates a torchrun line into options of ``fthsdp launch`` (docs/unchanged-script.md).

torch's own parser reads the line and the ``PET_`` variables. It is imported only for such a line.
"""

import argparse
import contextlib
import difflib
import os
import shutil
import socket
import sys
import time
import uuid
from collections.abc import Collection, Iterator
from signal import SIGKILL, SIGSTOP, Signals
from typing import Final, NamedTuple, NoReturn

import click
import msgspec

from ftruntime.compat.torch_version import LATER_TORCHRUN_OPTIONS
from ftruntime.observe import say
from ftruntime.protocol.sizes import is_whole_number
from ftruntime.wire import Endpoint
from ftruntime.wire.ends import family
from ftruntime.wire.interface import own_addresses

from .ranks.program import imports_fthsdp
from .ranks.torchrun import LOCAL_RANK, LogOptions, Torchrun

SIZES: Final = ("--replicas", "--ranks", "--ranks-per-node")
# By their names in torch's parser. Any other option is refused, also one that a later torch adds.
OF_ONE_REPLICA: Final = (*LogOptions.__struct_fields__, *"rdzv_id rdzv_conf role signals_to_handle".split())
KNOWN: Final = (
    *"nnodes nproc_per_node node_rank master_addr master_port local_addr standalone max_restarts".split(),
    *"rdzv_backend rdzv_endpoint module no_python run_path shutdown_timeout".split(),
    *"numa_binding event_log_handler".split(),
    "monitor_interval",  # exits are noticed at once
    "start_method",  # it does not apply to scripts under torchrun either
    *OF_ONE_REPLICA,
)
MEETING: Final = ("master_addr", "rdzv_endpoint", "node_rank")
JOIN_KEYS: Final = ("join_timeout", "timeout")
NOTICE: Final = "FTHSDP_NOTICE_SECONDS"
SHUTDOWN_S: Final = "30"
_NAME_WAIT_S: Final = 120  # a cluster's DNS learns a new pod's name late, and remembers a miss for 30 s


class Translation(NamedTuple):
    """Holds the ``arguments`` for ``fthsdp launch``, and a line for each option that has no effect.

    head:      the launcher's host, if the same command runs on several hosts
    is_head:   whether that is this host
    notice_s:  the value that the line gives to ``NOTICE``, if any
    """

    arguments: list[str]
    notes: tuple[str, ...] = ()
    head: str = ""
    is_head: bool = False
    line: Torchrun | None = None
    notice_s: str = ""


class _Words(NamedTuple):
    """Holds the launcher's ``own`` options, torchrun's by their names in its parser, and what follows."""

    own: list[str]
    torchruns: dict[str, list[str]]
    program: list[str]

    def value(self, option: str) -> str:
        return next((w.partition("=")[2] for w in reversed(self.own) if w.startswith(f"{option}=")), "")


def translate(
    words: list[str], own: Collection[str], own_flags: Collection[str], held: contextlib.ExitStack
) -> Translation:
    """Translate a command line that may mix torchrun's options with the launcher's ``own``. In a torchrun
    line, options end at the script, which may come first. ``held`` gets what must stay open during the job.
    Raises click.UsageError."""
    found = _split(words, own, own_flags)
    variables = sorted(name for name in os.environ if name.startswith("PET_"))
    has_restarts = any(map(found.value, ("--max-restarts", "--resume")))
    has_size = any(map(found.value, SIZES)) and not _replicas_sharing_pods(found)
    if not found.torchruns and (has_size or not found.program):
        notes = [f"{name} is ignored, because the command gives the job's size" for name in variables]
        arguments = [*found.own, "--", *found.program] if has_restarts else words
        return Translation(arguments, tuple(notes))
    if not (found.torchruns or variables or has_restarts):
        if not os.path.isfile(words[0]):
            return Translation(words)
        late = [word for word in words if word.partition("=")[0] in own]
        if late and "--" not in words and imports_fthsdp(words):
            raise click.UsageError(
                f"{late[0]} follows the script: write the launcher's options first, and then -- {words[0]}"
            )
    return _Line(found, held).translation()


def _replicas_sharing_pods(words: _Words) -> int:
    """Return the most replicas of ``--replicas`` if Kubeflow runs this command in several pods, or else 0.
    Its PET_NNODES counts all pods of the job, whereas ``--nnodes`` counts the hosts of one replica."""
    most = words.value("--replicas").rpartition(":")[2]
    has_pods = os.environ.get("PET_NNODES", "") not in ("", "1", "1:1") and "nnodes" not in words.torchruns
    can_meet = any(name in words.torchruns or f"PET_{name.upper()}" in os.environ for name in MEETING)
    return int(most) if has_pods and can_meet and words.program and is_whole_number(most) else 0


def _parser() -> argparse.ArgumentParser:
    from torch.distributed.run import get_args_parser

    def refuse(message: str) -> NoReturn:
        raise click.UsageError(message)

    try:
        parser = get_args_parser()
    except ValueError as error:
        refuse(f"a PET_ variable of a flag must be 0 or 1: {error}")
    known = {action.dest for action in parser._actions}
    parser.set_defaults(**{name: one for name, one in LATER_TORCHRUN_OPTIONS.items() if name not in known})
    parser.error = refuse  # type: ignore[method-assign]
    return parser


def _split(words: list[str], own: Collection[str], own_flags: Collection[str]) -> _Words:
    """Find where the options end. The script's arguments are kept from torch's parser, which would reject
    those that look like an ambiguous abbreviation."""
    found = _Words([], {}, list(words))
    rest = found.program
    while rest and rest[0].startswith("-"):
        if (word := rest.pop(0)) == "--":
            return found
        name, has_value, value = word.partition("=")
        name = name.replace("_", "-")
        action = None if name in own else _action(name, own)
        is_flag = name in own_flags if action is None else action.nargs == 0
        is_whole = bool(has_value) or is_flag or (not word.startswith("--") and len(word) > 2)
        if not (is_whole or rest):
            raise click.UsageError(f"Option '{name}' requires an argument.")
        if action is None:
            found.own.append(name + has_value + value if is_whole else f"{name}={rest.pop(0)}")
        else:
            name = action.option_strings[0] if word.startswith("--") else name
            found.torchruns[action.dest] = [name + has_value + value] if is_whole else [name, rest.pop(0)]
    if rest[1:2] == ["--"]:  # argparse drops it
        del rest[1]
    return found


def _action(name: str, own: Collection[str]) -> argparse.Action:
    actions = {option: action for action in _parser()._actions for option in action.option_strings}
    longer = [option for option in actions if option.startswith(name) and "_" not in option]
    for option in (name, name[:2], longer[0] if len(longer) == 1 else ""):
        if option in actions:
            return actions[option]
    raise click.NoSuchOption(name, possibilities=difflib.get_close_matches(name, {*own, *actions}))


def _option(name: str) -> str:
    return f"--{name.replace('_', '-')}"


class _Line:
    """A torchrun line, as torch's parser reads it."""

    def __init__(self, words: _Words, held: contextlib.ExitStack) -> None:
        self._words = words
        self._held = held
        options = [word for option in words.torchruns.values() for word in option]
        self._args = args = _parser().parse_args([*options, "script"])
        self._given = {n for n in vars(args) if n in words.torchruns or f"PET_{n.upper()}" in os.environ}
        self._nodes = _nodes(args.nnodes)
        self._each = _ranks_per_node(args.nproc_per_node)
        self._sharing = _replicas_sharing_pods(words)
        self._ranks = self._nodes // (self._sharing or 1) * self._each
        self._program = ["-m", *words.program] if args.module and words.program else words.program
        self._is_alone = words.value("--replicas") in ("", "1")
        self._is_plain = self._is_alone and bool(self._program) and not imports_fthsdp(self._program)
        self._needs_no_python = args.no_python and not args.run_path
        # torchrun gives a job of one host a free port and a random id, unless the line names a port.
        names_port = self._nodes > 1 or args.rdzv_endpoint or args.master_port is not None
        self._is_standalone = args.standalone or (args.rdzv_backend == "static" and not names_port)
        self._is_static = args.rdzv_backend == "static" and not self._is_standalone
        self._fixes_master = (
            self._is_static and self._is_plain and not (self._nodes > 1 and args.rdzv_endpoint)
        )
        pairs = (pair.partition("=") for pair in args.rdzv_conf.split(",") if pair.strip())
        self._conf = {key.strip(): value.strip() for key, _, value in pairs}

    def translation(self) -> Translation:
        args, nodes = self._args, self._nodes
        for refusal in self._refusals():
            raise click.UsageError(refusal)
        options = [f"--ranks={self._ranks}"]
        if args.local_addr:
            options.append(f"--interface={_address(args.local_addr) or args.local_addr}")
        if "max_restarts" in self._given:
            options.append(f"--max-restarts={args.max_restarts}")
        elif (
            self._is_plain
            and self._python() not in (None, (sys.executable,))
            and not self._words.value("--tries")
        ):
            options.append("--max-restarts=0")  # nobody could check that it resumes
        head, is_head = "", False
        if nodes > 1:
            options.append(f"--ranks-per-node={self._each}")
        if nodes > 1 and self._program:
            head, port = self._endpoint()
            address = _address(head) or self._late_address(head)
            if address.startswith("127.") and head not in (address, "localhost"):
                head = address = _outer_address(head, address)
            is_head = self._is_head(head, address, port)
            options.append(f"--port={port + self._fixes_master}")
            options += [f"--interface={address}"] if is_head else []
        arguments = [*options, *self._words.own, "--", *self._program]
        line = self._line(is_head) if self._is_alone else None
        return Translation(arguments, tuple(self._notes()), head, is_head, line, self._notice_s())

    def _refusals(self) -> Iterator[str]:
        args = self._args
        for name in sorted(self._given.difference(KNOWN)):
            if getattr(args, name) is not False:
                yield f"torchrun's {_option(name)} is not supported: leave it and PET_{name.upper()} out"
        if self._sharing:
            pods = f"the {self._nodes} pods of PET_NNODES"
            if self._nodes % self._sharing:
                remedy = f"run a multiple of {self._sharing} pods, or change --replicas"
                yield f"{pods} cannot be divided among {self._sharing} replicas: {remedy}"
            for option, size in (("--ranks", self._ranks), ("--ranks-per-node", self._each)):
                if (given := self._words.value(option)) not in ("", str(size)):
                    yield f"{pods} make {option} {size}, not {given}: leave it out, or set --nproc-per-node"
        elif self._given & {"nnodes", "nproc_per_node"} and any(map(self._words.value, SIZES[1:])):
            yield "--nnodes and --nproc-per-node replace --ranks and --ranks-per-node: give one pair"
        if self._needs_no_python and (args.module or not self._is_alone):
            yield "--no-python goes with neither -m nor --replicas: name the Python script itself"
        python = self._python()
        for program in () if python is None else (*python, *self._program)[:1]:
            if not shutil.which(program):
                yield f"{program} cannot be run: --no-python and PYTHON_EXEC need an executable file"
        if self._is_static and (args.node_rank < 0 or (args.node_rank and self._nodes == 1)):
            yield f"--node-rank {args.node_rank} is no host of --nnodes {args.nnodes}: count from 0"
        handled = {one.name for one in Signals if one not in (SIGKILL, SIGSTOP)}
        if not handled.issuperset(map(str.strip, args.signals_to_handle.split(","))):
            yield f"--signals-to-handle {args.signals_to_handle} cannot be handled: write as SIGTERM,SIGUSR1"
        for key in JOIN_KEYS:
            if not is_whole_number(self._conf.get(key, "0")):
                yield f"--rdzv-conf has {key}={self._conf[key]}: give a whole number of seconds"
        if (args.shutdown_timeout or 0) < 0:
            yield f"--shutdown-timeout {args.shutdown_timeout} is negative: give a number of seconds"

    def _notes(self) -> Iterator[str]:
        """Name what has no effect. It is not refused, because earlier releases have accepted it."""
        args = self._args
        for name in () if self._is_alone else sorted(self._given.intersection(OF_ONE_REPLICA)):
            yield f"{_option(name)} is ignored in a job of several replicas"
        if self._python() and not self._is_alone:
            yield f"PYTHON_EXEC and {LOCAL_RANK} are ignored in a job of several replicas"
        if self._is_static and not self._fixes_master:
            yield "ranks meet at a free port, which they find in MASTER_PORT, and not at the given one"
        if args.rdzv_backend not in ("static", "c10d"):
            yield f"--rdzv-backend {args.rdzv_backend} is ignored: hosts meet at the launcher"
        if keys := sorted(self._conf.keys() - JOIN_KEYS):
            yield f"--rdzv-conf {', '.join(keys)} is ignored: the launcher has only a join_timeout"
        if args.numa_binding:
            yield "--numa-binding is ignored: ranks are bound to the cores of their GPUs"
        if args.event_log_handler != "null":
            yield "--event-log-handler is ignored: fthsdp status shows the job's events"
        for name in ("TORCHELASTIC_ENABLE_FILE_TIMER", "TORCHELASTIC_HEALTH_CHECK_PORT"):
            if name in os.environ:
                yield f"{name} is ignored: the launcher finds hangs by FTHSDP_HANG_SECONDS"

    def _notice_s(self) -> str:
        if self._args.shutdown_timeout is not None:
            return str(self._args.shutdown_timeout)
        default = os.environ.get("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", SHUTDOWN_S if self._is_plain else "")
        return os.environ.get(NOTICE) or default

    def _python(self) -> tuple[str, ...] | None:
        if self._needs_no_python:
            return ()
        python = os.environ.get("PYTHON_EXEC") or sys.executable
        is_same = shutil.which(python) == sys.executable
        if is_same and not any(LOCAL_RANK in word for word in self._program):
            return None
        return (sys.executable if is_same else python,)

    def _endpoint(self) -> tuple[str, int]:
        args = self._args
        if self._nodes > 1 and not (args.rdzv_endpoint or self._given & {"master_addr", "node_rank"}):
            raise click.UsageError("--nnodes needs the first host: give --master-addr or --rdzv-endpoint")
        host, port = args.master_addr, str(29500 if args.master_port is None else args.master_port)
        if endpoint := args.rdzv_endpoint.strip():
            has_port = ":" in endpoint.rpartition("]")[2]
            host, _, port = endpoint.rpartition(":") if has_port else (endpoint, "", "29400")
        if not (host and is_whole_number(port) and int(port) < 1 << 16):
            raise click.UsageError(f"{host}:{port} is no HOST:PORT: name the first host, as head:29400")
        return host.strip("[]"), int(port)

    def _late_address(self, host: str) -> str:
        """Wait for the address of ``host`` if this may be the pod of that name. Others wait as nodes."""
        variables = ("PET_MASTER_ADDR", "PET_RDZV_ENDPOINT", "KUBERNETES_SERVICE_HOST")
        if not any(name in os.environ for name in variables) or (self._is_static and self._args.node_rank):
            return ""
        say(f"waiting up to {_NAME_WAIT_S} s for DNS to resolve {host}, the name of the job's first pod")
        deadline = time.monotonic() + _NAME_WAIT_S
        while not (address := _address(host)) and time.monotonic() < deadline:
            time.sleep(1)
        return address

    def _is_head(self, host: str, address: str, port: int) -> bool:
        """Return whether this command runs the launcher. Without a node rank, the first on ``host`` does."""
        if self._is_static and "node_rank" in self._given:
            if not (address or self._args.node_rank):
                raise click.UsageError(f"the address of {host} is unknown: check --master-addr")
            return not self._args.node_rank
        try:
            socket.create_server((address or host, 0), family=family(address)).close()
            self._held.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0fthsdp {address} {port}")
        except OSError:
            return False
        return True

    def _line(self, is_head: bool) -> Torchrun:
        args = self._args
        logs = msgspec.convert(vars(args), LogOptions)
        try:
            logs.parsed()
        except (ValueError, KeyError) as error:
            names = ", ".join(_option(name) for name in LogOptions.__struct_fields__ if name in self._given)
            raise click.UsageError(f"a value of {names} does not fit: {error}; see torchrun --help") from None
        name, port = self._endpoint() if self._fixes_master else ("", 0)
        has_rank = self._is_static and (is_head or "node_rank" in self._given)
        size = f"--nnodes {self._nodes} --nproc-per-node {self._each}"
        return Torchrun(
            is_plain=self._is_plain,
            shared=f"{size} --rdzv-id {args.rdzv_id}" if self._is_plain else size,
            run_id=str(uuid.uuid4()) if self._is_standalone else args.rdzv_id,
            role=args.role,
            signals=args.signals_to_handle,
            logs=logs,
            node_rank=args.node_rank if has_rank else None,
            master=Endpoint(_address(name) or name, port) if port else None,
            master_name=name,
            join_s=next((float(self._conf[key]) for key in JOIN_KEYS if key in self._conf), None),
            python=self._python(),
        )


def _nodes(given: str) -> int:
    least, _, most = given.partition(":")
    if not (is_whole_number(least) and int(least) and most in ("", least)):
        raise click.UsageError(
            f"--nnodes {given} is not supported: give one number; further hosts are spares"
        )
    return int(least)


def _ranks_per_node(given: str) -> int:
    with contextlib.suppress(ValueError):
        if not given.isdecimal():
            from torch.distributed.run import determine_local_world_size

            given = str(determine_local_world_size(given))
        if int(given):
            return int(given)
    raise click.UsageError(f"--nproc-per-node {given} does not fit this host: give a number from 1, or auto")


def _address(host: str) -> str:
    """Return the address of ``host``, of IPv4 if it has one, or "" if it has none yet."""
    try:
        address = str(min(socket.getaddrinfo(host, None), key=lambda found: found[0])[4][0])
    except OSError, ValueError:
        return ""
    return "127.0.0.1" if address == "0.0.0.0" else address


def _outer_address(name: str, loopback: str) -> str:
    """Return the address at which other hosts reach this one, whose own ``name`` resolves to ``loopback``,
    as Debian and Ubuntu set it up."""
    outer = [one for one in own_addresses() if family(one) == socket.AF_INET and not one.startswith("127.")]
    if len(outer) > 1:
        raise click.UsageError(
            f"{name} is {loopback} on this host, which other hosts cannot reach: in place of that name, "
            f"give one of {', '.join(outer)} on all hosts"
        )
    return outer[0] if outer else loopback

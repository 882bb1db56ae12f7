"""Gives all replicas the initial state of the first one, so that a script needs no seed.

The first replica to checkpoint its initial state names that checkpoint in ``starts/KEY/N/claim.json``, in the
folder of checkpoints. The others load it unless they already hold the same state. KEY is a hash of the job's
name, id, token, shape, origin and phase.

Replicas that start together take turns, so that one writes for all. The first creates ``writer-0`` beside
the claim, and keeps changing ``heartbeat-0`` while it writes. If no claim follows in time, its write fails or
its heartbeat stops, another creates ``writer-1``.

Each start also creates a marker file ``starts/KEY/N/REPLICA-LIFE``. A job never uses a life number twice, so
a process that finds its own marker belongs to a new job, and continues with N + 1. Safety does not depend on
any of this, because the store admits only replicas with equal states.
"""

import contextlib
import hashlib
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import create_once, delete, durable, is_published
from ftruntime.checkpoints.deadline import CALL_S, JOIN_S, within
from ftruntime.checkpoints.object_path import location
from ftruntime.checkpoints.phase_ends import PhaseEnd
from ftruntime.checkpoints.runs import INITIAL
from ftruntime.driver.handlers.checkpoint_writer import USUAL_BPS
from ftruntime.observe import inform, say
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.formats import checked_json
from ftruntime.system.threads import RankThread
from ftruntime.train.membership.environment import Environment
from ftruntime.train.model.replica_collectives import at_first_rank
from ftruntime.train.state.trainee import TorchTrainee

from .dcp_storage import TorchShelf
from .linking import link_unchanged
from .restore import Loaded, load_tensors

FORMAT: Final = 1
FAILED: Final = b"failed"
POLL_S: Final = 0.2
RETRY_S: Final = 2.0  # after an error of the storage
ROUND_S: Final = 20.0  # for which the other ranks wait in one collective
SILENT_SHARE: Final = 0.1  # of a writer's time; it grows with the state, whose write slows the heartbeat
HEARTBEATS: Final = 3  # in that time
REPLICA_BPS: Final = 10e9  # at which a large replica is expected to write


class Claim(msgspec.Struct):
    """Names the initial state of a job: the ``folder`` that holds it, within the folder of checkpoints, and
    the ``replica`` that made it."""

    folder: str
    replica: int
    format: int = FORMAT


class WriterTurns:
    """Decides when ``replica`` writes the initial state of which ``claim`` will tell. The first writer has
    ``patience_s``, and each later one twice as long, so that slow storage does not get a copy from each."""

    def __init__(self, claim: Path, replica: int, patience_s: float) -> None:
        self._claim = claim
        self._name = b"%d" % replica
        self._patience_s = patience_s
        self._turn = 0
        self._since = self._looked_s = time.monotonic()
        self._heartbeat = b""
        self._waited_s: float | None = None  # when it has last seen that another replica is the writer

    def wait(self, seconds: float) -> str | None:
        """Return the claim's content, or "" if this replica is to write, or None if neither is the case
        within ``seconds``. Raises OSError."""
        until = time.monotonic() + seconds
        try:
            return self._wait(until)
        except OSError:
            # Without the writer's state, an unseeded replica would make the writer restart.
            if self._waited_s is None or time.monotonic() > self._waited_s + self._patience_s:
                raise
            time.sleep(min(seconds, RETRY_S))
            return None

    def _wait(self, until: float) -> str | None:
        while not (content := self._claim.read_text() if self._claim.exists() else ""):
            if not self._file().exists():
                create_once(self._file(), self._name)
            now = time.monotonic()
            writer = self._file().read_bytes()
            if writer == self._name and not self._file(1).exists():  # perhaps of an earlier life
                return ""
            self._waited_s = now
            is_late = now > self._since + self._patience_s * 2**self._turn
            if is_late or writer == FAILED or self._file(1).exists() or self._is_silent(now):
                self._turn, self._since, self._looked_s, self._heartbeat = self._turn + 1, now, now, b""
            elif now > until:
                return None
            else:
                time.sleep(POLL_S)
        return content

    def _is_silent(self, now: float) -> bool:
        """Return whether the writer has died, or has lost the storage so that it cannot even give up."""
        if now < self._looked_s + SILENT_SHARE * self._patience_s * 2**self._turn:
            return False
        file, before = self._heartbeat_file(), self._heartbeat
        self._looked_s, self._heartbeat = now, file.read_bytes() if file.exists() else b""
        return self._heartbeat == before

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Show the other replicas that this one is at work."""
        is_over = threading.Event()

        def beat() -> None:
            while not is_over.wait(SILENT_SHARE * self._patience_s / HEARTBEATS):
                with contextlib.suppress(OSError):
                    self._heartbeat_file().write_bytes(b"%d" % time.time_ns())

        RankThread(target=beat, name="ft-initial", daemon=True).start()
        try:
            yield
        finally:
            is_over.set()

    def _heartbeat_file(self) -> Path:
        return self._claim.with_name(f"heartbeat-{self._turn}")

    def give_up(self) -> None:
        """Let the next replica try at once."""
        with contextlib.suppress(OSError):
            durable(self._file(), FAILED)

    def _file(self, later: int = 0) -> Path:
        return self._claim.with_name(f"writer-{self._turn + later}")


def adopt_initial_state(
    trainee: TorchTrainee,
    me: Environment,
    config: JobConfig,
    shelf: TorchShelf,
    earlier: Sequence[PhaseEnd] = (),
    adopts: bool = True,
    loaded: Loaded | None = None,
) -> bool:
    """Publish the state of ``trainee`` as the job's initial state, or load the one that another replica has
    published first. Returns True if it loaded one.

    ``shelf`` is the checkpoint storage for this replica's own state. ``earlier`` says where the script's
    earlier Trainers ended. Unless it ``adopts``, only replicas with the same state share one. ``loaded`` is
    the checkpoint from which the state has come, if any. All ranks of the replica must call it. Raises
    ConfigError.
    """
    checkpoints = shelf.folder.parent
    own = Claim(shelf.folder.name, me.replica)
    shapes = [(part.name, tuple(part.tensor.shape)) for part in trainee.content.parts]
    origin = [] if not config.origin.ledger else [config.origin]
    job_id = config.initial_digest.partition(":")[0]
    run = (config.job, job_id, me.token, me.replicas, me.ranks, shapes, *origin, *earlier)
    key = hashlib.blake2b(repr(run if adopts else (run, own.folder)).encode(), digest_size=8)
    try:
        file = location(
            at_first_rank(me.position, lambda: str(mark_start(checkpoints / "starts" / key.hexdigest(), me)))
        )
        size = sum(len(view) for view in trainee.state())
        turns = WriterTurns(file, me.replica, CALL_S + size / USUAL_BPS + size * me.ranks / REPLICA_BPS)
        while (content := at_first_rank(me.position, lambda: turns.wait(ROUND_S))) is None:
            if me.position == 0:
                inform(f"replica {me.replica} waits while another writes the job's initial state")
        if not content:
            new = me.position == 0 and not shelf.folder.exists()
            try:
                with contextlib.nullcontext() if me.position else turns.writing():
                    if not link_unchanged(trainee, me, loaded, shelf.folder / INITIAL):
                        shelf.write_initial()
            except OSError:
                if me.position == 0:
                    turns.give_up()
                raise
            content = at_first_rank(me.position, lambda: _claim(file, own))
            if new and _decoded(file, content).folder != own.folder:
                for unused in shelf.folder.glob(f"{INITIAL}*"):
                    delete(unused)
                with contextlib.suppress(OSError):  # another replica with the same state may be using it
                    shelf.folder.rmdir()
    except OSError as error:
        say(f"replica {me.replica} cannot share its initial state, so all replicas need one seed: {error}")
        return False
    claim = _decoded(file, content)
    if claim.folder == own.folder:
        return False
    path = checkpoints / claim.folder / INITIAL
    try:
        load_tensors(trainee, path, me.position, me.ranks)
    except BadCheckpoint as error:
        raise ConfigError(f"replica {me.replica} needs the job's initial state: restore {error}") from None
    if me.position == 0:
        inform(f"replica {me.replica} takes the job's initial state, made by replica {claim.replica}: {path}")
    return True


def is_stored(me: Environment, shelf: TorchShelf) -> bool:
    """Return whether ``shelf`` is known to hold the initial state, which then need not be copied for a save.
    All ranks of the replica must call it."""
    try:
        return at_first_rank(
            me.position, lambda: within(JOIN_S, lambda: is_published(shelf.folder / INITIAL))
        )
    except OSError, BadCheckpoint:
        return False


def mark_start(starts: Path, me: Environment) -> Path:
    """Create a marker file for this life. Return the path of the file that names the job's initial state,
    which may not exist yet."""
    newest = max((int(path.name) for path in starts.glob("[0-9]*")), default=0)
    life = f"{me.replica}-{me.life}"
    folder = starts / str(newest + (starts / str(newest) / life).exists())
    durable(folder / life)
    return folder / "claim.json"


def _claim(file: Path, own: Claim) -> str:
    """Write the claim ``own`` to ``file`` unless that exists already, and return the file's content."""
    create_once(file, msgspec.json.encode(own))
    return file.read_text()


def _decoded(file: Path, content: str) -> Claim:
    checked_json(content.encode(), FORMAT, file)
    try:
        return msgspec.json.decode(content, type=Claim)
    except msgspec.MsgspecError as error:
        raise ConfigError(
            f"{file} is damaged ({error}): restore it, or delete it if the script seeds"
        ) from None

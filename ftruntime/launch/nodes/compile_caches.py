"""Copies the caches of Inductor and Triton from a host that trains to a spare, so that the spare's first step
need not compile (docs/cluster.md).

The spare asks for a listing, and then for the files that it lacks, piece by piece. A copy may end at any
moment: each file appears whole, and none is replaced. The disk is only touched off the node's loop.
"""

import contextlib
import getpass
import os
import re
import secrets
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Generator, Mapping
from functools import partial
from pathlib import Path
from stat import S_ISREG
from typing import Final

import msgspec

from ftruntime.health.limits import compile_cache_bytes
from ftruntime.observe import inform, say
from ftruntime.wire import Connection, Dial, Endpoint, Frame, Handlers, Listener, Loop, PeerIdentity, decoder

PIECE_BYTES: Final = 4 << 20
MOST_FILES: Final = 100_000  # of a listing
FREE_BYTES: Final = 256 << 20  # are left on the spare's disk
SETTLED_S: Final = 2.0  # a younger file may be unfinished, because compilers write in place
SILENT_S: Final = 30.0  # a source that has not answered for this long is left for the next one
MACHINE_CODE: Final = (".so", ".o", ".gch", ".pch")  # is compiled for the features of one model of CPU
UNFINISHED: Final = ".copy-"  # begins the name of a file that is being copied


class ListFiles(msgspec.Struct, frozen=True, tag=True):
    most_bytes: int
    cpu: str


class ReadPiece(msgspec.Struct, frozen=True, tag=True):
    name: str
    offset: int


class CacheAnswer(msgspec.Struct, frozen=True, tag=True):
    """The names and sizes of files, or a piece of one file. A piece is empty if the file is gone."""

    files: list[tuple[str, int]] = []
    piece: bytes = b""


Copy = Generator[ListFiles | ReadPiece, CacheAnswer]
_decode_request, _decode_answer = decoder(ListFiles, ReadPiece), decoder(CacheAnswer)


def cache_folders(variables: Mapping[str, str] = os.environ) -> dict[str, Path]:
    """Return the folders in which the ranks of this host cache what they compile."""
    try:
        user = re.sub(r'[\\/:*?"<>|]', "_", getpass.getuser())
    except KeyError, OSError:
        user = f"uid_{os.getuid()}"
    default = Path(tempfile.gettempdir(), f"torchinductor_{user}")
    triton_home = variables.get("TRITON_HOME") or os.path.expanduser("~")
    return {
        "inductor": Path(variables.get("TORCHINDUCTOR_CACHE_DIR") or default),
        "headers": default / "precompiled_headers",  # they ignore that variable
        "triton": Path(variables.get("TRITON_CACHE_DIR") or Path(triton_home, ".triton", "cache")),
    }


class CompileCaches:
    """Serves this host's ``folders`` to the job's other nodes at ``address``, and copies theirs."""

    def __init__(
        self, loop: Loop, address: str, key: bytes, who: PeerIdentity, folders: dict[str, Path]
    ) -> None:
        self._loop, self._key, self._who, self._folders = loop, key, who, folders
        self._limit = self._room = compile_cache_bytes()
        self._cpu = _cpu_model()
        self._source: Connection | None = None
        self._answered_at = 0.0
        self._said = ""
        self._listener = Listener(loop, address, 0, key, lambda: who, _decode_request, self._serve)
        self.endpoint = self._listener.endpoint

    def close(self) -> None:
        self._listener.close()
        if self._source is not None:
            self._source.close()

    # -- the host that trains ------------------------------------------------------------------

    def _serve(self, spare: Connection, who: PeerIdentity) -> Handlers:
        return Handlers(lambda request, _: self._reply(spare, partial(self._answer, request)))

    def _answer(self, request: ListFiles | ReadPiece) -> CacheAnswer:
        if isinstance(request, ListFiles):
            return CacheAnswer(files=self._listing(request))
        with contextlib.suppress(OSError), self._path(request.name).open("rb") as file:
            file.seek(request.offset)
            return CacheAnswer(piece=file.read(PIECE_BYTES))
        return CacheAnswer()

    def _listing(self, request: ListFiles) -> list[tuple[str, int]]:
        """List the newest folders that fit. Triton fails on a group file whose kernel is missing, so a folder
        is listed whole, with such files last."""
        settled = time.time() - SETTLED_S
        found: dict[str, tuple[float, list[tuple[str, int]]]] = {}
        for cache, root in self._folders.items():
            for folder, _, names in os.walk(root):
                files, newest = [], 0.0
                for name in sorted(names, key=lambda name: name.startswith("__grp__")):
                    path = Path(folder, name)
                    if name.startswith(UNFINISHED) or not os.access(path, os.R_OK):
                        continue
                    if request.cpu != self._cpu and name.endswith(MACHINE_CODE):
                        continue
                    with contextlib.suppress(OSError):
                        stat = path.lstat()
                        if S_ISREG(stat.st_mode) and stat.st_size and stat.st_mtime < settled:
                            files.append((f"{cache}/{path.relative_to(root)}", stat.st_size))
                            newest = max(newest, stat.st_mtime)
                found.setdefault(folder, (newest, files))  # one cache may lie within another
        listing: list[tuple[str, int]] = []
        room = request.most_bytes
        for _, files in sorted(found.values(), reverse=True):
            size = sum(size for _, size in files)
            if size <= room and len(listing) + len(files) <= MOST_FILES:
                listing += files
                room -= size
        return listing

    # -- the spare -----------------------------------------------------------------------------

    def copy_from(self, source: Endpoint) -> None:
        """Copy what ``source`` has and this host lacks, unless another copy is making progress."""
        if self._source is not None and self._source.open and self._loop.now() < self._answered_at + SILENT_S:
            return
        failed = partial(self._warn, source)
        Dial(self._loop, source, self._key, self._who, _decode_answer, partial(self._begin, source), failed)

    def _begin(self, source: Endpoint, connection: Connection, who: PeerIdentity) -> Handlers:
        if self._source is not None:
            self._source.lose("another copy has begun")
        self._source, self._answered_at = connection, self._loop.now()
        copy, is_running = self._copy(source), threading.Lock()

        def resume(answer: CacheAnswer) -> ListFiles | ReadPiece:
            with is_running:
                return copy.send(answer)

        def abandon() -> None:
            """Delete the unfinished file, which would stay until a garbage collection."""
            with is_running, contextlib.suppress(OSError):
                copy.close()

        def answered(answer: CacheAnswer, payload: object) -> None:
            self._answered_at = self._loop.now()
            self._reply(connection, partial(resume, answer))

        connection.send(Frame(next(copy)))
        return Handlers(
            answered, lambda _: threading.Thread(target=abandon, name="ft-caches", daemon=True).start()
        )

    def _copy(self, source: Endpoint) -> Copy:
        listing = yield ListFiles(self._limit, self._cpu)
        room = self._room
        try:
            for name, size in listing.files:
                if not self._path(name).exists():
                    yield from self._copy_file(name, size)
        except OSError as error:
            self._warn(source, str(error))
        if copied := room - self._room:
            inform(f"this host has copied {copied / 1e6:.1f} MB of compile caches from {source.host}")

    def _copy_file(self, name: str, size: int) -> Copy:
        if size > self._room:
            raise OSError(f"this host has taken {self._limit / 1e6:g} MB; raise FTHSDP_COMPILE_CACHE_MB")
        path = self._path(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        # Inductor tries to load every file in the folder of an entry.
        unfinished = self._folders[name.partition("/")[0]] / f"{UNFINISHED}{secrets.token_hex(4)}"
        if shutil.disk_usage(path.parent).free < size + FREE_BYTES:
            raise OSError(f"the disk of {unfinished.parent} is nearly full")
        try:
            with unfinished.open("wb") as file:
                while file.tell() < size and (piece := (yield ReadPiece(name, file.tell())).piece):
                    file.write(piece)
                if file.tell() != size:
                    raise OSError(f"{name} has changed there")
            unfinished.rename(path)
            self._room -= size
        finally:
            unfinished.unlink(missing_ok=True)

    def _warn(self, source: Endpoint, problem: str) -> None:
        if problem != self._said:
            self._said = problem
            say(f"the compile caches of {source.host} are not copied in full: {problem}")

    # -- both ----------------------------------------------------------------------------------

    def _path(self, name: str) -> Path:
        cache, _, inner = name.partition("/")
        if cache not in self._folders or {"", ".."} & set(inner.split("/")):
            raise OSError(f"{name!r} lies in no cache")
        path = Path(os.path.realpath(self._folders[cache]), inner)
        if os.path.realpath(path) != str(path):
            raise OSError(f"{name!r} leads through a symbolic link")
        return path

    def _reply(self, connection: Connection, make: Callable[[], msgspec.Struct]) -> None:
        """Send the message that ``make`` returns on another thread. If there is none, hang up."""

        def work() -> None:
            try:
                self._loop.call(partial(connection.send, Frame(make())))
            except StopIteration, ValueError:  # the copy is over, or a file's name cannot be encoded
                self._loop.call(connection.close)

        threading.Thread(target=work, name="ft-caches", daemon=True).start()


def _cpu_model() -> str:
    with contextlib.suppress(OSError):
        models = re.findall(r"^(?:model name|CPU part).*", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
        return min(models, default="")
    return ""

"""Carries the settings of a process in its replica's record, so that any process can learn those of the job.

The head has only their digest, because every commit rewrites it. A description is a compressed JSON object.
Its key ``config`` holds the ``JobConfig``, its key ``script`` may hold further settings as text, and its key
``program`` a ``Program``. The Trainer stores the whole of ``checkpoints.runs.Run`` there.
"""

import re
import zlib
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from .config import setting_of
from .redaction import digested
from .setting import Scope

SHOWN: Final = 60  # characters of a value
LAYOUT: Final = "the layout"  # the setting that says which part of each tensor lies at which rank
NAMED: Final = 3  # files or buffers in a message
CHOSEN_SEED: Final = 100_000  # a larger seed may come from the clock or from the system
SYSTEM_SEED: Final = 1 << 40  # the system's seeds have 53 bits or more
# Replicas of one job may each have their own value of such an option.
OWN_OPTION: Final = re.compile(
    r"((?:^|[-_. ])(?:seed|rank|replica|(?:replica|log|out|output).?(?:id|dir))[= ])\S+"
)


class Program(msgspec.Struct, frozen=True):
    """Describes a script: its code, its arguments, and what it makes before it loads any state.

    arguments:  its command line, with digests for the values; earlier releases stored the values
    versions:   the versions of Python and of the imported libraries, and the kind of processor
    seed:       the seed of torch's generator, which is random unless the script has set it
    draws:      a digest of that generator's state once the model is made
    data:       digests of some samples, by names that mean the same samples in every process
    files:      digests of its own source files, and of the files of settings that its arguments name
    constants:  digests of the buffers that are in no state_dict, such as rotary frequencies
    weights:    a digest of sampled elements of the initial parameters
    main:       the name of the file that was started
    variables:  digests of the environment variables that its source files name
    tensors:    the type, shape and placement of the state's tensors; names that differ only in numbers share
                an entry
    parts:      the names of the tensors in each part of a gradient's sketch (``proof.py``)
    order:      a digest of the size, order and seed of the data
    own_data:   whether its own code makes the samples, and so may augment them differently in each replica
    inputs:     digests of what else tells experiments apart, but may differ between replicas: other files of
                settings that it uses, and the variables that it names, including seeds and paths
    """

    arguments: str = ""
    versions: dict[str, str] = {}
    seed: int = 0
    draws: str = ""
    data: dict[str, str] = {}
    files: dict[str, str] = {}
    constants: dict[str, str] = {}
    weights: str = ""
    main: str = ""
    variables: dict[str, str] = {}
    tensors: dict[str, str] = {}
    parts: tuple[str, ...] = ()
    order: str = ""
    own_data: bool = False
    inputs: dict[str, str] = {}

    def edits(self, of_job: Program) -> list[str]:
        """Return a phrase for each way in which the code and arguments differ from the job's, ``of_job``."""
        found = []
        if self.main and of_job.main and self.main != of_job.main:
            found.append(f"the script is {self.main} and was {of_job.main}")
        if files := differing(self.files, of_job.files):
            found.append(f"{some(files)} {'has' if len(files) == 1 else 'have'} changed")
        own = digested(self.arguments).split()
        theirs = digested(of_job.arguments).split()
        if own != theirs:
            now, before = _unshared(own, theirs), _unshared(theirs, own)
            change = f"have {now} in place of {before}" if now and before else f"also have {now}"
            found.append(f"the arguments {change}" if now else f"the arguments lack {before}")
        return found

    def upgrades(self, of_job: Program) -> list[str]:
        """Return a phrase for each of the first few libraries whose version differs from the job's."""
        names = differing(self.versions, of_job.versions)[:NAMED]
        return [f"{name} is {self.versions[name]} and was {of_job.versions[name]}" for name in names]

    def surroundings(self, of_job: Program) -> list[str]:
        """Return phrases for the libraries and environment variables that differ from the job's."""
        names = differing(self.variables, of_job.variables)[:NAMED]
        return self.upgrades(of_job) + [f"the variable {name} has another value" for name in names]

    def other_tensor(self, of_job: Program) -> str:
        """Describe the first tensor whose type, shape or placement differs from the job's, as a clause ",
        since ..." for a message. Return "" if no tensor differs."""
        for name in differing(self.tensors, of_job.tensors):
            return f", since {name} is {self.tensors[name]}, and was {of_job.tensors[name]}"
        return ""


class _Described(msgspec.Struct):
    script: dict[str, str] | None = None
    program: Program | None = None


class Differences(NamedTuple):
    """Lists how the scripts, data and environments of two replicas differ.

    conflicts:     differences in layout or data, with which no life may join, whatever it computes
    samples:       differences in data that the script makes; a conflict unless results depend on the replica
    edits:         differences in code or arguments, which may leave the computation as it is
    surroundings:  differences in libraries or environment variables
    is_known:      whether both descriptions contain a ``Program``
    """

    conflicts: Sequence[str] = ()
    samples: Sequence[str] = ()
    edits: Sequence[str] = ()
    surroundings: Sequence[str] = ()
    is_known: bool = False

    @property
    def is_same(self) -> bool:
        return not (self.conflicts or self.edits)


@lru_cache(maxsize=256)
def compared(own: bytes, theirs: bytes) -> Differences:
    """Return how two replicas' descriptions differ. An entry that only one of them has is ignored."""
    here = _decoded(own)
    there = _decoded(theirs)
    program = here.program
    of_job = there.program
    if program is None or of_job is None:
        return Differences()
    conflicts: list[str] = []
    samples: list[str] = []
    if names := differing(program.data, of_job.data):
        (samples if program.own_data else conflicts).append(f"{names[0]} has other content")
    if here.script and there.script and LAYOUT in differing(here.script, there.script):
        layouts = f"{here.script[LAYOUT]} here and {there.script[LAYOUT]} in the job"
        conflicts.append(f"{LAYOUT} is {layouts}{program.other_tensor(of_job)}")
    edits = _without_own_options(program).edits(_without_own_options(of_job))
    return Differences(conflicts, samples, edits, program.surroundings(of_job), is_known=True)


def _without_own_options(program: Program) -> Program:
    return msgspec.structs.replace(program, arguments=OWN_OPTION.sub(r"\1*", digested(program.arguments)))


def part_name(description: bytes, part: int) -> str:
    """Return " in NAME", naming the tensors in group ``part`` of a gradient fingerprint; "" if unknown."""
    names = (_decoded(description).program or Program()).parts
    return f" in {names[part]}" if part < len(names) else ""


def _decoded(description: bytes) -> _Described:
    return msgspec.json.decode(unpacked(description), type=_Described) if description else _Described()


def differing(own: Mapping[str, str], theirs: Mapping[str, str]) -> list[str]:
    """Return the names whose values differ. A name that only one of the mappings has is ignored."""
    return [name for name, value in own.items() if theirs.get(name, value) != value]


def some(names: list[str]) -> str:
    """Return the first few of ``names`` as text."""
    more = f" and {len(names) - NAMED} more" if len(names) > NAMED else ""
    return ", ".join(names[:NAMED]) + more


def _unshared(words: list[str], others: list[str]) -> str:
    """Return the command line ``words``, quoted, from the first word that differs from ``others``. If an
    option such as ``--lr`` precedes that word, the option is included."""
    pairs = enumerate(zip(words, others, strict=False))
    first = next((at for at, (one, other) in pairs if one != other), min(len(words), len(others)))
    if first and words[first - 1].startswith("-"):
        first -= 1
    return repr(_shown(" ".join(words[first:]))) if words[first:] else ""


def packed(settings: object) -> bytes:
    return zlib.compress(msgspec.json.encode(settings))


def unpacked(description: bytes) -> bytes:
    """Return the JSON text of ``description``."""
    return zlib.decompress(description)


@lru_cache(maxsize=256)
def differences(own: bytes, of_job: bytes, only_unhashed: bool = False) -> str:
    """Return a text that names each setting that must be equal and differs between the two descriptions, or
    "". ``only_unhashed`` limits it to those that equal digests do not vouch for."""
    theirs = dict(_settings(of_job))
    found = {}
    for name, value in _settings(own):
        setting = setting_of(name)
        counts = setting.unhashed if only_unhashed else setting.scope is not Scope.OWN
        # None leaves the choice to the job, as at a host without a folder of checkpoints.
        is_open = value is None or theirs.get(name) is None
        if counts and not is_open and theirs[name] != value and name != "initial_digest":
            values = f"{_shown(value)} here and {_shown(theirs[name])} in the job"
            found[name] = f"{setting.argument or name} is {values}"
    return ", ".join([text for name, text in found.items() if not setting_of(name).follows] or found.values())


def _settings(description: bytes) -> Iterator[tuple[str, Any]]:
    content = msgspec.json.decode(unpacked(description))
    for name, value in {**content["config"], **(content.get("script") or {})}.items():
        if isinstance(value, dict):
            yield from ((f"{name}.{key}", inner) for key, inner in value.items())
        else:
            yield name, value


def _shown(value: object) -> str:
    text = str(value)
    return text if len(text) <= SHOWN else f"{text[:SHOWN]}..."

"""Defines the kinds and fields of the entries of an event log, and rejects malformed entries.

The checker works on raw entries (lists) where it must be fast; this file says what each number in
one of them means, and turns an entry into a typed view for messages and for validation. An entry
is ``[kind, t, ...fields]`` with ``t`` in seconds. Source: the event log's schema, version 1.
"""

from typing import Annotated, Any

import msgspec

Entry = list[Any]
Member = tuple[int, int]  # (replica, incarnation)
Range = tuple[int, int, int]  # (stream, start, count)
Gradient = int | list[float]  # one bucket: a digest, or a small tensor logged whole
WORK = ("computed", "reused", "applied", "dropped")  # entries of one rank about one round


class BadEntry(ValueError):
    """An entry that is not of the schema. The message names the entry's number, kind and mistake."""


class Config(msgspec.Struct, frozen=True):
    """Holds the settings of a run, which are the first entry of its log. Times are in seconds.

    hang_bound_s: the time within which a replica with a hanging rank must be ended
    calm_bound_s: how much longer than twice the usual time an undisturbed step may take, and how long a
                  contributor may take to start computing or to vote no
                  (None for either: the run promises no such bound)
    untimed_s: how much longer than usual a round may stay open until a replica has timed its steps
    stream_ends: the number of samples in each stream, if the data has an end
    positions: in a folded run, the positions that are run
    loaders: in a dry run, the positions that have a data loader; the others log the samples dealt to them
    origin_step, origin_ledger: the steps and samples that the initial state was already trained on, if any
    on_unreadable: "wait" if the job promises to wait for a checkpoint that nobody can read
    rollback_grace_s: how long a rollback waits for a silent replica, if the log may lack faults
    timed: whether differences between times are real durations; if not, times only order the entries
    journal_ends: (replica, incarnation, position, last round) of each journal that may have lost its end
    unstored_rounds: the first and the last round of each span that the store's log has lost
    wire_dtype: "bfloat16" if the all-reduce rounds large buckets to that type
    """

    replicas: int
    ranks_per_replica: int
    buckets: int
    min_replicas: int
    streams: int
    samples_per_step: int
    seed: int
    fidelity: str
    lineage_root: str
    convergence_bound_s: float
    progress_bound_s: float
    stall_bound_s: float
    divisor: str
    lr_scaling: str
    schema: int = 1
    max_stream_lag: int = 0
    catch_up: str = "tap"
    store_epoch: int = 0
    hang_bound_s: float | None = None
    calm_bound_s: float | None = None
    untimed_s: float = 0.0
    stream_ends: list[int] = []
    positions: list[int] | None = None
    batch: str = "elastic"
    origin_step: int = 0
    origin_ledger: list[int] | None = None
    timed: bool = True
    on_unreadable: str = "skip"
    rollback_grace_s: float | None = None
    loaders: list[int] | None = None
    journal_ends: list[tuple[int, int, int, int]] = []
    unstored_rounds: list[tuple[int, int]] = []
    wire_dtype: str = "same"


class Closed(msgspec.Struct, frozen=True):
    """Says how the previously open round ended: ``outcome`` is "committed" or "closed"."""

    round: int
    outcome: str
    step_after: int | None = None
    lineage_after: str | None = None


class Plan(msgspec.Struct, frozen=True):
    """Holds a round's plan as logged. ``contributors[i]`` trains the sample ranges ``ranges[i]``.

    ``catchers`` has (replica, incarnation, step to fetch or -1, donor replicas) for each catcher. ``skips``
    has the samples beyond ``base_ledger`` that an operator has told the job to skip.
    """

    kind: str
    base_step: int
    base_lineage: str
    base_ledger: list[int]
    contributors: list[Member]
    ranges: list[list[Range]]
    catchers: list[tuple[int, int, int, list[Any]]]
    divisor: int
    lr_factor: float
    reason: str = ""
    skips: list[Range] = []


class Rollback(msgspec.Struct, frozen=True):
    """Describes a rollback of the chain of commits to an earlier step.

    live:     (replica, incarnation, step, lineage) of each replica's record that the decision used
    ordered:  an operator chose the target
    """

    to_step: int
    to_lineage: str
    lost_steps: int | list[int]
    from_step: int
    live: list[tuple[int, int, int, str]]
    source: str = "live"
    ordered: bool = False


class _Entry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    t: float


class OfLife(_Entry, frozen=True):
    replica: int
    incarnation: int


class OfRank(OfLife, frozen=True):
    position: int


class Meta(_Entry, frozen=True, tag="meta"):
    config: Config


class Start(OfLife, frozen=True, tag="start"):
    reason: str


class Shrunk(OfLife, frozen=True, tag="shrunk"):
    """Logs that a newly registered life of a replica has no GPU for the positions ``missing``.

    speed:       samples per second, relative to a replica that has all its GPUs
    microbatch:  the replica's share of a step is a multiple of this many samples
    eased:       whether measured slowdowns also affect how a constant global batch is split among replicas
    """

    missing: list[int]
    speed: Annotated[float, msgspec.Meta(gt=0, le=1)]
    microbatch: Annotated[int, msgspec.Meta(ge=1)]
    eased: bool


class Grows(OfLife, frozen=True, tag="grows"):
    """Logs that a replica which runs on fewer GPUs was told to restart with more."""


class Crash(OfRank, frozen=True, tag="crash"):
    cause: str


class RankHangs(OfRank, frozen=True, tag="hangs"):
    """Logs that a rank has stopped working, though its process lives. The fault may have been injected long
    before: a rank that is to hang in an all-reduce runs on until its next one."""


class _EndCause(OfLife, frozen=True, tag="cause"):
    """Precedes the exit of a failed life in a launcher's journal. A merged log does not have it."""

    code: str
    may_still_run: bool


class Exit(OfLife, frozen=True, tag="exit"):
    reason: str
    restart: bool


class Fault(_Entry, frozen=True, tag="fault"):
    fault: dict[str, Any]


class Heal(_Entry, frozen=True, tag="heal"):
    fault: dict[str, Any]


class Head(_Entry, frozen=True, tag="head"):
    """Logs that the store has accepted a new head which changes the round or the chain of commits."""

    version: int
    epoch: int
    round: int
    status: str
    by: Member | None
    closed: Closed | None
    plan: Plan | None
    rollback: Rollback | None


class Register(OfLife, frozen=True, tag="register"):
    """Logs that the head has accepted a new life."""


class Fenced(OfLife, frozen=True, tag="fenced"):
    """Logs that the store has refused a write of a life that has a successor."""


class Computed(OfRank, frozen=True, tag="computed"):
    """Logs that a rank has computed gradients, with the state and the samples that it used.

    When a step with a constant batch is retried, the rank may keep its gradients and compute only the
    additional samples. ``ranges`` then lists only those samples, but ``grads`` includes the kept gradients.
    """

    round: int
    base_lineage: str
    state_digest: int
    ranges: list[Range]
    corpus_digest: int
    grads: list[Gradient]


class Reused(OfRank, frozen=True, tag="reused"):
    round: int
    ranges: list[Range]
    grads: list[Gradient]


class Applied(OfRank, frozen=True, tag="applied"):
    """Logs that a rank has applied a round's update, with the summed gradients and both states."""

    round: int
    contributing: bool
    base_lineage: str
    base_digest: int
    reduced: list[Gradient]
    scalars: list[float]
    divisor: int
    lr_factor: float
    step_after: int
    lineage_after: str
    state_digest: int


class Dropped(OfRank, frozen=True, tag="dropped"):
    round: int


class Installed(OfRank, frozen=True, tag="installed"):
    step: int
    lineage: str
    state_digest: int
    source: str


class Initial(OfRank, frozen=True, tag="initial"):
    step: int
    lineage: str
    state_digest: int


class Audited(OfRank, frozen=True, tag="audit"):
    """Logs the layout of a rank's data and state, once in each life of a job that has ``audit=True``.

    samples:    digests of some samples, each under a name that must mean the same sample in every process
    gradients:  for each parameter its name, and the bucket, start and length of its gradient
    parts:      the names of the parts of the state
    """

    samples: dict[str, str]
    gradients: list[tuple[str, int, int, int]]
    parts: list[str]


class Parts(OfRank, frozen=True, tag="parts"):
    """Logs a separate digest for each named part of a rank's state, so that a mismatch can be located. The
    rank's next log entry reports that state as a whole."""

    lineage: str
    digests: list[int]


class Samples(OfRank, frozen=True, tag="samples"):
    """Logs which batches of iterable data a rank read for its next gradients, if ``audit=True``.

    batches:  for each batch its shard, its number in that shard, its epoch, and a digest of each sample
    """

    batches: list[tuple[int, int, int, list[int]]]


class Fed(OfRank, frozen=True, tag="fed"):
    """Logs the samples that a rank's feed handed out for its next gradients. ``part`` is the rank's
    data-parallel index. ``is_stream`` says that they are only the places that a stream was asked for."""

    part: int
    runs: list[Range]
    is_stream: bool


class Tally(OfRank, frozen=True, tag="tally"):
    """Follows ``fed`` in an audited job. The rank's batches had so many readable ``samples``, or 0 if another
    rank counts them. The job sums that number with its gradients, as this ``element`` of ``bucket``, which
    counts from the end."""

    bucket: int
    element: int
    samples: int


class Placeholder(OfRank, frozen=True, tag="placeholder"):
    """Logs that in this life of a dry run's replica, the ranks without a loader train the model of
    ``exact_training.py``. One rank of each process writes it."""


class Overwritten(_Entry, frozen=True, tag="overwritten"):
    """Logs that the store has accepted a second head of the same version, which ends with ``step``."""

    version: int
    epoch: int
    step: int


class Rebuilt(_Entry, frozen=True, tag="rebuilt"):
    """Stands for the rounds that a store has lost, before the head that the replicas have put back.
    ``states`` has the step and lineage of the commits and checkpoints in that head, in their order."""

    first_round: int
    last_round: int
    states: list[tuple[int, str]]


class Shard(OfRank, frozen=True, tag="shard"):
    """A rank writes its shard of checkpoint ``name``."""

    name: str
    step: int
    lineage: str
    state_digest: int


class Sealed(OfRank, frozen=True, tag="sealed"):
    """A leader has sealed checkpoint ``name``, all of whose shards are written."""

    name: str
    step: int
    lineage: str


class Checkpoint(_Entry, frozen=True, tag="checkpoint"):
    name: str
    step: int
    lineage: str


class Listed(_Entry, frozen=True, tag="listed"):
    """Logs the ``steps`` of the checkpoints that the job's head now lists. ``by`` is the member that changed
    the list, or None if no replica did."""

    steps: list[int]
    by: Member | None


class Resources(OfRank, frozen=True, tag="resources"):
    """Logs a rank's resource counters at ``step``. They are multiplied by ``weight``, the number of identical
    ranks that this emulated rank represents."""

    step: int
    weight: int
    counters: dict[str, int]


class End(_Entry, frozen=True, tag="end"):
    states: list[tuple[int, int, int, str, bool]]
    reason: str


class Refold(_Entry, frozen=True, tag="refold"):
    """Logs that the emulator has changed which rank positions it runs. ``states`` has a row for each running
    replica: (replica, incarnation, step, lineage, [(position, digest) of each newly run position])."""

    positions: list[int]
    counts: list[int]
    states: list[tuple[int, int, int, str, list[tuple[int, int]]]]


class Final(_Entry, frozen=True, tag="final"):
    """Logs that the newest head ends the job, with this step and lineage as its final state."""

    step: int
    lineage: str


class GoesOn(_Entry, frozen=True, tag="goes_on"):
    """Logs that a finished job was extended to step ``until``."""

    until: int


class Over(OfRank, frozen=True, tag="over"):
    """Logs that a rank has exited normally at the end of the job, with this step and lineage."""

    step: int
    lineage: str


class LastFault(_Entry, frozen=True, tag="last_fault"):
    pass


AnyEntry = (
    Meta | Start | Crash | RankHangs | _EndCause | Exit
    | Fault | Heal | Head | Register | Fenced | Computed | Reused
    | Applied | Dropped | Installed | Initial | Shard | Checkpoint | Resources | Refold | Final | GoesOn
    | Over | End | LastFault | Shrunk | Grows | Listed | Audited | Parts | Samples | Fed | Overwritten
    | Rebuilt | Sealed | Tally | Placeholder
)  # fmt: skip

TYPES: dict[str, type[_Entry]] = {str(t.__struct_config__.tag): t for t in AnyEntry.__args__}
ARITY: dict[str, int] = {kind: 1 + len(t.__struct_fields__) for kind, t in TYPES.items()}


def same(one: Any, other: Any) -> bool:
    """Whether two numbers, or nested lists of numbers, are equal. Unlike with ``==``, NaN equals NaN."""
    if one == other:
        return True
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(same, one, other))
    return bool(one != one and other != other)


def typed(entry: Entry, number: int = 0) -> Any:
    """Convert a raw log entry to its struct, or raise BadEntry. ``number`` is its place, counted from 1."""
    if not isinstance(entry, list) or not entry or not isinstance(entry[0], str):
        raise BadEntry(f"entry {number}: not [kind, t, ...] but {str(entry)[:80]}")
    kind = entry[0]
    if kind not in TYPES:
        raise BadEntry(f"entry {number}: unknown kind {kind!r}; known: {', '.join(TYPES)}")
    if len(entry) != ARITY[kind]:
        raise BadEntry(f"entry {number}: a {kind!r} has {ARITY[kind]} fields, this one {len(entry)}")
    try:
        return msgspec.convert(entry, TYPES[kind])
    except msgspec.ValidationError as error:
        raise BadEntry(f"entry {number}: bad {kind!r}: {error}; it is {str(entry)[:120]}") from None

"""The record that each member keeps in the store: what its replica holds now (design 3.2)."""

import enum

import msgspec

from .head import Head
from .ids import Lineage, MemberId, Replica, Round, Step
from .ledger import Ledger
from .plan import Base, Target
from .proof import Proof
from .proximity import Place
from .shrink import ShrunkLayout
from .timing import Pace


class Stance(enum.IntEnum):
    """A member's vote on the open round."""

    RUNNING = 1
    YES = 2
    NO = 3  # advice: it helps to close the round early, and is never taken for absence
    GONE = 4  # no vote: its processes have ended and will not be restarted, so nobody need wait for it


class Held(msgspec.Struct, frozen=True, array_like=True):
    """The state of a replica: the same at every one of its ranks."""

    step: Step
    lineage: Lineage
    ledger: Ledger


def held_at(state: Base) -> Held:
    """Return ``state`` as the ``Held`` value that a replica puts into its record."""
    return Held(state.step, state.lineage, state.ledger)


class Reason(enum.IntEnum):
    """Why the job needs a checkpoint (``saving.py``)."""

    ROUTINE = 1
    EXIT = 2
    END = 3


class Need(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One occasion to save. ``number`` tells occasions apart, and ``turn`` picks the first writer."""

    reason: Reason
    number: int = 0
    turn: int = 0


class SaveStatus(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a member says about its saves (``save_turns.py``).

    writing:  the step that it is saving, until the head lists that. Once ``is_whole``, its ranks are free
    need:     the occasion for which it is ready, or at which it has had ``failures``
    seconds:  how long its last successful save took
    """

    writing: Step | None = None
    need: Need | None = None
    failures: int = 0
    has_given_up: bool = False
    seconds: float = 0.0
    is_whole: bool = False


class Record(msgspec.Struct, frozen=True, array_like=True):
    """One member's published status, keyed by (replica, incarnation) and overwritten in place.

    held:      what the replica holds now, never what it expects
    as_of:     the highest round such that all ranks have applied or dropped every earlier round; merely
               reading a newer head does not raise it
    round:     the round to which the vote ``stance`` applies
    ready:     whether it may contribute: it has warmed up, and is connected to its future neighbours
    accuses:   replicas that this member could not talk to in ``round``; itself, if its gradient is not finite
    fetching:  the state from which a catch-up in progress started; set while there is
               an unfinished fetch, or held gradients that wait to be applied
    unreadable: recorded checkpoints that some rank of this member could not restore
    seen:      the newest head that the member has seen; set only while the store has lost the job's head
    leaving:   it exits as soon as a round is planned without it
    outrun:    how often its catch-up fell too far behind since it last trained
    pace:      how fast it computes and sends, once that is measured
    paused:    its script does other work: it neither trains nor catches up, but still serves its state
    layout:    which GPUs its replica lacks; None if it has all
    growing:   it restarts with more GPUs as soon as a round is planned without it
    unsaved:   not 0 if it can save no more, because a rank may have exited
    stalled:   a dropped round whose gradients one of its ranks is still computing; 0 if there is none
    description: the settings of its process (``description.py``); empty in an emulation
    lagging:   it catches up too slowly, so commits wait until its ``stance`` is yes (``tap_lag.py``,
               ``replay_lag.py``)
    done:      its script has left its loop or hangs, so it stays ``paused`` until it exits
    proof:     its status in the gradient test for new replicas (``admission.py``); None if that is off
    readers:   the data streams of other replicas that it can train without a seek; None if it can train all
    awaited:   the job should not train without it: it is ``paused`` and others would have to seek its data,
               or it is fetching the state and has no room for more sums
    place:     where its replica lies in the network (``proximity.py``); empty if that is unknown
    saving:    its part in the job's saves
    step_s:    how long its steps take; 0 if they are short, None until that is known (``step_time.py``)
    bucket_order: the ``Plan.bucket_order`` that suits its backward pass, if it has seen one
    """

    member: MemberId
    held: Held
    as_of: Round
    round: Round
    stance: Stance
    ready: bool
    accuses: tuple[Replica, ...] = ()
    fetching: Target | None = None
    unreadable: tuple[str, ...] = ()
    seen: Head | None = None
    leaving: bool = False
    outrun: int = 0
    pace: Pace | None = None
    paused: bool = False
    layout: ShrunkLayout | None = None
    growing: bool = False
    unsaved: int = 0
    stalled: Round = 0
    description: bytes = b""
    lagging: bool = False
    done: bool = False
    proof: Proof | None = None
    readers: tuple[int, ...] | None = None
    awaited: bool = False
    place: Place = ()
    saving: SaveStatus = SaveStatus()
    step_s: float | None = 0.0
    bucket_order: tuple[int, ...] | None = None

    def holds(self, lineage: Lineage) -> bool:
        return self.held.lineage == lineage


def gone(member: MemberId) -> Record:
    """Return the record that says that ``member`` has ended for good. It holds no state."""
    return Record(member, Held(0, "", ()), 0, 0, Stance.GONE, ready=False, leaving=True)

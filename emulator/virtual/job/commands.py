"""Messages between a job's coordinator (the hub) and the emulated hosts that run its ranks.

The hub runs the consensus store and the launchers, and triggers faults that are scheduled for a phase of a
step. Every message has a latency, which lets parallel workers run ahead of each other. The latency also
applies within one process, so that the trace does not depend on the number of workers.
"""

import msgspec

from faultinject import AnyFault
from ftruntime.protocol.ids import Incarnation, Position, Replica, Step
from ftruntime.protocol.shrink import ShrunkLayout

COMMAND_S = 1e-3  # from the hub to a host
SEES_DEATH_S = 0.05  # until the launcher's wait on its processes returns

Life = tuple[Replica, int]  # a replica, and how often it was started before


class HubMessage(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The base class of messages between the job's coordinator (the hub) and its emulated hosts."""


# -- from the hub to all hosts ------------------------------------------------------------------------


class Start(HubMessage, frozen=True, array_like=True, tag=True):
    """Tells hosts to start the replica incarnation ``life``, whose warm-up step takes ``warm_up_s``.

    hang:           positions whose processes hang as soon as they have started
    misconfigured:  whether it starts with another configuration than the job's
    layout:         its shrunk layout, if it lacks GPUs
    other_program:  whether its results differ from the job's
    """

    life: Life
    warm_up_s: float
    hang: tuple[Position, ...] = ()
    misconfigured: bool = False
    layout: ShrunkLayout | None = None
    other_program: bool = False


class End(HubMessage, frozen=True, array_like=True, tag=True):
    """End those processes of ``life`` that still run."""

    life: Life


class Inject(HubMessage, frozen=True, array_like=True, tag=True):
    """Tells hosts to inject ``faults``, because the job has reached the phase or point that triggers them."""

    faults: tuple[AnyFault, ...]


class Detach(HubMessage, frozen=True, array_like=True, tag=True):
    """Treat the processes of ``replica`` as dead, although they keep running."""

    replica: Replica


class AskToLeave(HubMessage, frozen=True, array_like=True, tag=True):
    """Ask the replica of ``life`` to leave the job, as an operator does, or a scheduler by ``sigterm``."""

    life: Life
    sigterm: bool = False


class AskToGrow(HubMessage, frozen=True, array_like=True, tag=True):
    """Ask the shrunk replica of ``life`` to restart with more GPUs."""

    life: Life


class Forget(HubMessage, frozen=True, array_like=True, tag=True):
    """Delete the checkpoints that are not ``recorded`` and are older than step ``oldest``."""

    recorded: tuple[str, ...]
    oldest: Step


# -- from a host to the hub -----------------------------------------------------------------------------


class Died(HubMessage, frozen=True, array_like=True, tag=True):
    """The process of ``life`` at ``position`` died."""

    life: Life
    position: Position


class Left(HubMessage, frozen=True, array_like=True, tag=True):
    """Reports that a process has exited by itself, because it was fenced or its replica is broken.
    ``restart`` says whether it asks to be restarted."""

    life: Life
    position: Position
    incarnation: Incarnation
    reason: str
    restart: bool


class Frozen(HubMessage, frozen=True, array_like=True, tag=True):
    """Reports that the heartbeat of a process has stopped, or that it is back."""

    life: Life
    position: Position
    is_frozen: bool


class _Starved(HubMessage, frozen=True, array_like=True, tag=True):
    """Reports that a process waits for its loader, so that its heartbeat shows no advance ``until`` then."""

    life: Life
    position: Position
    until: float


Command = Start | End | Inject | Detach | AskToLeave | AskToGrow | Forget
Report = Died | Left | Frozen | _Starved

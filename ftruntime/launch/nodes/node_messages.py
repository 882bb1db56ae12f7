"""Messages between a launcher and its nodes. Each carries the sender's whole state, so a lost message is made
up for by the next one."""

from typing import Final, Literal

import msgspec

from ftruntime.health.heartbeat import Vitals
from ftruntime.health.step_count import StepCount
from ftruntime.launch.hosts import Assignment, RankExit
from ftruntime.launch.ranks.local_ranks import JobSpec
from ftruntime.launch.rules.placement import Place
from ftruntime.observe._uncheckable import Loss
from ftruntime.protocol.ids import Position
from ftruntime.wire import Endpoint

HEARTBEAT_S: Final = 1.0
Action = Literal["run", "notice", "interrupt", "kill"]


class NodeReport(msgspec.Struct, frozen=True, tag=True):
    """A node's state, which it sends to the launcher at each change and as a heartbeat.

    name:     identifies the node; it differs for each start of the node's process
    meeting:  where the node will serve the TCPStore if its next assignment includes rank 0
    pids:     the process ids of the ranks that are alive
    exits:    how the other ranks of the assignment ended, earliest first
    leaving:  whether the node has received a termination notice
    computes: whether the processes of the assignment have worked lately
    place:    where the host stands in the network
    unfit:    why the host has failed its last check, or ""
    caches:   where the node serves its compile caches, if it does
    steps:    the optimizer steps of the assignment's ranks, if their script has no Trainer
    node_rank, shared:  what the node's torchrun line says (``Torchrun``), if it has one
    vitals:   whether the ranks of the assignment advance
    own_folder:  where its ranks keep their files, if it does not see the launcher's folder
    config:   the ``job.json`` that they have written there
    gpus:     those that the node sees, by names that are unique on its machine
    """

    name: str
    meeting: Endpoint
    assignment: Assignment | None
    pids: dict[Position, int]
    exits: tuple[RankExit, ...]
    leaving: bool
    computes: bool = False
    place: Place = ()
    unfit: str = ""
    caches: Endpoint | None = None
    node_rank: int | None = None
    shared: str = ""
    own_folder: str = ""
    config: bytes = b""
    gpus: tuple[str, ...] = ()
    # These change in every second, and must stay last (``_report_reader.py``).
    steps: StepCount = StepCount()
    vitals: Vitals = Vitals()


class NodeOrder(msgspec.Struct, frozen=True, tag=True):
    """Tells a node which ranks to run, and whether to end them.

    store_port:  the port of the store on the launcher's host, or 0 if the store is elsewhere
    assignment:  the ranks to run, or None for a spare
    signal:      the one that the action "interrupt" sends
    stops:       how often the ranks were found to hang, and told to save
    loss:        why the job cannot be checked, for a node that does not see that in the launcher's folder
    """

    job: JobSpec
    store_port: int
    assignment: Assignment | None
    action: Action
    signal: int = 0
    stops: int = 0
    loss: Loss | None = None


class CopyCaches(msgspec.Struct, frozen=True, tag=True):
    """Tells a spare to copy the compile caches of a host that trains. It is sent again and again."""

    source: Endpoint


class JobOver(msgspec.Struct, frozen=True, tag=True):
    """Tells a node that the job has ended and that it must exit with ``status``, or why it is refused."""

    status: int
    refusal: str = ""

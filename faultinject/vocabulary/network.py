"""Faults of the network. They hit what a target sends, or what passes between two ranks or groups.

Connections are reliable, as RDMA queue pairs and TCP are: what is lost is sent again, and on one link order
is kept. What a fault can do to the runtime is therefore to delay messages, to break connections, and to
let messages of different links overtake each other.
"""

from .base import PLACES, AtPlace, Fault, Group, Link


class Partition(Fault, frozen=True, kw_only=True, tag="partition"):
    """Messages between different groups are lost for a time. A party that is in no group reaches all.

    With ``link``, the messages between its two ranks are lost instead. With ``building``, that building's
    replicas are cut off from everything outside it, including the store. With ``one_way``, only messages from
    the first side are lost: the first of two groups, the link's first rank, or the building.
    """

    ONE_OF = ("groups", "link", "building")

    groups: tuple[Group, ...] | None = None
    link: Link | None = None
    building: int | None = None
    one_way: bool = False
    duration: float


class LinkFlap(AtPlace, frozen=True, kw_only=True, tag="link_flap"):
    """Links are down. Transfers over them fail with retries exceeded."""

    ONE_OF = (*PLACES, "link")

    link: Link | None = None
    duration: float


class MessageFault(AtPlace, frozen=True, kw_only=True):
    """The base of faults that hit messages: from one target, over one link, or between groups of replicas."""

    ONE_OF = (*PLACES, "link", "groups")

    link: Link | None = None
    groups: tuple[Group, ...] | None = None
    duration: float


class MessageLoss(MessageFault, frozen=True, kw_only=True, tag="message_loss"):
    """A ``share`` of messages is lost and retransmitted. Each loss costs a timeout; seven in a row break the
    connection."""

    share: float


class MessageDelay(MessageFault, frozen=True, kw_only=True, tag="message_delay"):
    """Every message takes ``seconds`` longer. A connection on which one is late by 15 s is reset."""

    seconds: float


class MessageReorder(MessageFault, frozen=True, kw_only=True, tag="message_reorder"):
    """Messages are delayed at random by up to ``seconds``. Those of different links overtake each other; one
    link keeps its order."""

    seconds: float


class MessageDuplicate(MessageFault, frozen=True, kw_only=True, tag="message_duplicate"):
    """A ``share`` of messages between replicas arrives twice. The copy follows the original directly."""

    share: float


class BandwidthLoss(MessageFault, frozen=True, kw_only=True, tag="bandwidth_loss"):
    """Bandwidth is divided by ``factor``."""

    factor: float

"""Launcher faults and operator actions."""

from .base import Fault


class LauncherDelay(Fault, frozen=True, kw_only=True, tag="launcher_delay"):
    """The next restart begins ``seconds`` late."""

    replica: int
    seconds: float


class LauncherEarly(Fault, frozen=True, kw_only=True, tag="launcher_early"):
    """The launcher starts a healthy replica a second time. The earlier incarnation must be fenced."""

    replica: int


class LauncherTwice(Fault, frozen=True, kw_only=True, tag="launcher_twice"):
    """The next restart starts the replica twice, ``seconds`` apart."""

    replica: int
    seconds: float


class LauncherDown(Fault, frozen=True, kw_only=True, tag="launcher_down"):
    """The launcher neither notices deaths nor restarts."""

    replica: int
    duration: float


class Drain(Fault, frozen=True, kw_only=True, tag="drain"):
    """The replica leaves between two steps, and restarts after ``duration``. No round fails.

    sigterm: in the emulator, it is preempted rather than asked by an operator, so it leaves even if it is the
        last, after a checkpoint. The crash test always sends SIGTERM.
    """

    replica: int
    duration: float
    sigterm: bool = False


class ScaleDown(Fault, frozen=True, kw_only=True, tag="scale_down"):
    """The replica leaves between two steps, permanently."""

    replica: int


class ScaleUp(Fault, frozen=True, kw_only=True, tag="scale_up"):
    """The operator adds a removed replica again. This also cancels a removal that is pending."""

    replica: int


class ConfigChanged(Fault, frozen=True, kw_only=True, tag="config_changed"):
    """The operator restarts one replica with another configuration. The job refuses it (job fatal, design
    3.4), and after ``duration`` the operator starts it with the right one."""

    replica: int
    duration: float


class OtherProgram(Fault, frozen=True, kw_only=True, tag="other_program"):
    """One replica is restarted, and for ``duration`` its new processes compute other gradients.

    The job must admit none of them (design 3.13). An emulation with this fault sets ``prove`` by default.
    """

    replica: int
    duration: float

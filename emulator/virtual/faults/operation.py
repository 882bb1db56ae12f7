"""Injects launcher faults and operator actions."""

from faultinject import vocabulary as v

from .injector import Injector


def launcher_delay(i: Injector, fault: v.LauncherDelay, now: float) -> None:
    i.hub.launcher.delay(fault.replica, fault.seconds)


def launcher_early(i: Injector, fault: v.LauncherEarly, now: float) -> None:
    if i.hub.launcher.runs(fault.replica):
        i.hub.launcher.start_beside(fault.replica, now)


def launcher_twice(i: Injector, fault: v.LauncherTwice, now: float) -> None:
    i.hub.launcher.twice(fault.replica, fault.seconds)


def launcher_down(i: Injector, fault: v.LauncherDown, now: float) -> None:
    i.hub.launcher.stop_looking(fault.replica, now + fault.duration)
    i.later(fault.duration, fault)


def drain(i: Injector, fault: v.Drain, now: float) -> None:
    if i.hub.launcher.runs(fault.replica):
        i.hub.launcher.delay(fault.replica, fault.duration)
        i.hub.launcher.ask_to_leave(fault.replica, now, fault.sigterm)
    i.later(fault.duration, fault)


def scale_down(i: Injector, fault: v.ScaleDown, now: float) -> None:
    i.hub.launcher.give_up(fault.replica)
    if i.hub.launcher.runs(fault.replica):
        i.hub.launcher.ask_to_leave(fault.replica, now)


def scale_up(i: Injector, fault: v.ScaleUp, now: float) -> None:
    i.hub.launcher.take_back(fault.replica, now)


def config_changed(i: Injector, fault: v.ConfigChanged, now: float) -> None:
    if not i.hub.launcher.reconfigure(fault.replica, now):
        return
    i.later(fault.duration, fault, lambda now: i.hub.launcher.configure_again(fault.replica, now))


def other_program(i: Injector, fault: v.OtherProgram, now: float) -> None:
    """Restart the replica with a script that computes different results, to test that the job rejects it. Do
    nothing if no other replica is training, since the job would then just adopt the edited script."""
    launcher = i.hub.launcher
    is_watched = any(
        state == "up" for replica, state in enumerate(launcher.states) if replica != fault.replica
    )
    strikes = is_watched and launcher.reconfigure(fault.replica, now, program=True)
    i.later(
        fault.duration, fault, lambda now: launcher.configure_again(fault.replica, now) if strikes else None
    )

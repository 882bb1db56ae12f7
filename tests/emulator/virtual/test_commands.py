"""Everything that hub and hosts send has a handler, and can pass between processes."""

from typing import get_args

from emulator.virtual.job import commands as c
from emulator.virtual.job import hosts, launcher
from emulator.virtual.workers import packets


def test_every_command_and_report_is_heard_and_can_be_encoded():
    kinds = {x for x in vars(c).values() if isinstance(x, type) and issubclass(x, c.HubMessage)}
    assert (set(get_args(c.Command)), set(get_args(c.Report))) == (set(hosts.HEAR), set(launcher.HEAR))
    assert kinds - {c.HubMessage} == {*hosts.HEAR, *launcher.HEAR} == set(get_args(packets.AnyHubMessage))

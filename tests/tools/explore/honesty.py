"""Checks that what a replica writes about itself to the store matches the state on its device."""

from ftruntime.protocol import events as e
from ftruntime.protocol import store as s

from .world_device import WorldDevice


def stands(device: WorldDevice) -> str:
    """Describe for a message which state the device holds, or is still changing to."""
    changing = any(isinstance(p, e.Applied) for p in device.pending)
    return f"{'is only on its way to' if changing else 'is at'} {device.state}"


def dishonest(put: s.Put, device: WorldDevice, alone: bool) -> list[str]:
    """Return a message for each way in which the record in ``put`` misstates the device's state.

    A record must name the state that the device holds now. Every round before the record's ``as_of`` must
    already be applied or dropped.

    alone: the replica has only this rank; otherwise its other ranks may be behind this one
    """
    record, wrong = put.record, []
    changing = [p.round for p in device.pending if isinstance(p, e.Applied)]
    held = (record.held.step, record.held.lineage)
    if bool(changing) == (held == device.state) and (alone or held[0] >= device.state[0]):
        wrong.append(f"{record.member} says that it holds {held}, but the device {stands(device)}")
    if any(0 <= round < record.as_of for round in changing):
        wrong.append(f"{record.member} says as_of {record.as_of}, but it is still applying {changing}")
    for round, buffer in device.buffers.items():
        if round < record.as_of and device.state[0] <= buffer.plan.base.step:
            wrong.append(
                f"{record.member} says as_of {record.as_of}, but round {round} is neither applied nor dropped"
            )
    return wrong

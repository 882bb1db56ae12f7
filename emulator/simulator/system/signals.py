"""Delivers signals to virtual processes, and ends them."""

import errno
import os
import signal
from collections.abc import Iterable
from functools import partial
from typing import Any, Final

from .console import console
from .kernel import Process, failure, kernel
from .network import Socket

DELIVERY_S: Final = 5e-4


def end(process: Process, status: int = -signal.SIGKILL) -> None:
    """End ``process`` now. If it is the caller's own, that must call ``halt_if_ended`` next."""
    if process.status is not None:
        return
    process.status = status
    if process.name:
        console.add(process.name, f"[exits with {status}]")
    for descriptor in list(process.descriptors.values()):
        descriptor.close()
    for child in kernel.processes.values():
        if child.parent is process and child.parent_death_signal:
            send(child, child.parent_death_signal)
    for act in process.on_exit:
        act()
    kernel.on_call()


def halt_if_ended() -> None:
    """Take the processor from the running thread if its process has just been killed or stopped."""
    if kernel.is_inside and (kernel.process.status is not None or kernel.process.stops):
        kernel.sleep(0.0)


def exit_now(status: int) -> None:
    end(kernel.process, status)
    halt_if_ended()


def suspend(process: Process, seconds: float) -> None:
    """Send SIGSTOP now, and SIGCONT after ``seconds``."""

    def resume() -> None:
        process.stops -= 1
        while process.suspended and not process.stops:
            process.suspended.pop().wake()

    process.stops += 1
    kernel.after(seconds, resume)


def sleep_with_gil(seconds: float) -> None:
    """Block all threads of the running process, which /proc shows as sleeping."""
    process = kernel.process
    process.holds_gil = True
    suspend(process, seconds)
    halt_if_ended()
    process.holds_gil = False


def send(process: Process, number: int) -> None:
    kernel.after(kernel.about(DELIVERY_S), partial(_deliver, process, number))


def _deliver(process: Process, number: int) -> None:
    handler = process.handlers.get(number, signal.SIG_DFL)
    if handler is signal.SIG_DFL:
        end(process, -number)
    elif callable(handler) and process.status is None:
        if isinstance(wakeup := process.descriptors.get(process.wakeup_descriptor), Socket):
            wakeup.send(bytes([number]))
        process.interrupts.append(partial(handler, number, None))
        process.main.wake()


def living(pid: int) -> Process:
    process = kernel.processes.get(pid or kernel.process.pid)
    if process is None or process.status is not None:
        raise failure(errno.ESRCH)
    return process


def _kill(pid: int, number: int) -> None:
    process = living(pid)
    if number:
        send(process, number)


def _killpg(group: int, number: int) -> None:
    for process in kernel.processes.values():
        if process.session == group:
            send(process, number)


def _getsignal(number: int) -> Any:
    return kernel.process.handlers.get(number, signal.SIG_DFL)


def _signal(number: int, handler: object) -> Any:
    if kernel.task is not kernel.process.main:
        raise ValueError("signal only works in main thread of the main interpreter")
    before = _getsignal(number)
    kernel.process.handlers[number] = handler
    return before


def _set_wakeup_fd(descriptor: int, warn_on_full_buffer: bool = True) -> int:
    before, kernel.process.wakeup_descriptor = kernel.process.wakeup_descriptor, descriptor
    return before


def _mask(how: int, numbers: Iterable[int]) -> None:
    assert how == signal.SIG_BLOCK, "blocked signals are not kept"
    kernel.process.handlers |= dict.fromkeys(set(numbers) - {signal.SIGKILL}, signal.SIG_IGN)


def _sigwait(numbers: Iterable[int]) -> int:
    received: list[int] = []
    kernel.process.handlers |= dict.fromkeys(numbers, lambda number, frame: received.append(number))
    kernel.wait([], lambda: received)
    return received[0]


CALLS: Final[dict[Any, dict[str, Any]]] = {
    os: {"kill": _kill, "killpg": _killpg, "_exit": exit_now},
    signal: {
        "signal": _signal,
        "getsignal": _getsignal,
        "set_wakeup_fd": _set_wakeup_fd,
        "pthread_sigmask": _mask,
        "sigwait": _sigwait,
    },
}

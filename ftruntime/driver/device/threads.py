"""Creates a rank's background threads: one each for copies, norms and so on, so that none blocks another."""

import contextlib
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from ftruntime.system.threads import thread_pool
from ftruntime.wire import Loop


def _finished(result: object) -> Future[Any]:
    future: Future[Any] = Future()
    future.set_result(result)
    return future


_NO_RESULT = _finished(None)  # shared, since most tasks take less time than a new future


class BackgroundThread:
    """Runs tasks in order on one thread, or at once if ``inline``. ``failed`` gets their exceptions."""

    def __init__(self, name: str, failed: Callable[[BaseException], object], inline: bool = False) -> None:
        self.inline = inline
        self._failed = failed
        self._executor = None if inline else thread_pool(1, name)

    def __call__(self, task: Callable[[], Any]) -> Future[Any]:
        if self._executor is not None:
            # Once the script has ended no task starts, and an error here would replace its exit status.
            with contextlib.suppress(RuntimeError):
                future = self._executor.submit(task)
                future.add_done_callback(self._report_error)
                return future
        try:
            result = task()
        except Exception as error:
            self._failed(error)
            (future := Future()).set_exception(error)
            return future
        return _NO_RESULT if result is None else _finished(result)

    def _report_error(self, future: Future[Any]) -> None:
        error = None if future.cancelled() else future.exception()
        if error is not None:
            self._failed(error)

    def close(self) -> None:
        if self._executor is not None:
            self._executor.shutdown(wait=False, cancel_futures=True)


class DeviceThreads:
    """Holds the threads that use a rank's device. ``failed`` is called on the loop when a task raises."""

    def __init__(self, loop: Loop, failed: Callable[[BaseException], object], inline: bool = False) -> None:
        def thread(name: str) -> BackgroundThread:
            return BackgroundThread(name, lambda error: loop.call(lambda: failed(error)), inline)

        # A step waits for copies and never for ranges (!). A vote waits for norms, and for neither (!).
        self.copying = thread("ft-copy")
        self.transfer = thread("ft-range")
        self.norm = thread("ft-norm")
        # Sums for a catching-up replica must not queue behind a snapshot.
        self.tap = thread("ft-tap")
        # Short checks of gradients must not queue behind checksums.
        self.gradient_check = thread("ft-check")
        self.checksum = thread("ft-checksum")

    def by_name(self) -> dict[str, BackgroundThread]:
        """Return the threads under the names that the watchdog prints."""
        return {name.replace("_", " "): thread for name, thread in vars(self).items()}

    def close(self) -> None:
        for thread in self.by_name().values():
            thread.close()

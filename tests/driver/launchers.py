"""A launcher without a job around it, for tests that start the ranks themselves."""

from ftruntime.launch.launcher import Launcher
from ftruntime.launch.rules.job_view import JobView
from ftruntime.launch.rules.supervisor import Limits
from ftruntime.limits import hang_seconds, notice_seconds


def view_of(replicas, ranks, rest_s=0.01, longest_s=0.01, tries=0, **more):
    return JobView(
        replicas, ranks, Limits(tries, None, hang_seconds(), notice_seconds()), rest_s, longest_s, **more
    )


class BareLauncher(Launcher):
    """Answers what tests ask about a replica."""

    def life(self, replica):
        return self._view[replica].life

    def state(self, replica):
        return self._view[replica].state

    def reason(self, replica):
        return self._view[replica].reason

    def incarnation(self, replica):
        return self._view.incarnation(replica)

    @property
    def busy(self):
        return self._view.busy


def local_launcher(loop, view, spawn, where, token, folder, job="job", journal=None):
    """Return a launcher whose ranks ``spawn(replica, position, life)`` starts on this machine."""
    return BareLauncher(loop, view, spawn, where, token.encode(), job, folder / "lives", journal)

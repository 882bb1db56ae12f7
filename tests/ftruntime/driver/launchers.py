"""A launcher without a job around it, for tests that start the ranks themselves."""

from ftruntime.health.heartbeat import Vitals
from ftruntime.health.limits import hang_seconds, notice_seconds
from ftruntime.launch.launcher import Launcher
from ftruntime.launch.ranks.error_output import ErrorOutput
from ftruntime.launch.ranks.families import Families
from ftruntime.launch.ranks.local_host import LocalHost
from ftruntime.launch.ranks.local_ranks import JobSpec
from ftruntime.launch.ranks.warm_ranks import WarmRanks
from ftruntime.launch.rules.job_view import JobView
from ftruntime.launch.rules.supervisor import Limits
from ftruntime.stores.query import Connect


def view_of(replicas, ranks, rest_s=0.01, longest_s=0.01, tries=0, **more):
    return JobView(
        replicas, ranks, Limits(tries, None, hang_seconds(), notice_seconds()), rest_s, longest_s, **more
    )


class BareLauncher(Launcher):
    """Starts replicas also if no store answers, and tells tests about them."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._earlier_stop.when_lifted = lambda then: then()

    def life(self, replica):
        return self._view[replica].life

    def state(self, replica):
        return self._view[replica].state

    def reason(self, replica):
        return self._view[replica].reason

    def pid(self, replica, position):
        return self._hosts.report(replica, self.life(replica)).ranks[position].pid

    def incarnation(self, replica):
        return self._view.incarnation(replica)

    @property
    def busy(self):
        return self._view.busy


class _SpawnedRanks(LocalHost):
    def vitals(self, replica):
        return Vitals()  # they do not get the variable of their heartbeat

    def close(self):
        super().close()
        for part in (self._families, self._errors, *self._meetings.values()):
            part.close()


def local_launcher(loop, view, spawn, where, token, folder, job="job", journal=None):
    """Return a launcher whose ranks ``spawn(replica, position, life)`` starts on this machine."""

    def start(command, variables, stderr):
        return spawn(*(int(variables[name]) for name in ("FTHSDP_REPLICA", "RANK", "FTHSDP_LIFE")))

    replicas = max(view.replicas) + 1
    spec = JobSpec(job, replicas, view.ranks, replicas * view.ranks, str(where), str(folder), "", False)
    parts = ErrorOutput(loop, folder / "errors"), WarmRanks(loop, [], start), Families(loop)
    hosts = _SpawnedRanks(loop, spec, token, "127.0.0.1", [], *parts)
    return BareLauncher(loop, view, hosts, Connect(str(where), job, token), folder, journal)

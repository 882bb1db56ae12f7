"""A job of real processes: a store, ranks, a launcher, and the one event log that all have written."""

import os
import time
from pathlib import Path

import msgspec

from faultinject.checker import check
from faultinject.checker.reader import LogReader
from faultinject.first_entry import meta_of
from faultinject.journals.run_log import _Lives
from ftruntime.driver import Settings
from ftruntime.driver.journal import Journal
from ftruntime.protocol import store as s
from ftruntime.protocol.config import CatchUp, Ftar, JobConfig, Timeouts
from ftruntime.stores import StoreCallbacks, connect
from ftruntime.wire import Loop, PeerIdentity
from tests.ftruntime.launch.forked_ranks import ForkedRanks
from tests.ftruntime.stores.served import ROOT, TOKEN
from tests.ftruntime.wire.pair import turn_until

from .hosts import EmbeddedHost
from .launchers import local_launcher, view_of
from .replay import replay
from .toy import ELEMENTS

# The defaults, which a busy machine does not reach, with quicker retries.
TIMEOUTS = Timeouts(store=0.5, poll=1.0, range=2.0, rollback_grace=10.0, linger=60.0)
CONFIG = JobConfig(
    replicas=3,
    ranks_per_replica=2,
    min_replicas=1,
    streams=6,
    samples_per_step=4,
    lr_scaling="none",
    ftar=Ftar(buckets=(4 * ELEMENTS, 4 * ELEMENTS), chunk_bytes=64, slots=4),
    catch_up=CatchUp(ranges=4),
    timeouts=TIMEOUTS,
)


def hasty(config=CONFIG):
    """``config`` for a test that waits for a timeout, and is therefore marked ``real_time``."""
    short = msgspec.structs.replace(config.timeouts, chunk=1.5, round=6.0, seal=2.0, close=8.0, lease=6.5)
    return msgspec.structs.replace(config, timeouts=short)


def summed_by(sums, **more):
    """``CONFIG`` with other sums between replicas than the ring's."""
    return msgspec.structs.replace(CONFIG, ftar=msgspec.structs.replace(CONFIG.ftar, sums=sums), **more)


class Cluster:
    """Runs ``config`` in ``folder`` until the test has seen enough. ``pause``: seconds a gradient takes;
    ``until``: the last step that ranks are asked for, 0: none. ``more``: what a replica's settings have
    besides. ``host`` serves the store.

    The job does not wait for the test, and many heads may arrive in one turn: look for a transient state in
    ``heads``, or stop the ranks with ``rank.hold``."""

    patience = 90.0  # seconds for anything that a test waits for

    def __init__(
        self,
        folder,
        config=CONFIG,
        pause=0.02,
        rest_s=0.2,
        until=0,
        more=lambda replica: {},
        host=EmbeddedHost,
    ):
        self.more, self.heads = more, []
        self.folder, self.config, self.pause, self.last_step = Path(folder), config, pause, until
        self.journals = self.folder / "journals"
        self.journals.mkdir()
        self.loop, self.head, self.leased, self.began = Loop(), None, set(), time.monotonic()
        self.store = host(self.folder / "store")
        self.where, self.endpoint = self.store.where, self.store.where.endpoints[0]
        self._forks = ForkedRanks(ROOT, "tests.ftruntime.driver.rank", "numpy.random")
        self.journal = Journal(self.journals / "test.log")
        callbacks = StoreCallbacks(lambda call, answer: None, self._watched, lambda seats: None)
        self._client = connect(
            self.loop, self.where, TOKEN.encode(), PeerIdentity("launcher", config.job), callbacks
        )
        view = view_of(range(config.replicas), config.ranks_per_replica, rest_s, 5 * rest_s)
        self.launcher = local_launcher(
            self.loop, view, self._spawn, self.where, TOKEN, self.folder, config.job, self.journal
        )

    def _watched(self, change):
        if isinstance(change, s.HeadChanged):
            self.head = change.head
            self.heads.append(change.head)
        elif isinstance(change, s.LeaseChanged):
            self.leased.discard(change.member.replica)
            self.leased.update([change.member.replica] if change.live else [])

    def _spawn(self, replica, position, life):
        name = f"{replica}-{position}-{life}"
        settings = Settings(
            self.config, replica, position, life, self.where, TOKEN,
            journal=self.journals / f"{name}.log", audit=True, **{"interface": "lo", **self.more(replica)},
        )  # fmt: skip
        file = self.folder / f"{name}.json"
        file.write_bytes(msgspec.json.encode(settings, enc_hook=str))
        return self._forks.start(self.folder / f"{name}.err", file, self.pause, self.last_step)

    # -- what tests do -------------------------------------------------------------------------

    @property
    def step(self):
        return 0 if self.head is None else self.head.end.step

    def until(self, done):
        try:
            turn_until(self.loop, done, self.patience)
        except AssertionError:
            raise AssertionError(self.story()) from None

    def steps(self, count):
        """Let ``count`` more steps be committed."""
        goal = self.step + count
        self.until(lambda: self.step >= goal)

    def everyone(self, count=1):
        """Let ``count`` steps be committed by all replicas."""
        for _ in range(count):
            before = self.step
            self.until(lambda before=before: self.step > before and self.all_contribute())

    def all_contribute(self):
        return (
            len(self.head.plan.contributors) == self.config.replicas
            and len(self.head.end.contributors) == self.config.replicas
        )

    def contributors(self):
        """Replicas that are to train in the open round."""
        return {member.replica for member in self.head.plan.contributors}

    def rebuilt_with(self, before, lineage):
        """Whether a later epoch than that of ``before`` had ``lineage``. A chain drops old commits."""
        return any(head.epoch > before.epoch and head.on_chain(lineage) for head in self.heads)

    def fault(self, kind, replica, position=0, **more):
        """Note what is about to be done, so that the checker knows whose fault the rest is."""
        self.journal(["fault", time.monotonic(), {"kind": kind, "rank": [replica, position], **more}])

    def heal(self, kind, replica, position=0):
        self.journal(["heal", time.monotonic(), {"kind": kind, "rank": [replica, position]}])

    def kill(self, replica, position, number):
        self.fault("crash", replica, position)
        os.kill(self.launcher.pid(replica, position), number)

    def restart_store(self, away_s):
        """SIGKILL, and again at the same port ``away_s`` later."""
        self.revive_store(away_s)

    def revive_store(self, away_s=0.0):
        """Whether it has died already or not."""
        self.journal(["fault", time.monotonic(), {"kind": "store_away"}])
        self.store.kill()
        over = []
        self.loop.after(away_s, lambda: over.append(True))
        self.until(lambda: over)
        self.store.start()
        self.journal(["heal", time.monotonic(), {"kind": "store_away"}])

    def story(self):
        """What is known when a test fails: the head, and the last words of every process."""
        words = [f"step {self.step}, plan {None if self.head is None else self.head.plan}"]
        for path in sorted(self.folder.glob("*.err")):
            said = path.read_text(errors="replace").strip().splitlines()[-12:]
            words += [f"-- {path.name}", *said] if said else []
        return "\n".join(words)

    def close(self):
        self.launcher.close()
        self._forks.close()
        self.store.close()
        self._client.close()

    # -- the verdict ---------------------------------------------------------------------------

    def entries(self):
        """The one log: what all have written, by time, from the beginning to now."""
        found = [entry for path in sorted(self.journals.glob("*.log")) for entry in LogReader(path)]
        found += self.store.heads()
        found.sort(key=lambda entry: entry[1])
        for entry in found:
            entry[1] -= self.began
        return found

    def verdict(self):
        """Stop everything, and let the checker judge."""
        states = [self._final_state(replica) for replica in range(self.config.replicas)]
        self.close()
        entries = self.entries()
        end = time.monotonic() - self.began
        last = max((e[1] for e in entries if e[0] in ("fault", "heal", "crash")), default=0.0)
        registered = [state for state in states if state[1]]
        for state in registered:
            state[2:4] = state_of(entries, *state[:2])
        log = [
            ["meta", 0.0, meta_of(self.config)],
            *entries,
            ["last_fault", last],
            ["end", end, registered, "enough"],
        ]
        return check(log), log

    def well(self):
        """The checker finds nothing, and every state has the bits of an undisturbed run of its rounds."""
        result, log = self.verdict()
        assert result.ok, "\n".join([*result.failures, *[str(r.first) for r in result.invariants.values()]])
        digests = replay(log, self.config)
        applied = [e for e in log if e[0] == "applied"]
        assert len({(e[2], e[5], e[4]) for e in applied}) > 2 * result.steps_committed
        assert [e for e in applied if digests[e[5], e[4]] != e[15]] == []
        return result

    def _final_state(self, replica):
        return [
            replica,
            self.launcher.incarnation(replica),
            0,
            "",
            self.launcher.state(replica).value == "running",
        ]


def state_of(entries: list, replica: int, life: int) -> tuple[int, str]:
    """Return the last (step, lineage) that rank 0 of this life held."""
    lives = _Lives()
    for entry in entries:
        lives.add(entry)
    return lives.held.get((replica, life), (0, ""))

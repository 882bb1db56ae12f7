"""``--on-gpu-loss shrink`` at the launcher, with ``sleep`` for ranks: who starts where, and who grows."""

import signal

import pytest
from msgspec.structs import replace

from ftruntime.control.shrink_rules import ShrinkRules, read_rules, write_rules
from ftruntime.driver.process import AGAIN
from ftruntime.health.failure_record import BROKEN_GPU, FailureRecord, write_failure
from ftruntime.launch import launcher
from ftruntime.launch.nodes import _liveness, _placement
from ftruntime.launch.rules.diagnosis import is_gpu_loss
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.registry import genesis
from ftruntime.protocol.store import HeadChanged, LeaseChanged
from ftruntime.stores import RankEndpoint
from ftruntime.wire import Endpoint
from tests.ftruntime.wire.pair import turn_until

from .test_nodes import Site, running

SINGLE = ShrinkRules(((0,), (1,), (2,), (3,)), (2, 3, 4))
PAIRS = ShrinkRules(((0, 1), (2, 3)), (1, 2))


class ShrinkingSite(Site):
    shrinks = True

    def rules(self, rules):
        write_rules(self.folder / "layouts", rules)

    def lost(self):
        return sorted(path.name for path in (self.folder / "lost-gpus").iterdir())

    def told_to_grow(self):
        """The leaders announce themselves. Returns the replicas that hear from the launcher."""
        told = []
        self.launcher._tell = lambda leader, word, done: told.append(leader.replica)
        self.view.see_leaders([RankEndpoint(r, 0, self.launcher.life(r), Endpoint("", 1)) for r in (0, 1)])
        self.wait_out_silence()
        return told

    def registers(self):
        lives = {r: self.launcher.life(r) for r in (0, 1)}
        incarnations = [(life + 1, f"{r}/{life}/nonce") for r, life in lives.items()]
        head = replace(genesis(JobConfig(replicas=2)), incarnations=tuple(incarnations))
        self.launcher._watched(HeadChanged(head))
        for r, life in lives.items():
            self.launcher._watched(LeaseChanged(MemberId(r, life + 1), True))

    def fail(self, name, number=signal.SIGTERM):
        lives = self.launcher.life(0) + self.launcher.life(1)
        self.ranks_on(name)[0].send_signal(number)
        turn_until(self.loop, lambda: self.launcher.life(0) + self.launcher.life(1) > lives, 30)


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(_liveness, "SILENT_TICKS", 10**6)  # a killed rank may take any time to end
    with running(ShrinkingSite, tmp_path, monkeypatch, "abcd") as made:
        made.rules(SINGLE)
        yield made


def test_a_gpu_that_only_the_driver_calls_broken_is_left_out(site, monkeypatch):
    environment = next(one for on, one, _ in site.started if (on, one["RANK"]) == ("a", "0"))
    monkeypatch.setenv("FTHSDP_FAILURE_FILE", environment["FTHSDP_FAILURE_FILE"])
    write_failure(FailureRecord(3, BROKEN_GPU, "NVML reports Xid 119"))
    site.fail("b")
    site.expect("abb", "ccdd")
    assert len(site.lost()) == 1


def test_a_replica_returns_without_the_lost_gpu_and_grows_when_its_file_is_deleted(site):
    site.fail("a", signal.SIGKILL)
    site.expect("abb", "ccdd")
    names = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "FTHSDP_MISSING")
    started = sorted(" ".join(env[name] for name in names) for _, env, _ in site.started[-3:])
    assert started == ["0 1 3 0", "1 0 3 0", "2 1 3 0"]
    assert (site.lost(), site.told_to_grow()) == (["a-gpu0"], [])
    (site.folder / "lost-gpus" / "a-gpu0").unlink()
    assert [site.placed(replica) for replica in site.told_to_grow()] == ["abb"]
    site.fail("a")
    site.expect("aabb", "ccdd")


def test_spares_are_used_first_and_one_spare_lets_one_replica_grow(site):
    site.join("e")
    site.fail("a", signal.SIGKILL)
    site.expect("eebb", "ccdd")
    site.fail("b", signal.SIGKILL)
    site.expect("eea", "ccdd")
    site.fail("c", signal.SIGKILL)
    site.expect("eea", "bdd")
    site.join("f")
    assert len(site.told_to_grow()) == 1


def test_after_a_failed_padded_start_a_replica_takes_a_divisor_and_stays_there(site):
    site.rules(ShrinkRules(SINGLE.groups, (2, 4), padded=(3,)))
    site.registers()
    site.fail("a", signal.SIGKILL)
    site.expect("abb", "ccdd")
    site.fail("a")
    site.expect("ab", "ccdd")
    assert site.told_to_grow() == []


def test_a_whole_gpu_group_leaves_and_the_next_node_hosts_the_rendezvous(site):
    site.rules(PAIRS)
    site.fail("a", signal.SIGKILL)
    site.expect("bb", "ccdd")
    assert site.started[-1][1]["MASTER_PORT"] == str(site.nodes["b"]._meeting.endpoint.port)


def test_a_replica_trains_on_without_a_node_that_has_left(site):
    site.nodes["a"].give_notice()
    site.expect("bb", "ccdd")
    site.join("e")
    assert (site.lost(), len(site.told_to_grow())) == ([], 1)


def test_a_restart_to_grow_is_not_held_against_a_node(site, capsys):
    site.nodes["a"].give_notice()
    site.expect("bb", "ccdd")
    site.join("e")
    assert site.told_to_grow()
    site.ranks_on("b")[0].wait = lambda timeout: AGAIN
    site.fail("b")
    site.expect("eebb", "ccdd")
    assert "attributed to" not in capsys.readouterr().err


@pytest.mark.real_time
def test_a_job_resumes_without_a_node_once_no_more_are_joining(site, monkeypatch, capsys):
    monkeypatch.setattr(_placement, "JOIN_TICKS", 10**6)
    site.pool.close()
    site.launcher.close()
    site.nodes["d"]._dial = lambda: None
    site.start_launcher(site.pool.endpoint)
    turn_until(site.loop, lambda: len(site.pool._fleet.nodes) == 3 and len(site.started) == 12, 30)
    site.wait_out_silence()
    assert len(site.started) == 12
    monkeypatch.setattr(_placement, "JOIN_TICKS", 1)
    turn_until(site.loop, lambda: sorted(len(site.placed(r)) for r in (0, 1)) == [2, 4], 30)
    assert "cannot shrink" not in capsys.readouterr().err


def test_a_model_that_cannot_shrink_restarts_whole_with_the_reason(site, capsys):
    site.rules(ShrinkRules(refusal="experts must stay"))
    site.fail("a", signal.SIGKILL)
    site.expect("aabb", "ccdd")
    assert "cannot shrink, and starts with all ranks: experts must stay" in capsys.readouterr().err
    assert site.lost() == ["a-gpu0"], "until the whole life has shown that it works"
    site.registers()
    assert site.lost() == []


def test_failed_shrunk_starts_are_forgotten_once_the_replica_ran_with_all_ranks(site):
    site.registers()
    site.nodes["a"].give_notice()
    for _ in range(2):
        site.expect("bb", "ccdd")
        site.fail("b")
    site.join("e")
    site.expect("eebb", "ccdd")
    site.registers()
    site.nodes["e"].give_notice()
    site.expect("bb", "ccdd")


def test_only_the_first_failure_costs_a_node_its_place(site, monkeypatch):
    monkeypatch.setattr(launcher, "VERDICT_S", 60)
    site.join("e")
    for name in "ab":
        for rank in site.ranks_on(name):
            rank.terminate()
        site.wait_out_silence()
    site.expect("eebb", "ccdd")


def test_failed_shrunk_starts_do_not_count_until_a_whole_replica_has_stored_its_layout(site):
    site.fail("a", signal.SIGKILL)
    for _ in range(2):
        site.expect("abb", "ccdd")
        site.fail("b")
    site.expect("abb", "ccdd")


def test_after_two_failed_shrunk_starts_the_replica_starts_with_all_ranks(site):
    site.registers()
    site.fail("a", signal.SIGKILL)
    for _ in range(2):
        site.expect("abb", "ccdd")
        site.fail("b")
    site.expect("aabb", "ccdd")


@pytest.mark.parametrize(
    ("status", "error", "lost"),
    [
        (-signal.SIGKILL, "", True),
        (1, "RuntimeError: CUDA error: uncorrectable ECC error encountered", True),
        (1, "torch.OutOfMemoryError: CUDA out of memory", False),
        (-signal.SIGABRT, "Watchdog caught collective operation timeout", False),
    ],
)
def test_only_kills_and_cuda_hardware_errors_count_as_a_lost_gpu(status, error, lost):
    assert is_gpu_loss(status, error) is lost


def test_healthy_gpus_are_left_out_until_the_heads_divide():
    rules = ShrinkRules(SINGLE.groups, counts=(2, 4))
    assert rules.left_out({1}) == (1, 3)
    with pytest.raises(ValueError, match="no layout of the model fits the 1 GPUs"):
        rules.left_out({0, 1, 2})


@pytest.mark.parametrize(("content", "refusal"), [('{"format": 2}', "newer"), ("{", "cannot be read")])
def test_unreadable_shrink_rules_prevent_shrinking(tmp_path, content, refusal):
    (tmp_path / "rules.json").write_text(content)
    assert refusal in read_rules(tmp_path).refusal

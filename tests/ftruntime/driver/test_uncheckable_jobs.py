"""Ranks stop writing journals once ``fthsdp check`` cannot judge their job, and not before."""

import contextlib
import json
import os
import shlex
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner

from emulator.forecast.real_run import measure_run
from faultinject.checker import LogReader
from fthsdp.cli import main
from ftruntime.driver import journal
from ftruntime.driver.handlers.event_journal import EventJournal
from ftruntime.driver.job import Settings
from ftruntime.health.limits import LIVES_KEPT
from ftruntime.launch import _store_history
from ftruntime.log.rank_files import rank_name
from ftruntime.observe._uncheckable import INCOMPLETE, Loss, copy_loss, loss_in
from ftruntime.protocol import effects
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.ids import MemberId
from ftruntime.stores import RankEndpoint, Where, durable, where
from ftruntime.stores.durable import DurableRegister
from ftruntime.stores.query import Connect
from ftruntime.wire import Endpoint
from tests.ftruntime.stores.etcd import Etcd, needs_etcd
from tests.ftruntime.stores.served import TOKEN
from tests.processes import Processes

SAID = "`fthsdp check` cannot judge this job"
AFTER_LOSS = 32  # the most entries that a rank writes before it has noticed


@pytest.fixture
def open_rank(tmp_path):
    """Return a function that opens the journal of a rank of the job in ``tmp_path``."""

    def opened(replica=0, position=0, life=0):
        path = tmp_path / "journals" / f"{rank_name(replica, position)}-{life}.log"
        settings = Settings(JobConfig(), replica, position, life, where("127.0.0.1:9"), TOKEN, journal=path)
        rank = mock.Mock(**{"member.me": MemberId(replica, life + 1)})
        made = stack.enter_context(contextlib.closing(EventJournal(settings, mock.Mock(), rank)))
        made.note(effects.Note("registered", 0, ""))
        return made, path

    (tmp_path / "journals").mkdir()
    with contextlib.ExitStack() as stack:
        yield opened


def write(rank, entries):
    for round in range(entries):
        rank.dropped(round)


def kinds(path):
    return [entry[0] for entry in LogReader(path, alone=True)] if path.exists() else []


def shorten(folder):
    with mock.patch.object(durable, "COMPACT", 0), contextlib.closing(DurableRegister(folder)) as store:
        store.sit(RankEndpoint(0, 0, 0, Endpoint("127.0.0.1", 9)))
        store.commit()


def refusal(folder):
    result = CliRunner().invoke(main, ["check", str(folder)])
    assert result.exit_code == 2, result.output
    return result.stderr


def lose_store_log(folder, open_rank, monkeypatch):
    shorten(folder / "store")


def lose_old_start(folder, open_rank, monkeypatch):
    open_rank(replica=2)
    open_rank(replica=2, life=LIVES_KEPT)


def lose_old_entries(folder, open_rank, monkeypatch):
    monkeypatch.setenv("FTHSDP_LOG_MB", "0.001")
    write(open_rank(replica=2)[0], 100)
    monkeypatch.delenv("FTHSDP_LOG_MB")


def lose_to_full_disk(folder, open_rank, monkeypatch):
    with mock.patch.object(journal, "write_all", side_effect=OSError(28, os.strerror(28))):
        open_rank(replica=2)


@pytest.mark.parametrize("history", [False, True])
@pytest.mark.parametrize(
    ("lose", "words"),
    [
        (lose_store_log, "its store has shortened its log"),
        (lose_old_start, "last 16 starts"),
        (lose_old_entries, "FTHSDP_LOG_MB"),
        (lose_to_full_disk, "full disk"),
    ],
)
def test_all_ranks_stop_writing_and_one_line_says_why(
    tmp_path, open_rank, monkeypatch, capfd, lose, words, history
):
    (tmp_path / "store").mkdir()
    running = [open_rank(0), open_rank(1, position=70)]
    for rank, path in running:
        write(rank, 100)
        assert kinds(path).count("dropped") == 100
    lose(tmp_path, open_rank, monkeypatch)
    monkeypatch.setenv("FTHSDP_LOG_MB", "0" if history else "")
    later, later_path = open_rank(0, life=1)
    for rank, _ in (*running, (later, later_path)):
        write(rank, 1000)
        rank.paused(True)
        rank.over(7, "lineage")
    assert all(kinds(path).count("dropped") <= 100 + AFTER_LOSS for _, path in running)
    assert kinds(later_path) == ([] if lose is lose_store_log else ["start", "over"])
    (line,) = [line for line in capfd.readouterr().err.splitlines() if SAID in line]
    assert words in line and words in refusal(tmp_path)


def test_a_rank_looks_for_the_mark_once_in_32_entries_and_never_after_it(tmp_path, open_rank):
    rank, _ = open_rank()
    with mock.patch.object(Path, "exists", autospec=True, side_effect=Path.exists) as looks:
        write(rank, 320)
        assert looks.call_count == 10
        (tmp_path / "journals" / INCOMPLETE).touch()
        write(rank, 320)
        assert looks.call_count == 11


def test_sixteen_starts_and_a_long_log_with_history_leave_a_job_checkable(tmp_path, open_rank, monkeypatch):
    for life in range(LIVES_KEPT):
        write(open_rank(life=life)[0], 40)
    monkeypatch.setenv("FTHSDP_LOG_MB", "0")
    rank, path = open_rank(life=LIVES_KEPT)
    DurableRegister(tmp_path / "store", history=True).close()
    shorten(tmp_path / "store")
    shorten(tmp_path / "store-of-another-job")
    write(rank, 100)
    assert loss_in(tmp_path / "journals") is None and kinds(path).count("dropped") == 100


def test_a_log_that_an_earlier_release_has_shortened_is_refused_and_marked_at_its_next_start(tmp_path):
    shorten(tmp_path / "store")
    (tmp_path / "journals").mkdir()
    assert f"in a new --folder with --history --begin-with {tmp_path / 'checkpoints'}\n" in refusal(tmp_path)
    DurableRegister(tmp_path / "store", history=True).close()
    assert loss_in(tmp_path / "journals") is Loss.STORE_LOG


def test_a_node_drops_the_mark_of_a_lost_store_but_not_that_of_its_own_ranks(tmp_path):
    copy_loss(tmp_path, Loss.STORE_LOG)
    assert loss_in(tmp_path) is Loss.STORE_LOG
    copy_loss(tmp_path, None)
    assert loss_in(tmp_path) is None
    (tmp_path / INCOMPLETE).write_text(Loss.OLD_STARTS)
    copy_loss(tmp_path, None)
    assert loss_in(tmp_path) is Loss.OLD_STARTS


def test_a_store_without_history_is_refused_and_marked(tmp_path):
    (tmp_path / "journals").mkdir()
    Connect("tcp://127.0.0.1:9", "job", TOKEN).write(tmp_path)  # a kind that releases up to 0.11 had
    assert "keeps no history" in (line := refusal(tmp_path)) and "without --store" in line
    _store_history._watch(Where((), "plug-in"), tmp_path / "journals")
    assert loss_in(tmp_path / "journals") is Loss.NO_HISTORY


@needs_etcd
@pytest.mark.slow
def test_an_etcd_is_marked_only_once_it_has_compacted(tmp_path):
    (journals := tmp_path / "journals").mkdir()
    server, marks = Etcd(tmp_path), []

    def compact_after_first_look(seconds):
        marks.append(loss_in(journals))
        if len(marks) == 1:
            server.compact()
            assert "etcd has compacted" in refusal(tmp_path)

    try:
        server.put("a key")
        Connect(store := f"etcd://{server.endpoints[0]}", "job", TOKEN).write(tmp_path)
        with mock.patch.object(_store_history, "time", mock.Mock(sleep=compact_after_first_look)):
            _store_history._watch(where(store), journals)
    finally:
        server.kill()
    assert marks == [None, Loss.ETCD_HISTORY]


SCRIPT = """
import os, torch
from pathlib import Path
from torch.utils.data import DataLoader
from fthsdp import Trainer

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
job = Trainer(model, torch.optim.SGD(model.parameters(), lr=0.01), DataLoader(torch.randn(64, 4), 2))
for step in job.steps(until=int(Path("until").read_text())):
    for x in step:
        step.backward(model(x).square().mean())
"""


@pytest.fixture
def launch(tmp_path):
    def launched(until, *options):
        (tmp_path / "until").write_text(str(until))
        job.fthsdp("launch", "--replicas", 3, *options, "--", "train.py")
        assert job.statuses() == [0], job.output
        return job.output

    (tmp_path / "train.py").write_text(SCRIPT)
    with Processes(tmp_path) as job:
        yield launched


def fill_log(folder, room_bytes):
    """Leave ``room_bytes`` until the store in ``folder`` shortens its log."""
    with contextlib.closing(DurableRegister(folder)) as store:
        for host in ("h" * (durable.COMPACT - room_bytes), "127.0.0.1"):
            store.sit(RankEndpoint(0, 0, 0, Endpoint(host, 9)))
            store.commit()


@pytest.mark.slow
@pytest.mark.forks
def test_a_job_that_outgrows_its_log_stops_its_journals_and_the_advice_helps_it(tmp_path, launch):
    run = tmp_path / "run"
    fill_log(run / "store", 50_000)
    launch(80)
    assert durable.is_shortened(run / "store")
    files = sorted(run.glob("journals/?-*"))
    assert len(files) == 3 and all(0 < kinds(file).count("applied") < 50 for file in files)
    output = launch(90, "--history")
    assert sorted(run.glob("journals/?-*")) == files
    assert output.count(SAID) == output.count("--history comes too late") == 1
    advice = shlex.split(refusal(run).partition("new --folder with")[2])
    launch(100, "--folder", "new", *advice)
    verdict = json.loads(CliRunner().invoke(main, ["check", "--json", str(tmp_path / "new")]).stdout)
    assert verdict["ok"] and verdict["steps_committed"] == 10


@pytest.mark.slow
@pytest.mark.forks
def test_a_forecast_still_tells_stops_from_failures_after_the_17th_start(tmp_path, launch):
    run = tmp_path / "run"
    launch(10)
    for replica in range(3):
        (run / f"lives/replica-{replica}.lives").write_text(str(LIVES_KEPT))
    assert launch(20).count(SAID) == 1
    launch(30)
    assert kinds(run / f"journals/1-0-{LIVES_KEPT + 1}.log") == ["start", "over"]
    # The first launch's journals are deleted, so only its end looks like three failures.
    assert measure_run(run).failures == 3

"""What a few emulated hours cannot show: the whole log, spare hosts, maintenance and storage."""

import random
import re
from datetime import date
from itertools import islice

import pytest

from emulator.forecast.answer import answer
from emulator.forecast.availability import (
    COMMIT,
    MAINTENANCE,
    NO_SPARE,
    outages_in_plan,
    spares_held,
    spares_needed,
    waiting_share,
)
from emulator.forecast.capacity import capacity, spare_hosts, storage
from emulator.forecast.compare import OURS, SYNCHRONOUS, System, with_commit
from emulator.forecast.emulated import faults_of, mtbf_seconds
from emulator.forecast.first_screen import decision, headline
from emulator.forecast.job import changed
from emulator.forecast.job_file import read_job
from emulator.forecast.plan import _bill
from emulator.forecast.record import reading
from emulator.forecast.report import page
from emulator.forecast.seed import run_seed
from emulator.forecast.sizes import fetch_seconds, host_bytes, network_of
from emulator.forecast.survey import survey
from emulator.forecast.terminal import basis, plan_lines
from emulator.forecast.validate import tasks_of
from faultinject.vocabulary import Crash, GpuBroken, Pause
from ftruntime.protocol.errors import ConfigError
from tests.forecast_inputs import parse_job

from .made_up import GOOD, PAPER, run

DAY = 86_400
PRICED = changed(PAPER, "plan.gpu_hour_price", 2.0)
HOURLY = [(3600 * n, n * 7919 % 2048, "kernel panic") for n in range(240)]
POWER_CUT = [(8 * DAY + 1800, host, "power loss") for host in range(3, 2048, 128)]


def _answer(job):
    return answer(job, capacity(job), GOOD, run())


def _logged(tmp_path, rows, *settings, header="time,host,cause"):
    (tmp_path / "log.csv").write_text("\n".join([header, *(",".join(map(str, row)) for row in rows)]))
    (tmp_path / "job.yaml").write_text(
        "cluster: {gpus: 16384}\nmodel: {parameters: 405B}\nlayout: {replicas: 4}\n"
        "failures: {trace: log.csv, trace_gpus: 16384, trace_times: seconds, restart: 5 min}\n"
    )
    return read_job(tmp_path / "job.yaml", settings=settings)


def test_a_power_cut_late_in_the_log_is_a_no_go(tmp_path):
    assert survey(_logged(tmp_path, HOURLY)).worst == ()
    job = _logged(tmp_path, HOURLY + POWER_CUT)
    found = survey(job)
    assert (found.outages, found.worst[0].replicas, found.worst[0].end) == (1, 4, 8 * DAY + 1800)
    assert "lost steps: about 150 committed steps are lost to 3 rollbacks" in " ".join(_answer(job).reasons)


@pytest.mark.slow
def test_the_run_of_the_worst_burst_goes_back_to_a_checkpoint(tmp_path):
    burst = run_seed(*tasks_of(_logged(tmp_path, HOURLY + POWER_CUT), None)[-1])
    assert burst.rolled_back > 0 and not burst.failures
    assert max(stall.seconds for stall in burst.history.stalls) > 300


def test_the_stall_of_a_burst_is_shown_with_the_min_replicas_that_avoids_it(tmp_path):
    cut = [(8 * DAY + 1800, host, "power loss") for host in range(3, 1400, 128)]
    job = _logged(tmp_path, HOURLY + cut)
    found = answer(job, capacity(job), GOOD, run(), [run(stall=400.0)])
    assert "set layout.min_replicas to 1, which the worst burst leaves" in " ".join(found.reasons)
    assert "<b>400 s</b>" in page(found, None, "")


def test_drawn_power_cuts_are_surveyed_over_the_planned_days():
    job = changed(changed(PAPER, "failures.bursts", 0.01), "cluster.buildings", 1)
    assert survey(job).outages > 0 and survey(PAPER).outages == 0


def test_seeds_begin_all_over_the_log(tmp_path):
    job = _logged(tmp_path, [(3600 * n, n, f"cause{n // 60}") for n in range(240)])
    causes = (
        fault.cause for seed in range(6) for faults in islice(faults_of(job, seed), 2) for fault in faults
    )
    assert set(causes) - {""} == {"cause0", "cause1", "cause2", "cause3"}


def test_a_logged_host_falls_silent_before_its_replica_is_ended(tmp_path):
    (silent,), (*_, ended) = islice(faults_of(_logged(tmp_path, HOURLY), 0), 2)
    assert (
        isinstance(silent, Pause)
        and isinstance(ended, Crash)
        and ended.at - silent.at == pytest.approx(2 * 20, abs=1)  # two steps
    )


def test_spare_hosts_must_cover_the_peak_of_the_log(tmp_path):
    job = _logged(
        tmp_path, HOURLY + [(at, host, "fan") for at, host, _ in POWER_CUT], "layout.spare_hosts=15"
    )
    assert spare_hosts(job).mend == "set layout.spare_hosts to 16"


def test_logged_repair_times_decide_the_spare_hosts(tmp_path):
    def needed(hours):
        rows = [(*row, hours) for row in HOURLY]
        return spares_needed(_logged(tmp_path, rows, header="time,host,cause,repair_hours"))

    assert (needed(1), needed(100)) == (3, 120)


@pytest.mark.slow
def test_the_least_spare_hosts_still_cost_time_and_all_are_paid_for():
    least = _answer(changed(PRICED, "layout.spare_hosts", 57))
    enough = _answer(PRICED)
    assert least.lost[NO_SPARE] > 0.003 and least.plan.bills[-1].days > enough.plan.bills[-1].days
    assert waiting_share(PRICED, spares_held(PRICED)) < 5e-4 < waiting_share(PRICED, spares_held(PRICED) - 1)
    assert enough.plan.bills[-1].cost == pytest.approx(
        30 / 0.95 * 24 * 2 * (98_304 + 8 * spares_held(PRICED))
    )


def test_commits_cost_short_steps_gpu_hours_that_a_synchronous_job_saves():
    job = changed(PRICED, "model.step_seconds", 0.4)
    plain, ours = (_bill(job, with_commit(job, System(name, 1.0, 0.0, 0.0))) for name in (SYNCHRONOUS, OURS))
    assert ours.days == pytest.approx(job.plan.days) and 1.05 < ours.days / plain.days < 1.09
    assert ours.gpu_hours_lost - plain.gpu_hours_lost == pytest.approx((ours.cost - plain.cost) / 2)


@pytest.mark.slow
def test_maintenance_enters_verdict_days_and_cost():
    found = _answer(changed(PRICED, "plan.maintenance_hours", 146.0))
    assert not found.go and found.effective.mean + found.lost[COMMIT] == pytest.approx(0.95 * 0.8, abs=0.001)
    assert found.lost[MAINTENANCE] + found.lost[COMMIT] + found.effective.mean == pytest.approx(0.95)
    for bill, without in zip(found.plan.bills, _answer(PRICED).plan.bills, strict=True):
        assert (bill.days, bill.cost) == pytest.approx((without.days / 0.8, without.cost / 0.8), rel=0.001)


@pytest.mark.slow
def test_checkpoint_storage_enters_verdict_and_cost():
    assert storage(changed(PAPER, "checkpoints.storage_gbytes", 10.0)).mend.startswith(
        "set runtime.checkpoint_every to 120"
    )
    more = _answer(changed(PRICED, "plan.storage_price", 20.0)).plan.bills[-1].cost
    assert more - _answer(PRICED).plan.bills[-1].cost == pytest.approx(
        72 * 20 * 30 / 0.95 * 24 / 730, rel=0.01
    )


def test_hosts_of_4_gpus_in_racks_of_72(tmp_path):
    job = changed(changed(PAPER, "cluster.gpus_per_host", 4), "cluster.hosts_per_rack", 18)
    assert network_of(job).ranks_per_host * network_of(job).hosts_per_rack == 72
    assert host_bytes(job) == host_bytes(PAPER) / 2 and fetch_seconds(job) < 0.6 * fetch_seconds(PAPER)
    shrinks = ("cluster.gpus_per_host=4", "runtime.on_gpu_loss=shrink", "layout.spare_hosts=0")
    logged = _logged(tmp_path, [(at, host, "fan") for at, host, _ in HOURLY], *shrinks)
    broken = [f for faults in islice(faults_of(logged, 0), 30) for f in faults if isinstance(f, GpuBroken)]
    assert {len(fault.gpus) for fault in broken} == {4}


def test_the_first_lines_have_what_a_decision_needs():
    found = _answer(changed(PRICED, "plan.start", date(2027, 3, 1)))
    rows = decision(found, date(2027, 1, 2))
    lines = dict(rows)
    assert [name for name, _ in rows] == [
        "Days", "Cost", "Chance of losing steps", "A failure on day 20", *["Depends most on"] * 3,
        "What to do", "Threshold", "Date",
    ]  # fmt: skip
    assert "94.0%" in lines["Threshold"] and lines["Date"].startswith("2027-01-02")
    assert lines["Days"].startswith("31.6") and lines["Days"].endswith("from 2027-03-01 to 2027-04-01")
    assert rows[4][1].startswith(
        "time between failures, 18 min (given): if half as long, the job takes 37.9 h"
    )
    assert rows[5][1].startswith("restart time, 10 min (given)") and rows[6][1].startswith("commit")
    assert lines["A failure on day 20"].startswith("costs 54 s of training, or 1,475 GPU-hours")
    assert "min_replicas 6" in headline(found) and basis(found).startswith("No GPU has run fthsdp")


@pytest.mark.slow
def test_amounts_of_time_memory_and_money_have_their_units():
    found = _answer(changed(PRICED, "plan.storage_price", 20.0))
    lines = [text for _, text in decision(found, date(2027, 1, 2))]
    text = "\n".join([*lines, *plan_lines(found.plan), *(check.why for check in found.capacity)])
    for pattern in (
        "# days (95% CI: at most # days)",
        "# in your currency for # GPU-hours",
        "at 2 per GPU-hour",
        "at 20 per TB and month",
        "take # days (# days with checkpoint and restart)",
        "cost in your currency: # (# with checkpoint and restart)",
        "GiB of 80 GiB",
        "of a host's 2,048 GiB",
        "steps, limit 64",
    ):
        assert re.search(re.escape(pattern).replace(r"\#", r"[\d,.]+"), text), pattern


@pytest.mark.parametrize(
    "more",
    [
        [(-56 * 365 * DAY, 1, "fan")],
        [(-56 * 365 * DAY, 1, "fan"), (36 * 365 * DAY, 1, "fan")],
        [(time + month * 90 * DAY, host, cause) for month in (1, 2) for time, host, cause in HOURLY],
    ],
    ids=["a wrong year", "two wrong years", "logs of three seasons"],
)
def test_a_long_pause_in_the_log_does_not_lower_the_rate(tmp_path, more):
    job = _logged(tmp_path, HOURLY + more)
    assert mtbf_seconds(job) == pytest.approx(3600)
    assert "pauses that outlast the rest of the log were cut out" in " ".join(reading(job))


def test_the_calm_between_bursts_is_no_pause(tmp_path):
    bursts = [(day * DAY + 60 * n, n, "fan") for day in (0, 100) for n in range(40)]
    assert _logged(tmp_path, bursts).read.pauses == []


def test_a_log_with_many_undated_failures_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="line 242: 20 of 260 failures have no time"):
        _logged(tmp_path, HOURLY + [("", n, "fan") for n in range(20)])


@pytest.mark.parametrize(
    "cell, hosts",
    [
        ("n[001-064]", 64),
        ('"n[1-3,7].dc,m9"', 5),
        ("a1;a2", 2),
        ("n1 n20 n3", 3),
        ("r1 n2", 1),
        ('"n1, top shelf"', 1),
        ("rack 1 slot 2", 1),
    ],
)
def test_every_host_of_a_list_needs_a_spare(tmp_path, cell, hosts):
    job = _logged(tmp_path, [*HOURLY, (DAY, cell, "power supply")])
    assert survey(job).most_hosts_out == hosts


def test_an_endless_list_of_hosts_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("emulator.forecast.records.read.MOST_EVENTS", 1000)
    with pytest.raises(ConfigError, match="line 242: its lists name over 1,000 hosts"):
        _logged(tmp_path, [*HOURLY, (DAY, "n[0-999999999]", "fan")])


def test_a_repair_without_an_end_takes_as_long_as_the_others(tmp_path):
    rows = [(DAY * n, n, "fan", DAY * (n + 10) if n % 2 else "") for n in range(40)]
    header = "time,host,cause,end"
    assert spares_needed(_logged(tmp_path, rows, header=header)) == 17
    assert spares_needed(_logged(tmp_path, rows, "failures.repair_hours=1", header=header)) == 10


@pytest.mark.parametrize("replicas, lost", [(1, "2,138,400"), (2, None)])
def test_rare_failures_of_a_single_replica_lose_steps_over_the_planned_days(replicas, lost):
    job = parse_job(
        f"cluster: {{gpus: 512}}\nmodel: {{parameters: 7B}}\nlayout: {{replicas: {replicas}}}\n"
        "runtime: {checkpoint_every: 0}\nplan: {days: 90}\nfailures: {mtbf: 196 h}"
    )
    reasons = " ".join(_answer(job).reasons)
    assert (
        f"about {lost} committed steps are lost to 11 rollbacks" in reasons
        if lost
        else "steps" not in reasons
    )


@pytest.mark.parametrize(
    "header, cells",
    [
        ("time,host,category,description", ("Kernel", "GPU fell off the bus")),
        ("time,host,error,message", ("timeout", "Xid 79")),
        ("time,host,cause,downtime (h)", ("GPU lost", 0)),
    ],
)
def test_a_broken_gpu_needs_a_spare_whatever_else_its_row_says(tmp_path, header, cells):
    job = _logged(tmp_path, [(time, host, *cells) for time, host, _ in HOURLY], header=header)
    assert spares_needed(job) == 34


def test_the_longer_of_an_end_and_a_repair_time_counts(tmp_path):
    rows = [(time, host, "fan", time + 360, 72) for time, host, _ in HOURLY]
    job = _logged(tmp_path, rows, header="time,host,cause,end,downtime (h)")
    assert {event.repair_seconds for event in job.recorded} == {72 * 3600}


@pytest.mark.parametrize(
    "row, setting, said",
    [
        ((1, 1, '"GPU lost'), "run.seeds=1", "line 2: .* is a quotation mark left open"),
        ((1, "all", "power cut"), "run.seeds=1", 'line 2: the host "all" stands for many'),
        ((1, 1, "fan"), "failures.bursts=0.5", "failures.bursts contradicts failures.trace"),
    ],
)
def test_what_would_be_left_out_of_the_failures_is_refused(tmp_path, row, setting, said):
    with pytest.raises(ConfigError, match=said):
        _logged(tmp_path, [row, *HOURLY], setting)


def test_seconds_that_look_like_a_date_stay_seconds(tmp_path):
    job = _logged(tmp_path, [(19_040_000, 1, "fan"), (19_040_101, 2, '"two\nlines"')])
    assert [event.seconds for event in job.recorded] == [0, 101]


def test_a_tap_that_is_slower_than_the_gradients_is_refused():
    slow = changed(changed(PAPER, "cluster.host_gbps", 3.0), "runtime.window", 1000)
    assert all(check.ok for check in capacity(slow))  # The default is zeros, as on GPUs.
    tapping = changed(slow, "runtime.catch_up", "tap")
    assert [check.mend for check in capacity(tapping) if not check.ok] == ["set runtime.catch_up to zeros"]


def test_a_logged_hang_is_ended_by_the_launcher_and_the_only_replica_saves_first(tmp_path):
    job = _logged(tmp_path, [(time, host, "hang") for time, host, _ in HOURLY])
    (hang,) = next(faults_of(job, 0))
    assert hang.rank[1] == 0
    (alone,) = next(faults_of(changed(job, "layout.replicas", 1), 0))
    assert alone.sigterm and alone.duration == 60


@pytest.mark.slow
@pytest.mark.parametrize("apart_s, restart_s", [(0, 120), (5, 120), (0, 1800)])
def test_hosts_boot_side_by_side(tmp_path, apart_s, restart_s):
    cut = [(DAY + apart_s * (host % 16), host, "power loss") for host in range(32)]
    small = ["cluster.gpus=256", "failures.trace_gpus=256", "model.parameters=8B", "layout.replicas=2"]
    job = _logged(tmp_path, [(0, 3, "segfault"), *cut], *small, f"failures.restart={restart_s} s")
    burst = run_seed(*tasks_of(job, None)[-1])
    assert not burst.failures
    longest = max(stall.seconds for stall in burst.history.stalls)
    assert 150 + restart_s < longest < 260 + 16 * apart_s + restart_s + 200


def _with_outages(cause, hosts):
    """Eight weeks of a site of 256 hosts that is struck as a whole every two weeks."""
    single = [(7001 * n, n * 37 % 256, "segfault") for n in range(690)]
    whole = [(DAY * day + 999, host, cause) for day in (5, 19, 33, 47) for host in range(256)]
    return [row for row in single + whole if row[1] in hosts]


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["segfault", "fan"])
@pytest.mark.parametrize("hosts", [range(8), range(64, 96), range(100, 124), range(200)])
def test_the_log_of_the_own_hosts_and_of_the_whole_cluster_give_one_verdict(tmp_path, cause, hosts):
    job = [f"cluster.gpus={8 * len(hosts)}", "model.parameters=8B", "layout.replicas=2"]
    own = _logged(tmp_path, _with_outages(cause, hosts), *job, f"failures.trace_gpus={8 * len(hosts)}")
    whole = _logged(tmp_path, _with_outages(cause, range(256)), *job, "failures.trace_gpus=2048")
    assert outages_in_plan(whole) == pytest.approx(outages_in_plan(own), rel=0.2)
    assert survey(whole).most_hosts_out == survey(own).most_hosts_out == len(hosts) * (cause == "fan")
    assert [check.ok for check in _answer(whole).acceptance] == [each.ok for each in _answer(own).acceptance]


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [range(32), range(64, 96), range(101, 133), range(224, 256)])
@pytest.mark.parametrize("trouble", ["outages", "single failures"])
def test_trouble_of_the_own_hosts_alone_is_not_diluted_by_the_rest_of_the_cluster(tmp_path, trouble, hosts):
    rows = [(7001 * n, n * 37 % 256, "segfault") for n in range(690)]
    if trouble == "outages":
        rows += [(DAY * day + 999, host, "segfault") for day in range(3, 56, 7) for host in hosts]
    else:
        rows += [(2400 * n + 1200, hosts[n * 5 % 32], "segfault") for n in range(2000)]
    job = ["cluster.gpus=256", "model.parameters=8B", "layout.replicas=8", "accept.lost_steps=100"]
    job.append("accept.effective_training_time=99%")
    own = _logged(tmp_path, [row for row in rows if row[1] in hosts], *job, "failures.trace_gpus=256")
    whole = _logged(tmp_path, rows, *job, "failures.trace_gpus=2048")
    assert outages_in_plan(whole) == pytest.approx(outages_in_plan(own), rel=0.05)
    assert mtbf_seconds(whole) == pytest.approx(mtbf_seconds(own), rel=0.05)
    verdicts = [[check.ok for check in _answer(each).acceptance] for each in (own, whole)]
    assert verdicts[0] == verdicts[1] and not all(verdicts[0])
    assert "the worst part has" in reading(whole)[-1]


def test_a_cluster_of_equally_reliable_hosts_gives_its_mean_rate(tmp_path):
    draw = random.Random(0)
    rows = [(3600 * n, draw.randrange(2048), "segfault") for n in range(2000)]
    job = _logged(tmp_path, rows, "cluster.gpus=256", "model.parameters=8B")
    assert mtbf_seconds(job) == pytest.approx(64 * 3600, rel=0.01)


@pytest.mark.parametrize("gpus", [3072, 8192])
def test_an_outage_of_the_whole_site_strikes_all_of_a_larger_job(tmp_path, gpus):
    rows = _with_outages("segfault", range(256))
    assert survey(_logged(tmp_path, rows, f"cluster.gpus={gpus}", "failures.trace_gpus=2048")).outages == 4


def test_a_rack_stays_together_in_a_log_that_names_few_hosts(tmp_path):
    rows = [(DAY * n, f"gpu{50 * n:04}", "segfault") for n in range(41)]
    rows += [(DAY + 7200, f"gpu{host:04}", "segfault") for host in range(512, 544)]
    assert survey(_logged(tmp_path, rows, "cluster.gpus=128", "model.parameters=8B")).outages == 1


def test_a_job_needs_no_more_spares_for_one_outage_than_it_has_hosts(tmp_path):
    rows = _with_outages("fan", range(256))
    job = _logged(tmp_path, rows, "cluster.gpus=64", "model.parameters=8B", "failures.trace_gpus=64")
    assert survey(job).most_hosts_out == 8

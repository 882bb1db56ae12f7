"""The judge, the menu of faults and the sketches, on records that are made here without any process."""

import dataclasses
import os

import pytest
import torch

from conformance.crashtest._schedules import GUARANTEES, _verdict
from conformance.crashtest.faults import FOLDERS, ORDERS, Menu, as_json, read_case
from conformance.crashtest.findings import Aspect
from conformance.crashtest.history import View, history_of
from conformance.crashtest.judge import Judge
from conformance.crashtest.log import read_records
from conformance.crashtest.noise import tolerances
from conformance.crashtest.probe.tensors import row_digests, summarise, summarise_content
from conformance.crashtest.probe.trainer import absent_seconds
from conformance.crashtest.records import (
    LOG,
    Attempt,
    Batch,
    Computed,
    Configured,
    Exported,
    Reached,
    Saved,
    Struck,
    Update,
    append,
)
from conformance.crashtest.report import Report
from conformance.crashtest.run import Run, Submission
from faultinject import vocabulary as v

STEPS = 8
TRAINER = Configured(replicas=2, ranks=1, launched=True, constant_batch=False, stream_ends=())
STRUCK = Struck(fault=0, point="compute.launch", step=0)
KILLED = v.JobKilled(step=0, point="compute.launch")
REPEATS = "step 5: a restarted replica trains samples again: 1 from step 0. In all, 3 samples are repeated"


def step(number, replicas=(0, 1), *, submission=0, branch="", base=None, start=None, rates=(0.1, 0.1)):
    """The records of one step of a Trainer. Replica r trains sample ``start`` of stream r."""
    start = number if start is None else start
    shares = {replica: ((replica, start, 1),) for replica in replicas}
    base = f"{branch if base is None else base}{number}"
    attempts = []
    updates = []
    for replica in replicas:
        who = {
            "pid": replica,
            "replica": replica,
            "start": f"{submission}/{replica}",
            "submission": submission,
        }
        attempts.append(Attempt(base=base, ranges=shares[replica], **who))
        attempts.append(Batch(backward=0, call=0, module=0, rows=[100 * replica + start], **who))
        update = Update(
            index=number, step=number, base=base, lineage=f"{branch}{number + 1}", shares=shares, **who
        )
        update.weights = {"w": summarise(float(number))}
        update.rates = {"w": {"lr": rates[replica]}}
        update.other = dict(summarise_content("schedule", {"epoch": number}))
        update.after = Update(index=number, weights={"w": summarise(number + 1.0)})
        update.after.other = dict(summarise_content("schedule", {"epoch": number + 1}))
        updates.append(update)
    return attempts + updates


def steps(numbers, **how):
    return [record for number in numbers for record in step(number, **how)]


def again_from(first, submission=1):
    """The records of a job that goes back to step ``first`` and trains to its end."""
    how = {"submission": submission, "branch": "b"}
    return step(first, base="", **how) + steps(range(first + 1, STEPS), **how)


@pytest.fixture
def judged(tmp_path):
    def judge(records, *submissions, saved=(), output="step 6 to step 4, or step 2, or step 0"):
        (tmp_path / "output.txt").write_text(output)
        undisturbed = Run(tmp_path, (), [Submission()], [TRAINER, *steps(range(STEPS)), *saved])
        ended = list(submissions) or [Submission()]
        return Judge(undisturbed).judge(Run(tmp_path, (KILLED,), ended, [TRAINER, *records]))

    return judge


def test_rollback_to_the_newest_checkpoint_holds(judged):
    records = [*steps(range(6)), Saved(step=4), STRUCK, *again_from(4)]
    verdict = judged(records, Submission(137, [KILLED]), Submission())
    assert verdict.findings == [] and verdict.steps_redone == 2
    assert verdict.exercised[Aspect.WEIGHTS] == 4 and verdict.exercised[Aspect.LOSS] == 1


def report_on(folder, records):
    """Judge ``records`` as the one case of a report, after giving each update a gradient."""
    runs = [[TRAINER, *steps(range(STEPS))], [TRAINER, *records]]
    for update in (record for run in runs for record in run if isinstance(record, Update)):
        update.gradients = {"w": summarise(1.0)}
    (folder / "output.txt").touch()
    found = Judge(Run(folder, (), [Submission()], runs[0])).judge(
        Run(folder, (KILLED,), [Submission()], runs[1])
    )
    counts = {name: getattr(found, name) for name in ("exercised", "after_restart", "uncompared")}
    return Report(cases=1, recovered=found.steps_recovered, **counts)


def restarted(records):
    """Give the records of replica 1 to a new process."""
    for record in (record for record in records if record.replica == 1):
        record.pid, record.start = 2, "0/1/1"
        if isinstance(record, Update):
            record.index -= 5
    return records


def test_a_guarantee_has_not_held_unless_it_was_checked(tmp_path):
    report = report_on(tmp_path, [*steps(range(2)), STRUCK, *steps(range(2, STEPS))])
    verdicts = [_verdict(report, name).partition(":")[0] for name in GUARANTEES]
    assert verdicts == ["partly checked", "not exercised", "held (compared in 6 of 6 steps)"]
    report = report_on(tmp_path, [*steps(range(5)), STRUCK, *restarted(steps(range(5, STEPS)))])
    assert _verdict(report, "catch-up convergence") == "held (compared in 3 of 3 steps)"
    assert not report.uncompared


def test_steps_of_a_shrunk_batch_are_counted_and_the_remedy_is_named(tmp_path):
    later = [*step(3), *step(4, replicas=(0,)), *restarted(steps(range(5, STEPS)))]
    report = report_on(tmp_path, [*steps(range(3)), STRUCK, *later])
    (line,) = report.gaps()
    assert line.startswith("4 of 5 steps") and 'batch="constant"' in line
    assert str(report).splitlines()[-1].startswith("Not tested: 4 of 5 steps")
    assert 'batch="constant"' in str(report)
    assert _verdict(report, "catch-up convergence").startswith("partly checked")


@pytest.mark.parametrize(
    ("addend", "total", "checks", "is_wrong"),
    [(1, 2, 1, False), (1, -2, 0, True), (1, "nan", 0, True), ("nan", "nan", 0, False), (0, 0, 0, False)],
)
def test_a_sum_counts_as_checked_only_if_its_addends_are_numbers(judged, addend, total, checks, is_wrong):
    *attempts, first, second = step(STEPS - 1)
    first.sums = second.sums = [summarise(float(total))]
    computed = [Computed(pid=pid, buckets=[summarise(float(addend))]) for pid in range(2)]
    verdict = judged([*steps(range(STEPS - 1)), STRUCK, *attempts, *computed, first, second])
    assert verdict.exercised[Aspect.SUMS] == checks
    assert [finding.aspect for finding in verdict.findings] == [Aspect.SUMS] * is_wrong


def test_noisy_gradients_may_flip_a_move_of_adam_that_neither_undisturbed_run_has_shown():
    def moved(seed):
        noise = torch.randn(4000, generator=torch.Generator().manual_seed(seed))
        weight = torch.zeros(4000, requires_grad=True)
        weight.grad = torch.linspace(-1, 1, 4000) + 0.004 * noise
        torch.optim.Adam([weight]).step()
        return weight.detach()

    noise = {("gradients", "w"): {0: 0.01}, ("optimizer", "exp_avg of w"): {1: 0.01}}
    allowed = tolerances(noise, steps=2)["weights", ""][1]
    worst = max((moved(0) - moved(seed)).norm() / moved(0).norm() for seed in range(1, 20))
    assert allowed / 3 < worst < allowed


def test_sgd_flips_no_move_and_leaves_the_weights_no_more_room():
    noise = {
        key: {0: 1e-7} for key in [("weights", "w"), ("gradients", "w"), ("optimizer", "momentum_buffer")]
    }
    assert tolerances(noise, steps=2)["weights", "w"] == pytest.approx([1e-6] * 2)


def test_steps_that_a_replica_applies_without_computing_them_are_counted(judged):
    alone = step(3, replicas=(0,))
    caught_up = dataclasses.replace(alone[-1], pid=1, replica=1, start="0/1")
    verdict = judged([*steps(range(2)), STRUCK, *step(2, replicas=(0,)), *alone, caught_up, *step(4)])
    assert verdict.steps_caught_up == 1


def test_the_others_wait_longer_for_a_replica_that_starts_slowly_but_not_for_ever():
    waits = [sum(absent_seconds(n, start_s) for n in range(7)) for start_s in (0.5, 4, 20, 1000, 2000)]
    assert waits[0] == waits[1] < 20 < waits[2] < waits[3] == waits[4]
    assert absent_seconds(100, 20) == absent_seconds(100, 0.5)


def test_rollback_beyond_the_newest_checkpoint_is_a_loss(judged):
    records = [*steps(range(6)), Saved(step=2), Saved(step=4), STRUCK, *again_from(2)]
    (finding,) = judged(records, Submission(137, [KILLED]), Submission()).findings
    assert finding.aspect is Aspect.LOSS and "from step 6 to step 2" in finding.text


@pytest.mark.parametrize(
    ("saved", "first", "holds"), [((2, 4), 2, True), ((2, 4), 0, False), ((4,), 0, False)]
)
def test_damaged_checkpoint_allows_the_one_before_but_never_step_zero(judged, saved, first, holds):
    records = [*steps(range(6)), *(Saved(step=number) for number in saved), STRUCK, *again_from(first)]
    verdict = judged(records, Submission(137, [KILLED]), Submission(damaged=True, doubtful=4))
    assert (verdict.findings == []) == holds


@pytest.mark.parametrize(
    ("status", "hasty", "holds"), [(1, False, False), (3, False, True), (3, True, False)]
)
def test_notice_loses_no_step_unless_the_launcher_says_so_after_trying(judged, status, hasty, holds):
    records = [*steps(range(6)), Saved(step=4), STRUCK, *again_from(4)]
    noticed = Submission(status, [v.Notice(step=5, point="apply.done")], hasty=hasty)
    verdict = judged(records, noticed, Submission())
    assert (verdict.findings == []) == holds


@pytest.mark.parametrize(
    ("output", "new_store", "holds"),
    [
        ("the job rolls back from step 6 to step 4", False, True),
        ("the job continues at step 4", False, False),
        ("the job continues at step 4", True, True),
    ],
)
def test_rollback_must_be_announced_unless_the_store_is_new(judged, output, new_store, holds):
    records = [*steps(range(6)), Saved(step=4), STRUCK, *again_from(4)]
    verdict = judged(records, Submission(137, [KILLED]), Submission(new_store=new_store), output=output)
    assert [finding.aspect for finding in verdict.findings] == [Aspect.OPERATOR] * (not holds)


def test_what_the_operator_saw_is_a_finding_or_a_check(judged):
    verdict = judged(steps(range(STEPS)), Submission(checks=["", "", "the page stays green"]))
    assert [str(finding) for finding in verdict.findings] == ["the page stays green"]
    assert verdict.exercised[Aspect.OPERATOR] == 2


def test_stop_loses_no_step(judged):
    stopped = Submission(0, [v.Order(replica=0, order="stop", step=5, point="apply.done")], stopped=True)
    before = [*steps(range(6)), Saved(step=4), STRUCK]
    assert judged([*before, *steps(range(6, STEPS), submission=1)], stopped, Submission()).findings == []
    assert judged([*before, *again_from(4)], stopped, Submission()).findings[0].aspect is Aspect.LOSS


def test_order_to_go_back_must_be_obeyed(judged):
    before = [*steps(range(6)), Saved(step=2), Saved(step=4), STRUCK]
    assert judged([*before, *again_from(2, 0)], Submission(sent_back=2)).findings == []
    (finding,) = judged([*before, *steps(range(6, STEPS))], Submission(sent_back=2)).findings
    assert "does not go back to step 2" in finding.text


@pytest.mark.parametrize(("resumed", "holds"), [(2, True), (0, False)])
def test_a_rollback_before_an_order_to_go_back_is_judged_by_the_checkpoints(judged, resumed, holds):
    records = [*steps(range(4)), Saved(step=2), STRUCK, *again_from(resumed)]
    submissions = Submission(137, [KILLED]), Submission(sent_back=6)
    findings = judged(records, *submissions).findings
    assert (Aspect.LOSS not in [finding.aspect for finding in findings]) == holds


@pytest.mark.parametrize(("gap", "text"), [(1, None), (0, "was told to skip"), (2, "skips samples 5 to 6")])
def test_exactly_the_ordered_samples_are_skipped(judged, gap, text):
    how = {"submission": 1, "branch": "b"}
    records = [*steps(range(6)), Saved(step=4), STRUCK, *step(4, base="", **how)]
    records += [record for n in range(5, STEPS) for record in step(n, start=n + gap, **how)]
    if not gap:  # an elastic job's other plan, so that its ledger is looked at
        records = records[:-6] + step(7, replicas=(0,), **how)
    verdict = judged(records, Submission(stopped=True, sent_back=4, skipped=5), Submission())
    assert [text in finding.text for finding in verdict.findings] == [True] * bool(text)


def torchft_job(restarted_at, first_sample):
    """The records of two replicas. The second is restarted, and then reads on from ``first_sample``."""
    records = []
    for number in range(STEPS):
        records += [STRUCK] * (number == restarted_at)
        for replica in (0, 1):
            life = int(replica == 1 and number >= restarted_at)
            who = {"pid": replica + 2 * life, "replica": replica, "start": f"0/{replica}/{life}"}
            sample = first_sample + number - restarted_at if life else number
            records.append(Batch(backward=0, call=0, module=0, rows=[100 * replica + sample], **who))
            names = {"step": number, "base": str(number), "lineage": str(number + 1)}
            records.append(Update(index=number, elastic=True, weights={"w": summarise(1.0)}, **names, **who))
    return records


@pytest.mark.parametrize(("first_sample", "texts"), [(5, []), (0, [REPEATS])])
def test_torchft_job_must_not_read_its_data_again_after_a_restart(tmp_path, first_sample, texts):
    judge = Judge(Run(tmp_path, (), [Submission()], torchft_job(STEPS, 0)))
    verdict = judge.judge(Run(tmp_path, (KILLED,), [Submission()], torchft_job(5, first_sample)))
    assert list(map(str, verdict.findings)) == texts and verdict.exercised[Aspect.REPLICAS] == 3


def test_process_that_the_job_restarts_itself_begins_another_start(tmp_path):
    updates = [Update(index=0, start="0", pid=pid, position=pid % 2) for pid in (10, 11, 10, 13, 12)]
    log = os.open(tmp_path / LOG, os.O_WRONLY | os.O_CREAT)
    for update in updates:
        append(log, update)
    os.close(log)
    assert [record.start for record in read_records(tmp_path)] == ["0", "0", "0", "0+", "0+"]


def test_trainer_is_given_every_variant_of_the_events_of_resuming(tmp_path):
    points = ("compute.launch", "checkpoint.save")
    reached = [Reached(point=p, step=n, replica=r) for p in points for n in range(STEPS) for r in (0, 1)]
    menu = Menu([Run(tmp_path, (), [], reached)], history_of([TRAINER, *steps(range(STEPS))]))
    faults = [fault for case in menu.cases(500, 0) for fault in case]
    assert {type(fault) for fault in faults} >= set(v.JOB_KINDS.values()) - {v.NodeLost, v.KeysExpired}
    assert {fault.folder for fault in faults if isinstance(fault, v.JobKilled)} == set(FOLDERS)
    assert {fault.order for fault in faults if isinstance(fault, v.Order)} == set(ORDERS)


def test_microbatch_that_a_tensor_parallel_group_shares_counts_once():
    def samples(*batches):
        records = [
            Batch(backward=n, call=n, module=0, rows=rows, position=at)
            for n, (at, rows) in enumerate(batches)
        ]
        return history_of([*records, Update(index=0)]).steps[0].samples

    assert samples((0, [1, 2]), (1, [1, 2])) == samples((0, [1, 2])) != samples((0, [1, 2]), (0, [1, 2]))


def test_replicas_that_apply_different_rates_are_named(judged):
    records = [*steps(range(3)), STRUCK, *steps(range(3, STEPS), rates=(0.1, 0.2))]
    finding = judged(records).findings[0]
    assert (finding.aspect, finding.step) == (Aspect.REPLICAS, 3) and "0.2, and 0.1" in finding.text


@pytest.mark.parametrize(
    ("start", "text"), [(7, None), (6, "repeats samples 6 to 6"), (9, "skips samples 7 to 8")]
)
def test_elastic_job_must_train_each_sample_once(judged, start, text):
    alone = {"replicas": (0,)}
    verdict = judged([*steps(range(3)), STRUCK, *steps(range(3, 7), **alone), *step(7, start=start, **alone)])
    assert [text in finding.text for finding in verdict.findings] == [True] * bool(text)
    assert not verdict.exercised[Aspect.WEIGHTS] and not verdict.exercised[Aspect.REPLICAS]


def test_elastic_job_must_read_the_same_content_at_one_place_of_the_ledger(judged):
    records = [*steps(range(3)), STRUCK, *steps(range(3, STEPS), replicas=(0,))]
    records[-2].rows = [1]
    (finding,) = judged(records).findings
    assert (finding.aspect, finding.step) == (Aspect.SAMPLES, 7) and "1 from step 1" in finding.text


def elastic_restart():
    """A job that loses a replica, so that no later step is comparable, and then restores step 4."""
    alone = {"replicas": (0,)}
    lost = [*steps(range(2)), STRUCK, *steps(range(2, 6), **alone), Saved(step=4)]
    how = {"submission": 1, "branch": "b", **alone}
    return lost, step(4, base="", **how) + steps(range(5, STEPS), **how)


def test_restored_state_is_compared_with_the_saved_one_although_no_step_is_comparable(judged):
    lost, again = elastic_restart()
    verdict = judged([*lost, *again], Submission(137, [KILLED]), Submission())
    assert verdict.findings == [] and verdict.exercised[Aspect.OTHER] == 2  # the steps that are redone
    again[2].other = dict(summarise_content("schedule", {"epoch": 0}))
    (finding,) = judged([*lost, *again], Submission(137, [KILLED]), Submission()).findings
    assert (finding.aspect, finding.step, finding.names) == (Aspect.OTHER, 4, ("schedule.epoch",))
    assert "schedule.epoch is 0, and 4 in the state that step 3 left" in finding.text


def test_scheduled_rate_is_compared_whichever_replicas_train(judged):
    lost, again = elastic_restart()
    again[-1].rates = {"w": {"lr": 0.05}}
    (finding,) = judged([*lost, *again], Submission(137, [KILLED]), Submission()).findings
    assert (finding.aspect, finding.step) == (Aspect.RATES, 7)
    again[-1].rate_factor = 0.5
    assert judged([*lost, *again], Submission(137, [KILLED]), Submission()).findings == []


def test_job_that_ends_early_or_unsaved_fails(judged):
    assert "ends after 5 steps" in judged(steps(range(5))).findings[0].text
    unsaved = judged([*steps(range(STEPS)), Saved(step=4)], saved=[Saved(step=STEPS)])
    assert "only 4 are saved" in unsaved.findings[0].text


def test_nothing_is_exercised_before_a_fault(judged):
    assert judged(steps(range(STEPS))).exercised.total() == 0


def test_only_points_that_both_undisturbed_runs_reached_are_drawn(tmp_path):
    common = [Reached(point="compute.launch", step=n, replica=r) for n in range(STEPS) for r in (0, 1)]
    by_chance = [Reached(point="ring.probe", step=n) for n in range(STEPS)]
    runs = [Run(tmp_path, (), [], common), Run(tmp_path, (), [], common + by_chance)]
    menu = Menu(runs, history_of([TRAINER, *steps(range(STEPS))]), without=["bad_node"])  # it strikes starts
    cases = menu.cases(30, 0)
    assert len(set(cases)) == 30 and cases == menu.cases(30, 0) != menu.cases(30, 1)
    assert "disk_full" not in menu.kinds  # this job never saves
    assert {case[0].point for case in cases} == {"compute.launch"}
    assert all(read_case(as_json(case)) == case and case[0].step < STEPS for case in cases)


def whole(*tensors):
    view = View()
    for position, tensor in enumerate(tensors):
        update = Update(index=0, position=position, weights={"w": summarise(tensor)})
        view.add(update)
    return view.tensors("weights")["w"]


@pytest.mark.parametrize("shape", [(), (5,), (40, 30), (6, 5, 4, 3)])
def test_sketches_estimate_the_distance_of_a_single_changed_element(shape):
    tensor = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    changed = tensor.clone()
    changed.view(-1)[-1] += 0.5
    assert whole(tensor).distance(whole(changed)) == pytest.approx(0.5, rel=1e-4)
    assert whole(tensor).distance(whole(tensor, tensor)) == 0


def test_small_tensor_has_the_sketch_that_any_other_would_have():
    tensor = torch.randn(3, 4, 5)
    assert whole(tensor).sketch == pytest.approx(whole(tensor.double()).sketch)


def test_memory_format_changes_no_summary():
    tensor = torch.randn(2, 3, 4, 5)
    assert summarise(tensor).digest == summarise(tensor.to(memory_format=torch.channels_last)).digest


def test_sample_has_one_digest_in_any_batch():
    inputs = torch.arange(12).view(4, 3)
    labels = torch.arange(4)
    rows = row_digests({"x": inputs, "y": labels, "count": torch.tensor(4)})
    assert len(set(rows)) == 4 and row_digests({"x": inputs[2:], "y": labels[2:]}) == rows[2:]


@pytest.mark.parametrize(("mended_at", "holds"), [(6, True), (STEPS, False)])
def test_after_a_flipped_bit_the_replicas_must_be_equal_again_at_the_end(tmp_path, mended_at, holds):
    (tmp_path / "output.txt").touch()
    spoilt = steps(range(3, mended_at))
    for update in (each for each in spoilt if isinstance(each, Update) and each.replica == 1):
        update.weights = {"w": summarise(-1.0)}
    records = [TRAINER, *steps(range(3)), STRUCK, *spoilt, *steps(range(mended_at, STEPS))]
    flip = v.CorruptParameter(rank=(1, 0), step=3, point="compute.launch")
    judge = Judge(Run(tmp_path, (), [Submission()], [TRAINER, *steps(range(STEPS))]))
    found = judge.judge(Run(tmp_path, (flip,), [Submission()], records)).findings
    assert [(each.aspect, each.step) for each in found] == ([] if holds else [(Aspect.REPLICAS, STEPS - 1)])


def plain_run(folder, faults=(), off_from=STEPS, exported=1.0):
    """A plain job with a fault before step 4. Its weights are others from step ``off_from`` on."""
    records = [
        Update(index=n, step=n, weights={"w": summarise(n + (n >= off_from) / 2)}) for n in range(STEPS)
    ]
    records[4:4] = [STRUCK] * len(faults)
    export = Exported(path=str(folder / "final.pt"), weights=summarise(exported))
    return Run(folder, faults, [Submission(struck=list(faults))], [*records, export])


@pytest.mark.parametrize(
    ("noisy", "off_from", "fails"), [(True, 1, False), (True, 4, True), (False, 1, True)]
)
def test_noise_before_the_first_fault_is_not_blamed_on_it(tmp_path, noisy, off_from, fails):
    judge = Judge(plain_run(tmp_path))
    judge.leeway = dataclasses.replace(judge.leeway, noise={("weights", ""): [1e-3]} if noisy else {})
    assert bool(judge.judge(plain_run(tmp_path, (KILLED,), off_from)).findings) == fails


def test_export_must_have_the_same_weights_unless_they_vary_anyway(tmp_path):
    judge = Judge(plain_run(tmp_path))
    wrong = plain_run(tmp_path, (KILLED,), exported=2.0)
    assert "the content of final.pt differs" in judge.judge(wrong).findings[0].text
    right = judge.judge(plain_run(tmp_path, (KILLED,)))
    assert Report(exercised=right.exercised).line(Aspect.EXPORTS) == "held (checked in 1 of 1 case)"
    judge.learn_from(plain_run(tmp_path, exported=3.0))
    assert judge.judge(wrong).findings == [] and not judge.judge(wrong).exercised[Aspect.EXPORTS]
    assert Report(unjudged_exports=judge.exported.unjudged).line(Aspect.EXPORTS) == "not compared: final.pt"


@pytest.mark.parametrize("moved", [False, True])
def test_older_weights_in_an_export_fail_unless_the_last_ones_are_in_another_place(tmp_path, moved):
    run = plain_run(tmp_path, (KILLED,), exported=2.0)
    run.records.insert(2, run.records.pop())
    run.records += [Exported(path=str(tmp_path / "other.pt"), weights=summarise(1.0))] * moved
    assert bool(Judge(plain_run(tmp_path)).judge(run).findings) != moved


PREVIOUS = "Clock.batch in previous"


def with_a_clock(run, wrong_in=()):
    for update in (each for each in run.records if isinstance(each, Update)):
        update.objects = {PREVIOUS: summarise(-1 if update.step in wrong_in else update.step)}
    return run


@pytest.mark.parametrize(
    ("wrong_in", "off_from", "failed"),
    [
        pytest.param([4, 5], STEPS, [], id="overwritten"),
        pytest.param([4], 5, [Aspect.OTHER, Aspect.WEIGHTS], id="overwritten after it has acted"),
        pytest.param(range(4, STEPS), STEPS, [Aspect.OTHER], id="lasting"),
        pytest.param([4, 6, 7], STEPS, [Aspect.OTHER], id="equal once by chance"),
    ],
)
def test_a_value_passes_only_if_it_is_overwritten_without_an_effect(tmp_path, wrong_in, off_from, failed):
    judge = Judge(with_a_clock(plain_run(tmp_path)))
    verdict = judge.judge(with_a_clock(plain_run(tmp_path, (KILLED,), off_from), wrong_in))
    assert [finding.aspect for finding in verdict.findings] == failed
    assert verdict.harmless == (set() if failed else {PREVIOUS})


def test_a_harmless_value_is_reported_once_and_passes_in_a_run_that_ends_with_it(tmp_path):
    judge, report = Judge(with_a_clock(plain_run(tmp_path))), Report()
    for wrong_in in ([4], [STEPS - 1]):
        verdict = judge.judge(with_a_clock(plain_run(tmp_path, (KILLED,)), wrong_in))
        assert verdict.findings == []
        report.note_harmless(verdict.harmless)
    assert str(report).count(PREVIOUS) == 1

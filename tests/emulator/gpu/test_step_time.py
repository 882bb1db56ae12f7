"""The prediction of a step's time from recordings. None of this needs torch."""

import gzip
import json
import lzma
import random

import pytest
from pytest import approx

from benchmarks.rehearsal import published
from benchmarks.rehearsal.published import TRACED, predicted_seconds, read_runs
from emulator.dry_run.step_time import headline
from emulator.gpu.models import GIB, MAX_DEVICES, MODELS
from emulator.gpu.timing import perfetto
from emulator.gpu.timing import recording as r
from emulator.gpu.timing.calibration import calibrated
from emulator.gpu.timing.costs import Costs, Rate, costs_of
from emulator.gpu.timing.prediction import (
    UNCERTAINTY,
    UNCHECKED,
    predict,
    representatives,
    step_seconds,
    typical_steps,
)
from emulator.gpu.timing.replay import _Gpu
from emulator.gpu.timing.work import FAMILY_OF, Work, attention, product
from ftruntime.protocol.errors import ConfigError

SIDE = MAX_DEVICES  # a second stream of GPU 0
# A byte takes a second, and the host takes no time.
PLAIN = Costs(dict.fromkeys(FAMILY_OF, Rate(0, 1)), 1, 0, 0, 0, 1)


def kernel(seconds):
    return Work("kernel", "memory", bytes=seconds)


def collective(seconds, kind="all_reduce", group="all"):
    return Work(kind, kind, bytes=seconds, group=group, ranks=2, per_host=2)


def recorded(step, rank=0, steps=3, job=""):
    """Return the recording of a program that calls ``step`` with its recorder."""
    recorder = r.Recorder()
    for _ in range(steps):
        step(recorder)
        recorder.end_step(0, optimizer=0)
    return recorder.take(job, rank)


def launching(*works):
    return lambda recorder: [recorder.add_work(r.LAUNCH, 0, work) for work in works]


def overlapped(recorder):
    recorder.order(0, SIDE)
    recorder.add_work(r.LAUNCH, SIDE, collective(5))
    recorder.add_work(r.LAUNCH, 0, kernel(4))
    recorder.order(SIDE, 0)
    recorder.count_flops(100, backward=False)
    recorder.count_flops(300, backward=True)  # with recomputation
    recorder.count_tokens(50, vocabulary=1000)
    recorder.count_tokens(7, vocabulary=10)


def test_a_collective_on_another_stream_is_exposed_only_where_no_kernel_covers_it():
    step = predict([recorded(overlapped)], PLAIN, peak_flops=120)
    assert (step.seconds, step.exposed_communication) == approx((5, 0.2))
    assert (step.tokens_per_second_per_gpu, step.mfu) == approx((10, 0.5))
    assert step.low_seconds < step.seconds < step.high_seconds
    assert step_seconds([recorded(launching(collective(5), kernel(4)))], PLAIN) == 9


def test_kernels_of_two_streams_share_their_gpu():
    def step(recorder):
        recorder.add_work(r.LAUNCH, SIDE, kernel(3))
        recorder.add_work(r.LAUNCH, 0, kernel(4))

    assert step_seconds([recorded(step)], PLAIN) == 7


def test_a_gpu_fills_its_gaps_like_a_calendar_of_whole_seconds():
    draw = random.Random(0)
    for _ in range(50):
        gpu, taken = _Gpu(), set()
        for _ in range(20):
            start, seconds = draw.randrange(80), draw.randint(1, 5)
            slots = [second for second in range(start, 200) if second not in taken][:seconds]
            taken.update(slots)
            assert gpu.occupy(start, seconds) == slots[-1] + 1


@pytest.mark.parametrize(("how", "seconds"), [("queued", 10), ("synchronized", 12), ("graph", 10)])
def test_the_host_costs_time_only_where_it_cannot_run_ahead(how, seconds):
    def step(recorder):
        if how == "graph":
            recorder.captured = captured = []
            launching(*[kernel(1)] * 10)(recorder)
            recorder.captured = None
            return recorder.replay(captured, 0, 0)
        launching(kernel(10))(recorder)
        if how == "synchronized":
            recorder.add(r.SYNC_STREAM, 0)

    assert step_seconds([recorded(step)], Costs(PLAIN.rates, 1, 2, 2, 0, 1)) == seconds


def test_a_collective_waits_for_its_slowest_rank_unless_that_recording_has_ended():
    fast = recorded(launching(kernel(1), collective(1)), steps=4)
    slow = recorded(launching(kernel(6), collective(1)), rank=1, steps=3)
    assert [step.seconds for step in typical_steps([fast, slow], PLAIN)] == [7, 7]


def test_a_pipeline_has_its_bubble():
    def stage(rank):
        def step(recorder):
            for source, target, seconds in ((0, 1, 1), (1, 0, 2)):
                send = collective(0, "send", f"{source} to {target}")
                for _ in range(4):
                    if rank == target:
                        recorder.add_work(r.ARRIVE, 0, send)
                    launching(kernel(seconds), *[send] * (rank == source))(recorder)

        return recorded(step, rank)

    assert step_seconds(representatives([stage(0), stage(1)]), PLAIN) == (4 + 1) * (1 + 2)


def test_an_optimizer_that_is_called_in_parts_makes_one_step():
    recorder = r.Recorder()
    for trains in (False, True, True, True):
        if trains:
            launching(kernel(100))(recorder)
            recorder.count_flops(0, backward=True)
        for _ in range(16):
            launching(kernel(1))(recorder)
            recorder.optimizer_stepped(0, 0)
    assert step_seconds([recorder.take("", 0)], PLAIN) == 116


def test_the_typical_step_is_no_evaluation_and_spans_all_optimizers():
    recorder = r.Recorder()
    for extra in (50, 0, 20, 0, 0, 0, 0, 0):
        for optimizer in (0, 1):
            launching(kernel(1 + extra * optimizer))(recorder)
            recorder.end_step(0, optimizer)
    recording = recorder.take("", 0)
    assert len(recording.steps) < 2 * r.MAX_STEPS and step_seconds([recording], PLAIN) == 2


def recording_of(steps):
    """Record steps that are usual (.), usual with an evaluation (e), or changed by a fault (x)."""
    recorder = r.Recorder()
    recorder.is_provisional = True
    for step in (*steps, "unfinished"):
        for _ in range(1 if step in ".e" else 2):
            recorder.add_work(r.LAUNCH, 0, kernel(1))
            recorder.count_flops(5, backward=False)
            recorder.count_tokens(7, vocabulary=9)
        if step == "e":
            recorder.add_work(r.LAUNCH, 0, kernel(9))
        for optimizer in (0, 1):
            recorder.optimizer_stepped(0, optimizer)
        if step != "unfinished":
            recorder.settle(step != "x")
    return recorder.take("", 0)


@pytest.mark.parametrize("pattern", ["......", ".xxxxxxxx..", ".x.x.x.x.x.x.x.", ".xx."])
def test_steps_that_a_fault_has_changed_leave_no_trace_in_the_recording(pattern):
    usual = min(pattern.count("."), r.MAX_STEPS)
    recording = recording_of(pattern)
    assert len(recording.steps) == 2 * usual and recording == recording_of("." * usual)


@pytest.mark.parametrize("pattern", ["xx...", "x..xx", "xxxx.xx.", "xex.", "x.xe", "ex."])
def test_a_first_step_only_begins_the_timing_and_the_shorter_of_two_others_counts(pattern):
    assert step_seconds([recording_of(pattern)], PLAIN) == step_seconds([recording_of("...")], PLAIN)


@pytest.mark.parametrize("pattern", ["x", "x.", "xx.xx", ".xx", ".xxe"])
def test_a_lone_step_that_may_have_an_evaluation_is_not_timed(pattern):
    assert not recording_of(pattern).steps


def test_only_one_job_and_its_distinct_ranks_are_replayed():
    step = launching(kernel(1))
    ranks = [recorded(step, 0), recorded(step, 1), recorded(launching(kernel(2)), 2)]
    chosen = representatives([recorded(step, steps=2, job="killed"), *ranks])
    assert chosen == [ranks[0], ranks[2]] and not representatives([recorded(step, steps=1)])


def test_the_trace_has_a_named_track_for_each_stream():
    events = json.loads(perfetto.trace(typical_steps([recorded(overlapped)], PLAIN)))["traceEvents"]
    tracks = {event["tid"]: event["args"]["name"] for event in events if event["name"] == "thread_name"}
    spans = {(tracks[e["tid"]], e["name"], e["ts"], e["dur"]) for e in events if e["ph"] == "X"}
    assert spans == {
        ("stream 1 of cuda:0", "all_reduce", 0, 5e6),
        ("the default stream of cuda:0", "kernel", 0, 4e6),
    }


@pytest.mark.parametrize("gpu", MODELS)
def test_each_gpu_has_costs_below_its_peak_rate(gpu):
    costs = costs_of(gpu)
    work = product("mm", "product_16", (8192, 8192), (8192, 8192), 2)
    assert set(costs.rates) == set(FAMILY_OF)
    assert 0.4 < work.flops / costs.seconds(work) / MODELS[gpu].peak_flops < 1


@pytest.mark.parametrize("gpu", MODELS)
def test_no_kind_of_work_is_free_or_beats_the_peak_even_at_the_low_end(gpu):
    costs = costs_of(gpu).scaled({family: 1 / (UNCHECKED * x) for family, x in UNCERTAINTY.items()})
    draw = random.Random(0)
    for kind in [kind for kind, family in FAMILY_OF.items() if family != "collectives"] * 20:
        work = Work("", kind, int(10 ** draw.uniform(0, 15)), int(10 ** draw.uniform(0, 11)))
        peak_flops = MODELS[gpu].peak_flops * (2 if kind == "product_8" else 1)
        assert costs.seconds(work) >= max(work.flops / peak_flops, work.bytes / costs.peak.bytes_per_s) > 0


@pytest.mark.parametrize(
    ("works", "launch_s", "limit", "guessed"),
    [
        ([kernel(9), Work("own", "triton", bytes=1)], 0, "memory", 0.1),
        ([kernel(1), Work("adam", "host_compute", bytes=4)], 0, "guessed", 1),
        ([kernel(1), collective(3)], 0, "collectives", 0),
        ([kernel(1)] * 5, 4, "host", 0.75),
    ],
)
def test_a_step_names_its_limit_and_has_no_figure_if_most_is_guessed(works, launch_s, limit, guessed):
    step = predict([recorded(launching(*works))], Costs(PLAIN.rates, 1, launch_s, 0, 0, 1), 1)
    assert (step.limit, step.guessed_share) == (limit, approx(guessed))
    assert (" s (" in headline(step)) == (guessed < 0.5)


def test_each_gpu_is_fitted_to_at_most_one_published_run():
    fitted = [run.gpu for run in read_runs() if run.fitted == "sustained"]
    assert len(fitted) == len(set(fitted))


@pytest.mark.parametrize(("gpu", "gbps", "published_s"), [("a100", 50, 0.0514), ("h100", 400, 0.00907)])
def test_an_all_reduce_between_two_hosts_takes_what_aws_has_published(gpu, gbps, published_s):
    """The figures are from the nccl-tests README of aws-samples/awsome-distributed-training."""
    costs = costs_of(gpu)
    on_network = Costs(costs.rates, 1, 0, 0, 0, gbps)
    work = Work("", "all_reduce", bytes=2 * GIB, ranks=16, per_host=8)
    assert on_network.seconds(work) == approx(published_s, rel=0.1)


def test_a_small_bucket_takes_each_hop_of_ftars_ring():
    work = Work("", "all_reduce", bytes=4096, ranks=12, by_ftar=True)
    assert costs_of("h100").seconds(work) == approx(22 * (3 * 8e-6 + 8e-6) + 10e-6, rel=0.01)


@pytest.mark.slow
def test_the_published_runs_are_predicted_as_well_as_the_manual_says():
    judged = [run for run in read_runs() if run.tokens_per_s and run.use == "judged"]
    errors = {
        run.name: abs(predicted_seconds(run, costs_of(run.gpu)) / run.step_seconds - 1) for run in judged
    }
    for run in judged:
        costs = run.on_network(costs_of(run.gpu))
        step = predict(published.recordings(run.name), costs, MODELS[run.gpu].peak_flops)
        assert step.low_seconds < run.step_seconds < step.high_seconds, run.name
        assert not run.blind or (errors.pop(run.name) < 0.44 and step.mostly_guessed)
    convolutions = [errors.pop(run.name) for run in judged if run.program == "convnet" and not run.blind]
    assert len(convolutions) >= 5 and max(convolutions) < 0.2
    assert errors.pop("megatron-small-gpt-pp2") < 0.6  # Python, which is not timed, sets its pace.
    assert sum(errors.values()) / len(errors) < 0.075 and max(errors.values()) < 0.35
    assert [name for name, error in errors.items() if error > 0.205] == ["llama8b-b200-compiled"]


def test_one_routing_explains_both_the_time_and_the_memory_of_the_run_with_experts():
    (run,) = (run for run in read_runs() if run.fitted == "--expert-skew")
    memory = json.loads((TRACED / f"{run.name}.json").read_bytes())["memory"]
    assert memory["reserved_bytes"] == approx(run.reserved_gib * GIB, rel=0.1)
    assert predicted_seconds(run, costs_of(run.gpu)) == approx(run.step_seconds, rel=0.1)


def test_a_newer_or_damaged_list_of_operations_is_refused(tmp_path):
    file = tmp_path / "operations.json.xz"
    r.write_recordings(file, recordings := [recorded(overlapped)])
    assert r.read_recordings(file) == recordings
    for content, message in ((lzma.compress(b'{"format": 2}'), "newer"), (b"text", "no list")):
        file.write_bytes(content)
        with pytest.raises(ConfigError, match=message):
            r.read_recordings(file)


def profiler_trace(factor, shapes=True, major=9):
    """Return a trace in which each family takes ``factor`` times its predicted time."""
    costs = costs_of("h100")
    square, query = [8192, 8192], [2, 32, 8192, 128]
    operators = [
        ("aten::mm", [square, square], product("", "product_16", square, square, 2)),
        ("aten::add_", [[GIB], [GIB], []], Work("", "memory", bytes=6 * GIB)),
        ("aten::_scaled_dot_product_flash_attention", [query] * 3, attention("", "flash", query, 8192, True)),
    ]
    events = []
    for index, (name, dims, work) in enumerate(operators):
        inputs = {"Input Dims": dims, "Input type": ["c10::BFloat16"] * len(dims)} if shapes else {}
        inputs["Concrete Inputs"] = ["", "", "", "0.", "True", "False"]
        link = {"correlation": index}
        events += [
            {"cat": "cpu_op", "name": name, "tid": 1, "ts": 10 * index, "dur": 5, "args": inputs},
            {"cat": "cuda_runtime", "tid": 1, "ts": 10 * index + 1, "args": link},
            {"cat": "kernel", "name": "vectorized", "dur": factor * 1e6 * costs.seconds(work), "args": link},
        ]
    sizes = {"In msg nelems": GIB // 8, "Out msg nelems": GIB, "dtype": "BFloat16", "Group size": 8}
    seconds = costs.seconds(Work("", "all_gather", bytes=2 * GIB, ranks=8, per_host=8))
    for late in (1, 1, 30) if shapes else ():
        args = {"Collective name": "_allgather_base", **sizes}
        events.append({"cat": "kernel", "dur": late * factor * 1e6 * seconds, "args": args})
    return json.dumps({"traceEvents": events, "deviceProperties": [{"name": "X", "computeMajor": major}]})


def test_calibration_finds_the_factor_of_each_family(tmp_path):
    (file := tmp_path / "trace.json.gz").write_bytes(gzip.compress(profiler_trace(1.5).encode()))
    factors = calibrated(costs_of("h100"), file, MODELS["h100"], 8).factors
    assert factors == approx(dict.fromkeys(["products", "attention", "memory", "collectives"], 1.5))


@pytest.mark.parametrize(
    ("options", "message"),
    [({"shapes": False}, "record_shapes"), ({"major": 8}, "is from a X"), ({"factor": 99}, "99 times")],
)
def test_a_trace_that_cannot_calibrate_is_refused(options, message, tmp_path):
    (file := tmp_path / "trace.json").write_text(profiler_trace(**{"factor": 1, **options}))
    with pytest.raises(ConfigError, match=message):
        calibrated(costs_of("h100"), file, MODELS["h100"], 8)


def test_work_without_a_fitted_coefficient_is_guessed_until_it_is_calibrated():
    matmul = Work("mm", "product_16")
    unfitted = Work("convolution", "convolution"), Work("mm", "product_32"), Work("_grouped_mm", "product_16")
    assert all(map(costs_of("h100").is_guessed, unfitted)) and not costs_of("h100").is_guessed(matmul)
    assert costs_of("t4").is_guessed(matmul) and not costs_of("t4").scaled({"products": 1.1}).is_guessed(
        matmul
    )

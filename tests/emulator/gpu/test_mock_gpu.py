"""Mock GPUs and ``fthsdp run``. What needs torch runs in other processes."""

import json
import random
from itertools import pairwise, permutations
from pathlib import Path

import pytest
from click.testing import CliRunner

from emulator.dry_run.faults import STEP_POINTS, check_faults, draw_faults
from emulator.dry_run.settings import DryRunSettings
from emulator.dry_run.striking import DryRunInjector
from emulator.gpu import management
from emulator.gpu.allocator import Allocator
from emulator.gpu.models import GIB, MIB, gpu_uuid, visible_gpus
from faultinject import POINTS, JobShape, Phase
from faultinject import vocabulary as v
from faultinject.live.injector import PHASE_POINTS, struck_file
from faultinject.live.network import STORE, DelayLines, Network
from fthsdp.cli import main
from ftruntime.protocol.tree import parent
from ftruntime.wire import Loop


@pytest.mark.parametrize("expandable", [False, True])
def test_allocator_blocks_never_overlap_and_all_memory_is_freed(expandable):
    draw, allocator, blocks = random.Random(0), Allocator(64 * GIB, lambda: None, expandable), []
    for _ in range(1000):
        if blocks and draw.random() < 0.45:
            allocator.free(blocks.pop(draw.randrange(len(blocks))))
        else:
            blocks.append(allocator.allocate(int(2 ** draw.uniform(0, 26)), draw.randrange(2)))
        spans = sorted((block.address, block.address + block.requested) for block in blocks)
        assert all(left[1] <= right[0] for left, right in pairwise(spans))
    for block in blocks:
        allocator.free(block)
    allocator.empty_cache()
    assert allocator.allocated.current == allocator.reserved.current == 0


def test_fragmentation_runs_out_of_memory_unless_segments_expand():
    allocator = Allocator(100 * MIB, lambda: None)
    allocator.free(allocator.allocate(60 * MIB, 0))
    allocator.allocate(2 * MIB, 0)
    with pytest.raises(MemoryError, match=r"2\.00 MiB are allocated and 58\.00 MiB more reserved"):
        allocator.allocate(70 * MIB, 0)
    allocator = Allocator(100 * MIB, lambda: None, expandable=True)
    allocator.free(allocator.allocate(60 * MIB, 0))
    allocator.allocate(2 * MIB, 0)
    assert allocator.allocate(70 * MIB, 0).size == 70 * MIB


def test_the_pages_of_expandable_segments_stay_with_their_stream_until_memory_runs_out():
    allocator = Allocator(200 * MIB, lambda: None, expandable=True)
    hole, kept = (allocator.allocate(size * MIB, 0) for size in (70, 5))
    allocator.free(hole)
    allocator.allocate(100 * MIB, 1)
    assert (allocator.peak_bytes, allocator.reserved.current, allocator.retries) == (105 * MIB, 180 * MIB, 0)
    allocator.allocate(80 * MIB, 1)  # takes the three pages of the hole that ``kept`` does not touch
    assert (allocator.reserved.current, allocator.retries) == (200 * MIB, 1)
    with pytest.raises(MemoryError):
        allocator.allocate(12 * MIB, 1)
    allocator.free(kept)
    allocator.allocate(12 * MIB, 1)


@pytest.mark.parametrize(
    ("listed", "gpus"), [("", []), ("2, 0", [2, 0]), ("1,-1,2", [1]), ("4", []), (gpu_uuid(3), [3])]
)
def test_visible_gpus_end_at_the_first_invalid_entry(listed, gpus, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", listed)
    assert visible_gpus(4) == gpus


def test_nvidia_smi_answers_queries_and_names_the_options_that_it_lacks(monkeypatch, capsys):
    monkeypatch.setenv(management.VARIABLE, f"2 {GIB} 9 0 580.00 NVIDIA H200")
    query = "--query-gpu=index,name,memory.total,fan.speed --format=csv,noheader,nounits -i 1"
    assert management.nvidia_smi(query.split()) == ["1, NVIDIA H200, 1024, [N/A]"]
    with pytest.raises(SystemExit):
        management.nvidia_smi(["topo", "-m"])
    assert "topo -m" in capsys.readouterr().err


def test_random_faults_follow_their_seed_and_every_phase_has_a_point():
    shape = JobShape(replicas=3, ranks_per_replica=8)
    assert draw_faults(20, 1, shape) == draw_faults(20, 1, shape) != draw_faults(20, 2, shape)
    check_faults(draw_faults(20, 1, shape), has_nodes=True)
    assert {POINTS[name].where for name in (*STEP_POINTS, *(PHASE_POINTS[p] for p in Phase))} == {"rank"}


def dry_run_of(faults, ranks, folder):
    return DryRunSettings((), "h100", None, MIB, None, 2, ranks, (0,), tuple(faults), folder)


@pytest.mark.parametrize(("ranks", "fan_out"), [(2, 32), (100, 2), (8192, 32)])
def test_folded_protocol_ranks_form_a_tree_and_represent_all_ranks(ranks, fan_out, tmp_path):
    faults = draw_faults(5, ranks, JobShape(replicas=2, ranks_per_replica=ranks), kinds=["crash"])
    seating = dry_run_of(faults, ranks, tmp_path).seating(fan_out)
    assert sum(seating.sizes) == ranks and all(seating.alone(fault.rank[1]) for fault in faults)
    heard = {child: position for position in seating.positions for child in seating.family(position)}
    assert heard == {position: parent(position, fan_out) for position in seating.positions[1:]}


@pytest.mark.parametrize(
    ("fault", "delayed"),
    [
        (v.Partition(groups=((0,), (1, "store")), duration=99), "ac as bc bs ca cb sa sb"),
        (v.Partition(groups=((1,), (0,)), one_way=True, duration=99), "ca cb"),
        (v.Partition(building=1, one_way=True, duration=99), "ca cb cs"),
        (v.LinkFlap(link=((0, 0), (1, 0)), duration=99), "ac ca"),
        (v.MessageDelay(host=(0, 1), seconds=1, duration=99), "ba bc"),
        (v.MessageLoss(replica=1, share=1, duration=99), "ca cb"),
        (v.BandwidthLoss(replica=1, factor=2, duration=99), "ca cb"),
        (v.StoreSlow(factor=2, duration=99), "as bs cs sa sb sc"),
        (v.StoreAway(duration=0), ""),
    ],
)
def test_a_fault_delays_only_its_own_links_from_its_onset(fault, delayed, tmp_path):
    parties = {"a": (0, 0), "b": (0, 8), "c": (1, 0), "s": STORE}
    dry_run = dry_run_of([fault], 16, tmp_path)
    network = Network(DryRunInjector(dry_run, (0, 0)), dry_run.shape)

    def late():
        return " ".join(x + y for x, y in permutations(parties, 2) if network.delay_s(parties[x], parties[y]))

    assert not late()
    struck_file(tmp_path, 0).mkdir(parents=True)
    assert late() == delayed


def test_a_delayed_message_holds_up_its_own_link_only():
    lines, arrived = DelayLines(loop := Loop()), []
    lines.put("a", 0.01, lambda: arrived.append(1))
    lines.put("a", 0, lambda: arrived.append(2))
    lines.put("b", 0, lambda: arrived.append(3))
    lines.put("a", 0, loop.stop)
    loop.run()
    assert arrived == [3, 1, 2] and lines.empty


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("h900 -- a.py", "no mock GPU 'h900'"),
        ("h100:0 -- a.py", "1 to 127 GPUs"),
        ("h100", "no script is given"),
        ("h100 -- b.py", "no script b.py"),
        ("h100 --replicas 2 -- sh a.py", "leave sh out"),
        ("h100 --json no/a.json -- a.py", "--json no/a.json"),
        ("h100 --trace no/a.json -- a.py", "--trace no/a.json"),
        ("h100 --calibrate a.py -- a.py", "a.py is no profiler trace"),
        ("h100 --calibrate b.json -- a.py", "b.json"),
        ("h100 --network-gbps nan -- a.py", "--network-gbps"),
        ("h100 --memory-gib nan -- a.py", "--memory-gib"),
        ("h100 --expert-skew nan -- a.py", "--expert-skew"),
        ("h100 --ranks {n} -- a.py", "--vary"),
        ("h100 --ranks 0 -- a.py", "--ranks"),
        ("h100 --vary n=1,2 -- a.py", "write {n} into"),
        ("h100 --vary n -- a.py {n}", "as batch=1,2,4"),
        ("h100 --vary n=4..1 -- a.py {n}", "rising range"),
        ("h100 --vary n=1..4 --vary m=1..4 -- a.py {n} {m}", "only one"),
        ("{gpu} --vary gpu=l4,h900 -- a.py", "no mock GPU 'h900'"),
        ("h100 --vary n=1,2 --replicas 2 -- a.py {n}", "--replicas is for one"),
        ("h100 --ranks 8192 -- a.py", "give --fold"),
        ("h100:8 --fold --unfold 8 -- a.py", "--ranks above 8"),
        ("h100 --random-faults 1 -- a.py", "give --replicas"),
        ("h100:2 --replicas 2 --on-gpu-loss shrink -- a.py", "give it to fthsdp launch"),
        ("h100 --replicas 2 --folder . -- a.py", "not empty"),
        ("h100 --replicas 2 --faults f.json -- a.py", "corrupt_chunk needs fthsdp emulate"),
    ],
)
def test_bad_input_gives_a_one_line_error(arguments, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a.py").touch()
    flip = {"kind": "corrupt_chunk", "rank": [0, 0], "at": 1}
    Path("f.json").write_text(json.dumps({"schema": 1, "faults": [flip]}))
    result = CliRunner().invoke(main, ["run", "--mock-gpu", *arguments.split()])
    assert result.exit_code == 2 and message in result.output and result.output.count("\n") == 1

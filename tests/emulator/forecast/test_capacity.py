"""A job that does not fit its machines is told so, with the nearest setting that does."""

import re
from pathlib import Path

import pytest

from emulator.forecast.capacity import (
    capacity,
    catch_up,
    gpu_memory,
    host_memory,
    network,
    notice,
    spare_hosts,
    storage,
    store,
    timeouts,
)
from emulator.forecast.job import changed
from emulator.forecast.job_file import read_job
from emulator.forecast.sizes import (
    crossings,
    exposed_seconds,
    ftar_seconds,
    link_bytes,
    network_of,
    sizes,
    write_gbytes,
)
from emulator.gpu.timing.ring import bucket_seconds
from emulator.virtual.cluster.network import Network
from ftruntime.protocol.config import Ftar
from tests.forecast_inputs import parse_job

JOBS = Path(__file__).parents[3] / "examples/jobs"
LLAMA = read_job(JOBS / "llama-405b-16k.yaml")


def _but(**settings):
    job = LLAMA
    for path, value in settings.items():
        job = changed(job, path.replace("__", "."), value)
    return job


def _mended(job, check):
    """``job`` with what the failed check says would help."""
    found = re.match(r"set (\S+) to (.*?)(?: \(|: |$)", check(job).mend)
    path, value = found[1], found[2]
    if path == "runtime.timeouts":
        given = dict(pair.split(": ") for pair in check(job).mend.partition(" to ")[2].split(", "))
        return changed(job, path, {**job.runtime.timeouts, **{name: float(s) for name, s in given.items()}})
    return changed(job, path, int(value))


@pytest.mark.parametrize("path", sorted(JOBS.glob("*.yaml")), ids=lambda path: path.stem)
def test_the_example_jobs_fit_their_clusters(path):
    assert [check.name for check in capacity(read_job(path)) if not check.ok] == []


@pytest.mark.parametrize(
    "job, check",
    [
        (_but(layout__replicas=128, model__activations_gib=50), gpu_memory),
        (_but(layout__replicas=128, cluster__host_memory_gib=512), host_memory),
        (_but(layout__replicas=64, cluster__nic_gbps=1), network),
        (_but(cluster__buildings=2, cluster__uplink_gbps=100), network),
        (_but(cluster__nic_gbps=0.1, layout__replicas=2), network),
        (_but(cluster__host_gbps=0.5, runtime__window=3), catch_up),
        (_but(cluster__host_gbps=0.01, model__activations_gib=60, runtime__window=3), catch_up),
        (_but(cluster__host_gbps=0.5, runtime__held_gib=3), catch_up),
        (_but(layout__replicas=128, cluster__store_writes_per_second=10), store),
        (_but(runtime__timeouts={"chunk": 100}), timeouts),
        (_but(runtime__timeouts={"round": 200, "lease": 50}), timeouts),
        (_but(model__step_seconds=70), timeouts),
        (_but(layout__spare_hosts=1), spare_hosts),
    ],
)  # fmt: skip
def test_a_job_that_does_not_fit_gets_the_nearest_setting_that_does(job, check):
    assert not check(job).ok
    assert check(_mended(job, check)).ok, check(job).mend


def test_a_recovering_replica_holds_no_more_bytes_than_a_trainer_allows():
    # A GPU has 12 GiB of state, 4 GiB of gradients and 64 GiB of its host, of which it may hold 26.
    job = _but(
        model__parameters=8192 * 2**30, cluster__host_memory_gib=512, cluster__host_gbps=1, layout__replicas=2
    )
    assert (host_memory(job).used, host_memory(job).ok) == (8 * (12 + 24), True)
    assert (catch_up(job).limit, catch_up(job).ok) == (5, False)
    assert not host_memory(changed(job, "runtime.held_gib", 60)).ok


@pytest.mark.parametrize(("replicas", "copies"), [(1, 2), (2, 3), (4, 5), (8, 6), (64, 6)])
def test_a_host_holds_two_saves_and_a_snapshot_for_up_to_four_other_replicas(replicas, copies):
    job = _but(layout__replicas=replicas, cluster__host_gbps=0.01 if replicas == 1 else 400)
    assert host_memory(job).used == 8 * copies * sizes(job).state / 2**30


def test_the_nearest_number_of_replicas_is_the_largest_that_fits():
    job = _but(layout__replicas=128, model__activations_gib=55)
    assert check_replicas(job) == 32
    assert not gpu_memory(changed(job, "layout.replicas", 64)).ok


def check_replicas(job):
    return _mended(job, gpu_memory).layout.replicas


def test_too_little_memory_for_any_layout_is_reported():
    assert "use more GPUs" in gpu_memory(_but(model__activations_gib=90)).mend


@pytest.mark.parametrize(
    ("activations_gib", "on_gpu_loss", "reduced_gib"),
    [(30, "restart", 0), (1, "restart", 0), (0.25, "restart", 0.75), (30, "shrink", 1)],
)
def test_reduced_gradients_take_the_place_of_the_activations(activations_gib, on_gpu_loss, reduced_gib):
    job = _but(model__parameters=2048 * 2**28, model__activations_gib=activations_gib)
    alone = changed(changed(job, "cluster.gpus", 2048), "layout.replicas", 1)
    more_gib = gpu_memory(changed(job, "runtime.on_gpu_loss", on_gpu_loss)).used - gpu_memory(alone).used
    assert more_gib == pytest.approx(reduced_gib + 1 / 16, rel=1e-4)


def test_mixed_precision_takes_float32_gradients_in_memory_and_on_the_network():
    job = _but(model__parameters=2048 * 2**28, model__activations_gib=0, runtime__microbatches=1)
    assert gpu_memory(job).used == pytest.approx(20 / 4 + 1 / 16, rel=1e-6)
    assert gpu_memory(
        read_job(JOBS / "llama-405b-16k.yaml", settings=["runtime.chunk_mib=8"])
    ).used == pytest.approx(gpu_memory(LLAMA).used + 3 / 16 - sizes(LLAMA).gradients / 16 / 2**30)
    halved = changed(job, "runtime.wire_dtype", "bfloat16")
    assert link_bytes(halved) == link_bytes(job) / 2
    assert ftar_seconds(halved) == pytest.approx(ftar_seconds(changed(job, "cluster.nic_gbps", 800)))


@pytest.mark.parametrize(("buildings", "expected"), [(1, 0), (3, 3), (5, 5), (12, 12)])
def test_the_ring_crosses_once_for_each_building(buildings, expected):
    job = changed(read_job(JOBS / "paper-98k.yaml"), "cluster.buildings", buildings)
    assert crossings(job).total() == expected


@pytest.mark.parametrize("uplink_gbps", [None, 1000.0])
def test_the_slowest_link_of_the_ring_is_that_of_the_emulated_network(uplink_gbps):
    job = changed(read_job(JOBS / "paper-98k.yaml"), "cluster.uplink_gbps", uplink_gbps)
    latency, byte = Network(12, 8192, network_of(job)).link((0, 0), (1, 0))
    each_s = bucket_seconds(sizes(job).gradients / 32, 12, byte, latency, Ftar())
    assert ftar_seconds(job) == pytest.approx(32 * each_s)
    assert ftar_seconds(job) > 22 * (sizes(job).gradients / 12 * byte + 32 * latency)


def _between_buildings(replicas, bucket_bytes, buckets):
    """A job whose ring has the hardware of benchmarks/ftar/modelled_ring.py, with 60 µs of latency."""
    return parse_job(
        f"cluster: {{gpus: {8 * replicas}, buildings: {replicas}, nic_gbps: 388, oversubscription: 1}}\n"
        f"model: {{parameters: {2 * bucket_bytes * buckets}, buckets: {buckets}, step_seconds: 1}}\n"
        f"layout: {{replicas: {replicas}}}\n",
    )


@pytest.mark.parametrize(
    ("replicas", "bucket_bytes", "buckets", "modelled_share"),
    [(4, 109 * 10**6, 36, 0.88), (4, 25 << 20, 152, 0.495), (12, 109 * 10**6, 36, 0.668)],
)
def test_each_bucket_pays_the_latency_of_its_ring(replicas, bucket_bytes, buckets, modelled_share):
    job = _between_buildings(replicas, bucket_bytes, buckets)
    assert link_bytes(job) / ftar_seconds(job) / 48.5e9 == pytest.approx(modelled_share, rel=0.1)


def test_no_faster_network_is_suggested_against_latency():
    job = changed(_between_buildings(2, 10**5, 5000), "cluster.uplink_gbps", 10**5)
    assert not network(job).ok and network(job).mend.startswith("lower model.buckets")
    assert network(changed(job, "model.buckets", 50)).ok


def test_only_the_last_backward_pass_hides_the_all_reduce():
    job = _between_buildings(4, 109 * 10**6, 36)
    assert exposed_seconds(changed(job, "runtime.microbatches", 1)) == pytest.approx(ftar_seconds(job) / 36)
    assert exposed_seconds(job) == pytest.approx(ftar_seconds(job) - 2 / 3 / 8 * 35 / 36)


@pytest.mark.parametrize(
    "check, setting",
    [
        (gpu_memory, {"model__activations_gib": 90}),
        (host_memory, {"cluster__host_memory_gib": 1e-3}),
        (network, {"cluster__nic_gbps": 1e-3}),
        (catch_up, {"cluster__host_gbps": 1e-4}),
        (store, {"cluster__store_writes_per_second": 1e-3}),
    ],
)
def test_a_job_that_never_fits_tries_each_layout_once(monkeypatch, check, setting):
    tried = set()

    def once(job, path, value):
        assert (path, value) not in tried
        tried.add((path, value))
        return changed(job, path, value)

    monkeypatch.setitem(check.__globals__, "changed", once)
    found = check(_but(cluster__gpus=100_800, layout__replicas=120, **setting))
    assert not found.ok and found.mend and ("layout.replicas", 2) in tried


@pytest.mark.slow
@pytest.mark.parametrize("bursts", [0.0, 0.01])
def test_a_job_that_mostly_lacks_its_quorum_is_refused_without_emulation(bursts):
    job = changed(changed(LLAMA, "failures.bursts", bursts), "failures.restart_seconds", 600)
    job = changed(changed(job, "layout.replicas", 4), "layout.min_replicas", 2)
    assert "quorum" not in [check.name for check in capacity(changed(job, "failures.mtbf_minutes", 5))]
    (check,) = [each for each in capacity(changed(job, "failures.mtbf_minutes", 1)) if each.name == "quorum"]
    assert not check.ok and check.used == pytest.approx(68, abs=8)  # Each replica is up for 240 s of 840.


def test_the_default_storage_is_the_measured_one_scaled_to_the_job():
    job = parse_job("cluster: {gpus: 1008}\nmodel: {parameters: 8e9, step_seconds: 5}\nlayout: {replicas: 1}")
    assert write_gbytes(job) == pytest.approx(80)


@pytest.mark.parametrize(
    ("given", "verdicts"),
    [
        ("", ["warning", "warning"]),
        ("notice_seconds: 30", ["warning", "warning"]),
        ("notice_seconds: 5 min", ["warning", "ok"]),
        ("storage_gbytes: 1", ["NO", "warning"]),
        ("storage_gbytes: 1, notice_seconds: 30", ["NO", "NO"]),
        ("storage_gbytes: 10, notice_seconds: 30", ["ok", "ok"]),
    ],
)
def test_slow_saves_fail_a_job_only_by_its_own_figures(given, verdicts):
    job = parse_job(
        "cluster: {gpus: 8}\nmodel: {parameters: 8e9, step_seconds: 5}\nlayout: {replicas: 1}\n"
        f"runtime: {{checkpoint_every: 10}}\ncheckpoints: {{{given}}}"
    )
    assert [storage(job).verdict, notice(job).verdict] == verdicts

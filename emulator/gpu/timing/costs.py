"""The duration of one kernel or collective on a GPU.

``benchmarks/rehearsal/fit_costs.py`` writes the coefficients in ``costs.json``, and credits their sources.
"""

import math
from collections.abc import Mapping
from functools import cache
from pathlib import Path

import msgspec

from ftruntime.protocol.config import Ftar

from .ring import bucket_seconds
from .work import FAMILY_OF, UNFITTED_KINDS, UNFITTED_NAMES, Work

FILE = Path(__file__).with_name("costs.json")
HOST = "host"  # the family of the time that the host needs to queue work
UNFITTED = "unfitted"  # names a further factor for the kernels whose coefficients are assumed
NETWORK_SHARE = 0.85  # of the line rate, which NCCL reaches between hosts
NETWORK_HOP_S = 8e-6
# The peak of tensor cores in 8 bits and in TF32, as a multiple of that in 16 bits.
PEAK_FACTORS = {"product_8": 2, "product_tf32": 0.5, "convolution_32": 0.5}
WIDE_SHARE = 0.8  # The rates of products in float32 and float64 are this share of the data sheet's.
# How much longer matmuls and attention may take under a site's power limit. The factor is set so that the
# interval holds the one published run on such B200s. The other GPUs' runs show no such spread.
POWER_LIMITED = {"b200": 1.35}


class Rate(msgspec.Struct, frozen=True, omit_defaults=True):
    """Holds the latency and throughput of one kind of kernel. For a collective, ``latency_s`` is per hop."""

    latency_s: float
    bytes_per_s: float
    flops_per_s: float = math.inf
    scores_per_s: float = math.inf


class Costs(msgspec.Struct, frozen=True):
    """Predicts the durations of kernels and collectives for one GPU model, its host and its network.

    sustained:     the share of their benchmarked rate that tensor cores keep up during training
    launch_s:      the host's time for one kernel
    collective_s:  the host's time for one collective
    interference:  the share of a collective's duration that other kernels of the GPU lose
    network_gbps:  the line rate between hosts, for each GPU
    factors:       a multiplier for the durations of each family of kernels, such as matmuls
    peak:          the data sheet's memory bandwidth and 16-bit matmul rate, which no kernel exceeds
    checked:       whether any published run has been compared with these coefficients
    timed:         whether they are fitted to operator timings of this chip, and not scaled from another
    power_limited: a further factor for matmuls and attention at the high end of a step's interval
    """

    rates: dict[str, Rate]
    sustained: float
    launch_s: float
    collective_s: float
    interference: float
    network_gbps: float
    factors: dict[str, float] = {}
    peak: Rate = Rate(0, math.inf)
    checked: bool = True
    timed: bool = True
    power_limited: float = 1.0

    def is_guessed(self, work: Work) -> bool:
        """Return whether the duration of ``work`` rests on neither timings nor a calibration."""
        family = FAMILY_OF[work.kind]
        if family in self.factors:
            return False
        if family == "collectives":
            return not self.checked  # These GPUs have the assumed rate of PCIe.
        return family == "guessed" or _is_unfitted(work) or not (self.timed or family == "memory")

    def scaled(self, factors: Mapping[str, float]) -> Costs:
        """Return a copy in which the durations of kernel families are multiplied by their ``factors``."""
        combined = {family: factor * self.factors.get(family, 1) for family, factor in factors.items()}
        return msgspec.structs.replace(self, factors=self.factors | combined)

    def host_seconds(self, work: Work) -> float:
        return (self.collective_s if work.group else self.launch_s) * self.factors.get(HOST, 1)

    def seconds(self, work: Work) -> float:
        """Return the predicted seconds of a kernel or collective, never less than at the GPU's peak rates."""
        family = FAMILY_OF[work.kind]
        rate = self.rates[work.kind]
        if family == "collectives":
            return self._collective_seconds(work, rate) * self.factors.get(family, 1)
        computing_s = (work.flops / rate.flops_per_s + work.scores / rate.scores_per_s) / self.sustained
        moving_s = work.bytes / rate.bytes_per_s
        # The longer of the two dominates, but they never overlap wholly.
        seconds = (rate.latency_s + math.hypot(computing_s, moving_s)) * self.factors.get(family, 1)
        if UNFITTED in self.factors and _is_unfitted(work):
            seconds *= self.factors[UNFITTED]
        return max(seconds, self._least_seconds(work))

    def _least_seconds(self, work: Work) -> float:
        """Return the duration of ``work`` at the GPU's peak rates, the lower bound of any prediction."""
        flops_per_s = self.peak.flops_per_s * PEAK_FACTORS.get(work.kind, 1)
        if work.kind in ("product_32", "product_64"):
            flops_per_s = self.rates[work.kind].flops_per_s / WIDE_SHARE
        return max(work.flops / flops_per_s, work.bytes / self.peak.bytes_per_s)

    def _collective_seconds(self, work: Work, rate: Rate) -> float:
        """Return a collective's time: hop latencies plus transfer on the slower of NVLink and the network."""
        if work.by_ftar:
            byte_s = 8e-9 / (NETWORK_SHARE * self.network_gbps)
            return bucket_seconds(work.bytes, work.ranks, byte_s, NETWORK_HOP_S, Ftar())
        ranks = work.ranks
        hosts = ranks / work.per_host
        others = (ranks - 1) / ranks
        hops = work.per_host - 1.0
        network_hops = 0.0
        inside = others  # the share of the buffer that passes one GPU's NVLink
        outside = others / work.per_host  # and its network card; the rings of a host use all its cards
        if work.kind == "all_reduce":  # a tree between the hosts
            inside = 2 * (work.per_host - 1) / work.per_host
            outside = 2 * (hosts - 1) / ranks
            network_hops = 2 * math.log2(hosts)
        elif work.kind == "all_to_all":
            outside = 1 - 1 / hosts
            network_hops = min(1, hosts - 1)
        elif work.kind in ("send", "broadcast"):
            inside = min(1, ranks - 1)
            outside = 1 / work.per_host
            network_hops = math.log2(hosts)
        else:  # a ring through all ranks
            hops *= hosts
            network_hops = hosts - 1
        network_bytes_per_s = NETWORK_SHARE * self.network_gbps * 1e9 / 8 if hosts > 1 else math.inf
        moving_s = work.bytes * max(inside / rate.bytes_per_s, outside / network_bytes_per_s)
        return (1 + hops) * rate.latency_s + network_hops * NETWORK_HOP_S + moving_s


def _is_unfitted(work: Work) -> bool:
    return work.kind in UNFITTED_KINDS or bool(UNFITTED_NAMES.search(work.name))


class CostFile(msgspec.Struct):
    """The content of ``costs.json``."""

    sources: list[str]
    gpus: dict[str, Costs]


@cache
def costs_of(gpu: str) -> Costs:
    """Return the kernel cost model of a GPU type, such as ``h100``."""
    costs = msgspec.json.decode(FILE.read_bytes(), type=CostFile).gpus[gpu]
    return msgspec.structs.replace(costs, power_limited=POWER_LIMITED.get(gpu, 1.0))

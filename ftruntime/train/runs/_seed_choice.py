"""Chooses the seeds of the job that a process enters (docs/train.md).

    the start                                         its seeds
    ------------------------------------------------  ---------------------------------------------
    continues its job                                 the job's
    begins a later phase                              the job's, or one that the script has set for it
    begins a job                                      the script's, or without one torch's random seed
    begins a job again that has saved nothing         the job's, or the script's after an edit
    begins with another job's checkpoint              that job's
    does so with a seed that was changed on purpose   that job's order, and the script's other draws

A branch keeps the order because it begins within an epoch, where another would repeat and skip samples.
Replicas that begin together agree through ``starts/seeds-KEY/N/seeds.json`` in the folder of checkpoints.
Without that folder, they refuse a seed that may be the system's, and the store admits only equal ones.
"""

import time
import zlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.checkpoints.notes import create_note, read_note
from ftruntime.checkpoints.runs import Run, noted_weights
from ftruntime.observe import inform, say
from ftruntime.protocol._job_seeds import JobSeeds
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.description import CHOSEN_SEED, SYSTEM_SEED, Program
from ftruntime.train.checkpoints.initial_state import POLL_S, mark_start
from ftruntime.train.membership.environment import Environment
from ftruntime.train.membership.failure_report import job_refusal
from ftruntime.train.membership.standalone import launched

from .phases import Phase
from .resumption import Resumed

FIRST_REPLICA_S: Final = 30.0  # the longest wait for the seed of replica 0
OTHER_ZERO: Final = SYSTEM_SEED  # the seed 0 of a branch whose parent has ignored another seed


def script_seed(program: Program) -> int | None:
    """Return the script's seed, or None if it may be the system's. torch adds 2**64 to a negative one."""
    return program.seed if min(program.seed, (1 << 64) - program.seed) < SYSTEM_SEED else None


def has_other_seed(own: Program, run: Run) -> bool:
    """Whether the script has a seed that is neither the job's, nor the one that it had in ``run``."""
    return script_seed(own) not in (None, JobSeeds.of(run.config).draws or None, (run.program or own).seed)


def choose_seeds(
    me: Environment,
    resumed: Resumed,
    own: Program,
    order_seed: Callable[[int], int],
    phase: Phase,
) -> JobSeeds:
    """Return the job's seeds. Only rank 0 of a replica calls it. Raises ConfigError."""
    run, config, is_later_phase = resumed.predecessor, resumed.loaded.config, bool(phase.earlier)
    if run is None and (resumed.found.head is not None or config.origin.ledger):
        return JobSeeds()  # its release has stored no settings
    if me.checkpoints is None and launched() and script_seed(own) is None:
        if run is None:
            raise job_refusal(
                f"the seed {own.seed} may be the system's, which replicas and restarts share only through a "
                "folder: set FTHSDP_CHECKPOINTS, or call torch.manual_seed with a number below 2**40"
            )
        return JobSeeds.of(run.config)
    if run is not None and resumed.previous:
        seeds = JobSeeds.of(run.config)
    else:
        seeds = _of_phase(own, run, phase) if run and is_later_phase else _proposed(own, run, me.begin_with)
        parent = JobSeeds.of(run.config) if run and me.begin_with and not is_later_phase else None
        if parent is None:
            seeds = seeds._replace(order=order_seed(seeds.order))
        if me.checkpoints is not None and me.replicas > 1:
            seeds = _agreed(me, me.checkpoints, resumed.found.job_id, config, seeds)
        if parent not in (None, seeds) and script_seed(own) is not None and not me.replica:
            say(
                f"the seed {own.seed} changes this branch's augmentation, dropout and noise, but not its "
                "order of samples: for another order, give the loader a generator="
            )
    is_unused = script_seed(own) not in (None, 0 if seeds.draws == OTHER_ZERO else seeds.draws)
    if is_unused and not me.replica and (run is None or has_other_seed(own, run)):
        # A job without a saved step looks new to its user.
        log = say if own.seed < CHOSEN_SEED and not resumed.newest_saved()[0] else inform
        log(f"the job keeps the seed of its first start: to use the seed {own.seed}, give another --folder")
    return seeds


def _ignores_its_seed(run: Run) -> bool:
    """Whether ``run`` is of a job that began with a seed before release 0.9."""
    return not JobSeeds.of(run.config).draws and bool(script_seed(run.program or Program()))


def _of_phase(own: Program, run: Run, phase: Phase) -> JobSeeds:
    """Return the seeds for the phase after ``run``, which may be the next trial of a loop over seeds."""
    is_chosen = own.seed != phase.last_seed or (has_other_seed(own, run) and own.seed < CHOSEN_SEED)
    if is_chosen and not _ignores_its_seed(run):
        return JobSeeds(own.seed, own.seed)
    return JobSeeds.of(run.config)


def _proposed(own: Program, run: Run | None, base: Path | None) -> JobSeeds:
    """Return the seeds for a job that replaces ``run``, or that branches from its checkpoint ``base``."""
    seed = own.seed
    if run is None:
        return JobSeeds(seed, seed)
    kept, is_edited = JobSeeds.of(run.config), bool(own.edits(run.program or own))
    if base is None:
        return JobSeeds(seed, seed) if is_edited else kept
    is_other = has_other_seed(own, run) or (script_seed(own) is None and seed != (run.program or own).seed)
    if not (is_other and (is_edited or seed < CHOSEN_SEED)):
        return kept
    is_of_a_replica = any(one.seed == seed for one in noted_weights(base.parent).values())
    draws = OTHER_ZERO if not seed and _ignores_its_seed(run) else seed
    return kept if is_of_a_replica else kept._replace(draws=draws)


def _agreed(me: Environment, checkpoints: Path, job_id: str, config: JobConfig, own: JobSeeds) -> JobSeeds:
    """Return the seeds that were noted first. Replica 0 gets a lead, or the model of a script with
    ``seed + replica`` would depend on which process starts faster. The system's seeds are all as good."""
    key = zlib.crc32(repr((job_id, me.token, config.replaces, config.origin)).encode())
    waits = me.replica and script_seed(Program(seed=own.draws))
    lead_s = min(config.timeouts.start_grace, FIRST_REPLICA_S) if waits else 0.0
    deadline_s = time.monotonic() + lead_s
    try:
        mark = partial(mark_start, checkpoints / "starts" / f"seeds-{key:08x}", me)
        file = within(JOIN_S, mark).with_name("seeds.json")
        while time.monotonic() < deadline_s and not within(JOIN_S, file.exists):
            time.sleep(POLL_S)
        within(JOIN_S, partial(create_note, file, own))
        return within(JOIN_S, partial(read_note, file, JobSeeds)) or own
    except OSError:  # the store admits only replicas with equal seeds
        return own

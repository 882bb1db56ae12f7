"""Runs a process of a replica that has lost GPUs: one model and optimizer, and a driver per position
covered."""

import math
import os
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace
from torch import Tensor

from ftruntime.checkpoints import BadCheckpoint, folder_of
from ftruntime.checkpoints.runs import INITIAL, read_run
from ftruntime.control.shrink_rules import read_rules
from ftruntime.driver import Driver, Settings, Work
from ftruntime.driver.joint_worker import JointWork, JointWorker
from ftruntime.observe import observed
from ftruntime.protocol._job_seeds import JobSeeds
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.description import packed
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.plan import beginning
from ftruntime.protocol.shrink import ShrunkLayout, owned_positions
from ftruntime.train.admission.coming_test import will_be_compared
from ftruntime.train.execution import Execution
from ftruntime.train.membership.environment import Environment
from ftruntime.train.membership.failure_report import LayoutError
from ftruntime.train.model.boxes import shardings_of
from ftruntime.train.model.replica_collectives import gathered
from ftruntime.train.process import RankProcess
from ftruntime.train.runs.phases import Phase
from ftruntime.train.runs.script_program import ScriptProgram
from ftruntime.train.start_up import Entry, Script, apply_seeds, tell_trainee
from ftruntime.train.state.trainee import TorchTrainee

from .body import ShrunkBody
from .equivalence import check_equal, constants, described, digest_of, named_parameters
from .hooks import watched
from .masters import Masters
from .model_link import ModelLink
from .padding import paddings_of
from .positions import JointTrainee, PositionTrainee
from .shelf import JointShelf, PositionShelf
from .whole_layout import read_layout


class ShrunkProcess(RankProcess):
    """Runs one or more positions in one process, after its replica has lost GPUs. It uses the job
    configuration that a full-size replica has stored in ``folder``, not the one that the script computes."""

    def __init__(self, me: Environment, script: Script, folder: Path) -> None:
        super().__init__(me, script)
        if refusal := read_rules(folder).refusal:
            raise ConfigError(refusal)
        self._whole = read_layout(folder)
        params = named_parameters(script.model)
        self._check_mesh()
        paddings = paddings_of(script.model)
        check_equal(self._whole.parameters, described(params, paddings))
        owned = list(owned_positions(self._whole.ranks, me.missing).values())
        self._positions = sorted(owned[me.position])
        self.updated = self._masters = Masters(script.model, self._whole, self._positions)
        self._link = ModelLink(
            self._masters, shardings_of(params, me.position), script.layout, owned, paddings
        )
        for optimizer in script.optimizers.all:
            self._masters.give_to(optimizer)
        self._handles = [one.register_state_dict_pre_hook(_refuse_export) for one in script.optimizers.all]
        self.hooks = script.hooks._replace(
            before=watched("before_update", script.hooks.before, self._sharded_tensors),
            after=watched("after_update", script.hooks.after, self._sharded_tensors),
        )
        self._worker = JointWorker(len(self._positions))
        self._is_main = False

    def _check_mesh(self) -> None:
        me = self._me
        whole = self._whole
        if me.ranks + len(me.missing) != whole.ranks or me.missing[-1] >= whole.ranks:
            raise LayoutError(
                f"FTHSDP_MISSING is {list(me.missing)} and WORLD_SIZE {me.ranks}: together they must be the "
                f"{whole.ranks} positions of a replica"
            )
        tp = me.ranks // self._layout.batch_ranks
        whole_tp = whole.ranks // whole.batch_ranks
        if whole.probe is None:
            check_equal({"the size of 'tp'": whole_tp}, {"the size of 'tp'": tp})
        else:
            check_equal(
                {"the size of 'dp'": whole.batch_ranks}, {"the size of 'dp'": self._layout.batch_ranks}
            )
        # In an elastic batch a mean weighs each replica by its share, which has shrunk with its ranks.
        rules = ("sum", "mean") if whole.at(0).config.batch == "constant" else ("sum",)
        self._script.buffers.stand_for(whole.ranks, dict.fromkeys(rules, whole_tp / tp))

    def _sharded_tensors(self) -> list[Tensor]:
        states = (state for table in self._script.optimizers.states for state in table.values())
        values = (value for state in states for value in state.values())
        return [*self._masters.originals, *self._masters.slots, *(v for v in values if isinstance(v, Tensor))]

    def prepare(self, trainee: TorchTrainee, execution: type[Execution]) -> None:
        """Load the job's initial state, open the data, and make a driver for each position this process
        runs."""
        me = self._me
        whole = self._whole
        self.trainee = trainee
        if me.checkpoints is None:
            raise LayoutError("FTHSDP_CHECKPOINTS is not set: a shrunk replica reads the initial state there")
        self.config = whole.at(self._positions[0]).config
        totals = list(self.config.ftar.buckets[len(self._masters.buckets[self._positions[0]]) :])
        check_equal({"the size of the totals": totals}, {"the size of the totals": trainee.more_bucket_bytes})
        true, padded = (sum(math.prod(s.shape) for s in side.shardings) for side in (whole, self._link))
        speed = me.ranks / whole.ranks * (true / padded)  # matmuls take as long on zeros
        self._shrunk = ShrunkLayout(me.missing, speed, whole.batch * self._layout.batch_ranks)
        self.body = ShrunkBody(trainee, self._script, self._link)
        tell_trainee(trainee, me, self.config, self._script.ramp)
        self._execution = execution(me, trainee, self.config)
        self.audit |= self._execution.audit
        shelf = JointShelf(
            folder_of(me.checkpoints, beginning(self.config).lineage), trainee, self._masters, me
        )
        joint = JointTrainee(trainee, self._link)
        trainees = {position: PositionTrainee(joint, position) for position in self._positions}
        samples = self._feed.sample(me.position)
        program = ScriptProgram(me, trainee, self._script.buffers, samples, self._feed.maker).own
        description = packed({"config": self.config, "program": program})
        self._load_initial_state(trainees, shelf)
        try:
            run = read_run(shelf.folder)
        except BadCheckpoint as error:
            raise LayoutError(str(error)) from None
        phase, key = self._script.phase or Phase(me), "" if run is None else run.key
        self.entry = Entry(me, phase, self.config, self._execution, shelf, description, key)
        if run is not None and self._feed.state is not None:
            self._feed.state.counted = run.counted or {}
        apply_seeds(JobSeeds.of(self.config), self._feed, trainee)
        self._prepare_feed()
        self.drivers = [
            Driver(
                self._settings(whole.at(at).config, at),
                trainees[at],
                PositionShelf(shelf, at),
                trainee.place,
                worker,
            )
            for at, worker in zip(self._positions, self._worker.workers, strict=True)
        ]

    def _load_initial_state(self, trainees: dict[int, PositionTrainee], shelf: JointShelf) -> None:
        """Load the job's initial checkpoint, and verify its hashes. A restarted replica must hold exactly
        that state (!), and the script's own initialisation may give other weights on a smaller mesh."""
        for position, trainee in trainees.items():
            try:
                state = shelf.read_position(position, INITIAL, sum(map(len, trainee.state())))
            except BadCheckpoint as error:
                raise LayoutError(
                    f"a shrunk replica needs the job's initial state: restore {error}"
                ) from None
            self.trainee.place.load(trainee.state(), state)
            trainee.installed()
        for position, trainee in trainees.items():
            if digest_of(self.trainee.place, trainee.state()) != self._whole.digest(position):
                raise LayoutError(
                    f"the initial state of position {position} is not that of a whole replica: give the "
                    "Trainer the same optimizer, buffers and state= on any number of ranks"
                )
        self._link.refresh_model()

    def _prepare_feed(self) -> None:
        feed = self._feed
        whole = self._whole
        feed.batch = feed.batch or whole.batch
        check_equal({"the batch size": whole.batch}, {"the batch size": feed.batch})
        given = replace(self.config, initial_digest=self._script.settings.get("initial_digest", ""))
        self._data_digest = feed.configure(given, whole.batch_ranks).initial_digest
        config = replace(self.config, ranks_per_replica=self._me.ranks)
        if config.batch == "elastic":  # for reading ahead
            config = replace(config, samples_per_step=self._shrunk.samples(self.config))
        self._open_feed(config)

    def _settings(self, config: JobConfig, position: int) -> Settings:
        observe = observed(os.environ, self._me.replica * self._whole.ranks + position)
        return replace(super()._settings(config, position), observe=observe, layout=self._shrunk)

    def _before_joining(self, until: int) -> Iterator[Work]:
        whole = self._whole
        first = self.config.origin.step
        check_equal(whole.constants, constants(self._script, self.trainee, self._data_digest, first, until))
        if self._script.given.warm_up or whole.probe:
            samples = self._shrunk.samples(self.config)
            if not self.trainee.place.on_cpu and will_be_compared(self.entry):
                samples = self.config.samples_per_step  # as in its test, whose microbatches accumulate
            ranges = whole.probe.ranges if whole.probe else self._first_ranges(samples)
            for with_noise in (True, False) if self._link.is_padded else (False,):
                self._link.fill_padding(with_noise)
                work = JointWork([self._warm_up_work(whole.at(at).config, ranges) for at in self._positions])
                yield work
                for part in work.parts:
                    part.grads = []

    def _ordered(self) -> Iterator[Work]:
        return self._worker.works()

    def stop(self) -> None:
        """Stop the drivers, and copy the final state into the script's model and optimizer."""
        super().stop()
        self._link.refresh_model()
        for optimizer, handle in zip(self._script.optimizers.all, self._handles, strict=True):
            self._link.give_back(optimizer)
            handle.remove()
        self._is_main = any(gathered(super().is_main())) and self._me.position == 0

    def is_main(self) -> bool:
        """Return whether this is the job's main rank. That is rank 0 of the process group, where torch
        gathers a state_dict, even if another process runs the replica's leader."""
        return self._is_main


def _refuse_export(optimizer: object) -> None:
    raise ConfigError(
        "the script calls optimizer.state_dict() before the loop has ended, and a shrunk replica keeps that "
        "state in other shards: use save_every="
    )

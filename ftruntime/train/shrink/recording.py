"""Runs a rank of a full-size replica in a job whose replicas may continue with fewer GPUs. Before joining the
job, it saves the replica's layout and allowed smaller sizes, which a restart on fewer GPUs needs."""

from collections.abc import Iterator
from pathlib import Path

import msgspec

from ftruntime.control.shrink_rules import ShrinkRules, read_rules, write_rules
from ftruntime.driver import Work
from ftruntime.driver.device.gradient_blocks import weighted
from ftruntime.observe import say
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.membership.environment import Environment
from ftruntime.train.model.boxes import shardings_of
from ftruntime.train.model.replica_collectives import distinct, gathered
from ftruntime.train.process import RankProcess
from ftruntime.train.start_up import Script

from .equivalence import constants, described, digest_of, gradient_shards, named_parameters, probed
from .masters import unsharded_views
from .rules import obstacles, rules_of, shrinking_dim
from .whole_layout import PositionKind, Probe, WholeLayout, write_layout


class RecordingProcess(RankProcess):
    def __init__(self, me: Environment, script: Script, folder: Path) -> None:
        super().__init__(me, script)
        self._folder = folder
        self._params = named_parameters(script.model)

    def _before_joining(self, until: int) -> Iterator[Work]:
        warm_up = list(super()._before_joining(until))
        yield from warm_up
        if self.entry.stateless:  # a layout holds digests of the initial state, and others have recorded it
            return
        rules = self._agreed_rules()
        layout = None if rules.refusal else self._whole_layout(until, warm_up)
        if self._me.position:
            return
        if rules.refusal and rules != read_rules(self._folder):
            say(f"replicas cannot shrink, and will restart whole: {rules.refusal}")
        try:
            if layout is not None:
                write_layout(self._folder, layout)
            write_rules(self._folder, rules)
        except OSError as error:
            say(f"replica {self._me.replica} cannot store its layout, which shrinking needs: {error}")

    def _agreed_rules(self) -> ShrinkRules:
        try:
            rules = self._own_rules()
        except ConfigError as error:
            rules = ShrinkRules(refusal=str(error))
        if refusal := next(filter(None, gathered(rules.refusal)), ""):
            return ShrinkRules(refusal=refusal)
        if len(set(gathered(digest_of(self.trainee.place, unsharded_views(self.trainee))))) > 1:
            return ShrinkRules(refusal="ranks have different buffers or state=: make them equal at all ranks")
        return rules

    def _own_rules(self) -> ShrinkRules:
        for obstacle in obstacles(self._script, self.trainee, self.config):
            raise ConfigError(obstacle)
        if self._me.checkpoints is None or self._execution.state_digest:
            raise ConfigError("the job stores no initial state: run it with fthsdp launch")
        self._dim = shrinking_dim(self._script)
        self._shardings = shardings_of(self._params, self._me.position)
        by_name = dict(zip(self._params, self._shardings, strict=True))
        return rules_of(self._script, self.config, self._dim, by_name)

    def _whole_layout(self, until: int, warm_up: list[Work]) -> WholeLayout:
        trainee = self.trainee
        numbers = {param: at for at, param in enumerate(self._params.values())}
        buckets = [[(numbers[p.param], p.start) for p in group.pieces] for group in trainee.groups]
        own = msgspec.msgpack.encode(PositionKind(msgspec.to_builtins(self.config), buckets))
        kinds = [held.value for held in distinct(own)]
        return WholeLayout(
            shardings=self._shardings,
            kinds=[msgspec.msgpack.decode(kind, type=PositionKind) for kind in kinds],
            kind_of=gathered(kinds.index(own)),
            digests=b"".join(gathered(digest_of(trainee.place, trainee.state()))),
            batch=self._feed.batch,
            batch_ranks=self._layout.batch_ranks,
            parameters=described(self._params),
            constants=constants(
                self._script, trainee, self.entry.data_digest, self.config.origin.step, until
            ),
            probe=self._probe(warm_up[0]) if self._dim.name == "tp" else None,
        )

    def _probe(self, work: Work) -> Probe:
        shards = gradient_shards(self.trainee.groups, weighted(work.grads, work.scales), self.trainee.place)
        ordered = [shards.get(param) for param in self._params.values()]
        return Probe(work.ranges, probed(ordered, self._shardings, self._layout))

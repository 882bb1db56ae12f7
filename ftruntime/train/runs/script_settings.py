"""Records a script's hyperparameters, so that edited values override a checkpoint's (docs/checkpoints.md).

A checkpoint holds rates, weight decay and the state of schedulers, and loading it overwrites the script's
values. That is right for a value that training has changed, and wrong for one that the user has edited. The
two are told apart by comparing what the script sets now with what it set when the checkpoint's run began.
"""

import contextlib
import copy
import hashlib
import re
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from torch.optim.lr_scheduler import LRScheduler

from ftruntime.checkpoints.job_note import UNSTEADY
from ftruntime.protocol.description import some
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.signatures import signature_of
from ftruntime.train.checkpoints._edits import Edits
from ftruntime.train.membership.failure_report import MisfitError
from ftruntime.train.model.replica_collectives import Held, distinct, distinct_each
from ftruntime.train.state.objects import StateObject
from ftruntime.train.state.optimizers import options, plain_rates, set_options
from ftruntime.train.state.plain_values import unpack
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.update import Schedule

OPTIMIZER: Final = "the optimizer's "
RATE_AT: Final = "lr at step "
FACTOR: Final = ", as a factor"  # ends the name of a rate that a scheduler's function gives
CLASSES: Final = "the scheduler"
KEYS_OF: Final = "the keys of "
SAMPLED_STEPS: Final = (0, *(10**power for power in range(1, 7)))  # at which a function of the step is noted
# Options that a scheduler may set. Any option with "lr" in its name is one, too.
SCHEDULED: Final = ("momentum", "betas", "base_momentum", "max_momentum")
LONGEST: Final = 200  # characters of a value's text


class _ShortScheduleError(MisfitError):
    """Raised if the script's schedule ends before the checkpoint's step."""


class ScriptSettings:
    """Records a script's hyperparameters before a checkpoint is loaded into ``trainee``, to detect edits.

    ``values`` maps their names to text, and is equal at all ranks, which must construct this together.
    ``schedule`` is the Trainer's ``lr`` function, and ``more`` has settings outside the training state.
    """

    def __init__(self, trainee: TorchTrainee, schedule: Schedule | None, more: Mapping[str, object]) -> None:
        self._trainee = trainee
        # Those whose rates follow from their number of steps, and can be replayed.
        self._schedulers = [one for one in _schedulers(trainee) if not _needs_metric(one.target)]
        self._sets_rate = schedule is not None or bool(self._schedulers)
        self._options = [options(group) for group in trainee.optimizers.param_groups]
        self._objects = _plain_entries(trainee)
        self._follows_metric = False  # whether a scheduler has moved the loaded rate by a metric
        self._targets: list[Any] = [one.target for one in self._schedulers]
        self._fresh = [copy.deepcopy(scheduler.state_dict()) for scheduler in self._targets]
        # The steps of the checkpoint's schedulers, if others replace them.
        self._reached: list[int | None] = []
        self._before: Mapping[str, str] = {}  # the settings of the loaded run
        given = {name: shown(value) for name, value in more.items()} | _structure(trainee)
        if (rates := _sampled_rates(trainee, schedule)) != _sampled_rates(trainee, schedule):
            given[UNSTEADY] = "none"
        own_names = [one.name for one in _schedulers(trainee)]
        values, names = distinct_each(given | rates | _in_state(trainee), own_names)
        self.values = merged_settings(values)
        self.scheduler_names = {name for held in names for name in held.value}

    def before_edit(self, trained: bool) -> dict[str, str]:
        """Return the hyperparameters of an earlier run that did not record them, inferred from its loaded
        checkpoint.

        If the checkpoint is past step 0 (``trained``), a scheduler may have changed some of its values. Only
        the others are then taken from the checkpoint, and the rest are assumed to equal the script's.
        """
        loaded = merged_settings(distinct(_in_state(self._trainee)))  # pipeline stages differ
        if trained:
            fixed = ["initial_lr", "weight_decay", "eps", *(() if self._sets_rate else ("lr", *SCHEDULED))]
            loaded = {name: text for name, text in loaded.items() if name.removeprefix(OPTIMIZER) in fixed}
        return {name: loaded.get(name, text) for name, text in self.values.items()}

    @contextlib.contextmanager
    def loading(self, before: Mapping[str, str]) -> Iterator[None]:
        """Wrap a block that loads the state of an earlier run, whose settings were ``before``.

        If that run used other scheduler classes, the script's schedulers cannot load the saved scheduler
        state. Only the number of steps that the old schedulers had taken is then kept.
        """
        self._before = before
        classes = before.get(CLASSES, "")
        is_replaced = classes not in ("", self.values.get(CLASSES))
        replaced = {
            one: one.target
            for one in _schedulers(self._trainee)
            if is_replaced and (one in self._schedulers or type(one.target).__name__ not in classes.split())
        }
        self._follows_metric = len(_schedulers(self._trainee)) > len({*replaced, *self._schedulers})
        stand_ins: dict[StateObject, dict[str, Any]] = {one: {} for one in replaced}
        for one, stand_in in stand_ins.items():
            one.target = stand_in
        try:
            yield
        finally:
            for one, target in replaced.items():
                one.target = target
        self._reached = [_steps_in(stand_ins[one]) for one in self._schedulers if is_replaced]

    def impose(self, changed: Collection[str], step: int, found: Edits | None = None) -> None:
        """Overwrite the ``changed`` settings in the loaded state of ``step`` with the script's values.

        If the schedule has changed, the new schedule is advanced by as many steps as the old one had taken.
        ``found`` says which objects and parameter groups are new. All ranks must call it.

        Raises ConfigError. After ``_ShortScheduleError`` the state is whole, but no step may be trained.
        """
        trainee = self._trainee
        keys = {name.removeprefix(OPTIMIZER) for name in changed if name.startswith(OPTIMIZER)}
        reschedule = any(map(_is_scheduled, keys)) or any(name.endswith(FACTOR) for name in changed)
        for one in trainee.content.objects:
            own = self._objects.get(one.name, {})
            edits = {key: value for key, value in own.items() if f"{one.name}.{key}" in changed}
            if one in self._schedulers:
                reschedule |= bool(edits)
            elif KEYS_OF + one.name in changed:
                one.load(own | unpack(one.values) | edits)
            elif edits:
                one.load(unpack(one.values) | edits)
        groups = trainee.optimizers.param_groups
        edited = self._edited_options(keys, found) if found else [keys] * len(groups)
        for group, own, own_keys in zip(groups, self._options, edited, strict=True):
            set_options(group, {key: own[key] for key in own if key in own_keys})
        added = set(trainee.scheduler_names).intersection(found.added if found else ())
        reschedule |= bool(added or (found and found.sources))
        refusal = ""
        if CLASSES in changed or (reschedule and self._schedulers):
            rates = [options(group).get("lr") for group in groups]
            refusal = self._replay_schedulers(step, added)
            for group, rate, own_keys in zip(groups, rates, edited, strict=True):
                if (
                    self._follows_metric and "initial_lr" not in own_keys
                ):  # no replay can find that rate again
                    set_options(group, {"lr": rate})
        if found and groups and not (self._sets_rate or _schedulers(trainee)):
            found.name_rate(_joined(repr(options(group).get("lr")) for group in groups))
        trainee.content.commit()
        if refusal:
            raise _ShortScheduleError(refusal)

    def _edited_options(self, keys: set[str], found: Edits) -> list[set[str]]:
        """Return those of the changed ``keys`` in which each group differs from the one that it continues.
        A new group's rate must not undo what training has done to the others'.

        The earlier run's text may be shortened, or join several stages. But its digest shows whether that
        run had the values of this script, or those of the checkpoint.
        """
        sources = found.sources or range(len(self._options))
        continued = dict(zip(sources, self._options, strict=True))
        guesses = [continued.get(at, one) for at, one in enumerate(found.numbers)], found.numbers
        texts = [merged_settings(held) for held in distinct_each(*map(_texts_of, guesses))] if keys else []
        edited = [set(own if at is None else ()) for own, at in zip(self._options, sources, strict=True)]
        for key in sorted(keys):
            name = OPTIMIZER + key
            then = self._before.get(name, "")
            fitting = [guess for guess, text in zip(guesses, texts, strict=True) if text.get(name) == then]
            if fitting and (found.sources or fitting[0] is guesses[0]):
                earlier = [repr(one.get(key)) for one in fitting[0]]
            else:
                earlier = _separated(then, len(found.numbers)) if found.sources else [""] * len(sources)
            pairs = [(at, source) for at, source in enumerate(sources) if source is not None]
            hidden = [(at, source) for at, source in pairs if source >= len(earlier)]
            differing = [
                at
                for at, old in pairs
                if old < len(earlier) and repr(self._options[at].get(key)) != earlier[old]
            ]
            # An edit that shows in any group is taken to be meant for the hidden ones too.
            for at in [*differing, *(at for at, _ in hidden if differing)]:
                edited[at].add(key)
            is_set_anyway = self._sets_rate and not self._follows_metric and _is_scheduled(key)
            unsure = [
                str(at) for at, old in hidden if self._options[at].get(key) != found.numbers[old].get(key)
            ]
            if unsure and not is_set_anyway:
                found.warnings.append(
                    f"the checkpoint does not show whether the script has changed {key} of parameter group "
                    f"{some(unsure)}, so the {'script' if differing else 'checkpoint'}'s value applies there"
                )
        return edited

    def _set_options(self, wanted: Callable[[str], bool]) -> None:
        for group, own in zip(self._trainee.optimizers.param_groups, self._options, strict=True):
            set_options(group, {key: value for key, value in own.items() if wanted(key)})

    def _replay_schedulers(self, step: int, added: Collection[str]) -> str:
        """Reset the schedulers to how the script made them, and step them as often as the loaded ones. Those
        that are ``added`` to the Trainer get one step for each update. Returns why that failed, or ""."""
        schedulers = self._targets
        reached = self._reached or [_steps_in(scheduler.state_dict()) for scheduler in schedulers]
        reached = [None if one.name in added else n for one, n in zip(self._schedulers, reached, strict=True)]
        self._set_options(_is_scheduled)
        counts = []
        for scheduler, fresh, last in zip(schedulers, self._fresh, reached, strict=True):
            scheduler.load_state_dict(copy.deepcopy(fresh))
            counts.append((step if last is None else last) - (_steps_in(fresh) or 0))
        most = max(counts, default=0)
        with warnings.catch_warnings(action="ignore"):  # torch warns that the optimizer has not stepped
            try:
                for turn in range(most):  # one that the script steps less often has its steps spread evenly
                    for scheduler, count in zip(schedulers, counts, strict=True):
                        if (turn + 1) * count // most > turn * count // most:
                            scheduler.step()
            except ValueError as error:
                return f"the changed schedule does not reach step {step} ({error}): make it longer"
        return ""


def update_settings(trainee: TorchTrainee, schedule: Schedule | None, step: int) -> dict[str, str]:
    """Return the rates and options with which this rank will update the state of ``step``, as text by
    name."""
    found = _options_of(trainee)
    if schedule is None:
        return found
    groups = trainee.optimizers.param_groups
    before = [options(group).get("lr") for group in groups]
    rate = schedule(step)
    if before != [options(group).get("lr") for group in groups]:
        raise ConfigError(
            "the function for lr= sets the optimizer's rate itself: let it only return the rate"
        )
    return {f"{RATE_AT}{step}": _rates(rate)} | found


def shown(value: object) -> str:
    """Return ``value`` as short text that differs whenever the value does."""
    return _shortened(repr(value))


def _shortened(text: str) -> str:
    if len(text) <= LONGEST:
        return text
    return f"{text[: LONGEST // 2]}... ({hashlib.blake2b(text.encode(), digest_size=4).hexdigest()})"


def _joined(texts: Iterable[str]) -> str:
    """Return the common value if all ``texts`` are equal, and otherwise a shortened list of them."""
    every = list(texts)
    return every[0] if len(set(every)) == 1 else _shortened(f"[{', '.join(every)}]")


def _separated(text: str, count: int) -> list[str]:
    """Return the ``count`` texts that were ``_joined`` into ``text``, or the first ones, if it is cut."""
    if not text.startswith("["):
        return [text] * count
    shows, is_cut, _ = text.partition("... (")
    found = re.findall(r"\([^)]*\)?|[^][, ]+", shows)
    return found[:-1] if is_cut else found if len(found) == count else []


def _is_scheduled(key: str) -> bool:
    return "lr" in key or key in SCHEDULED


def _schedulers(trainee: TorchTrainee) -> list[StateObject]:
    """Return the schedulers in the state, also those that the script steps itself."""
    return [
        one
        for one in trainee.content.objects
        if isinstance(one.target, LRScheduler) or any(one.target is own for own in trainee.schedulers)
    ]


def _needs_metric(scheduler: Any) -> bool:
    try:
        signature_of(scheduler.step).bind()
    except TypeError:
        return True
    return False


def _steps_in(state: Mapping[str, Any]) -> int | None:
    """Return the step count in a scheduler's ``state``, or else in that of the first scheduler it chains."""
    inner = state.get("_schedulers")
    steps: int | None = state.get("last_epoch", _steps_in(inner[0]) if inner else None)
    return steps


def _with_inner(scheduler: object) -> list[object]:
    """Return ``scheduler`` and those that it chains."""
    return [
        scheduler,
        *(one for inner in getattr(scheduler, "_schedulers", ()) for one in _with_inner(inner)),
    ]


def _structure(trainee: TorchTrainee) -> dict[str, str]:
    """Return the schedulers' class names and the keys of the script's state dicts, to detect edits."""
    classes = [type(inner).__name__ for one in _schedulers(trainee) for inner in _with_inner(one.target)]
    dicts = {one.name: one.target for one in trainee.content.objects if isinstance(one.target, dict)}
    keys = {KEYS_OF + name: shown(sorted(map(str, own))) for name, own in dicts.items()}
    return keys | ({CLASSES: " and ".join(classes)} if classes else {})


def _options_of(trainee: TorchTrainee) -> dict[str, str]:
    return _texts_of([options(group) for group in trainee.optimizers.param_groups])


def _texts_of(groups: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    keys = dict.fromkeys(key for group in groups for key in group)
    return {OPTIMIZER + key: _joined(repr(group.get(key)) for group in groups) for key in keys}


def _plain_entries(trainee: TorchTrainee) -> dict[str, dict[Any, Any]]:
    """Return the non-tensor state of the schedulers and of the script's own objects, by object and key.

    Objects with ``holds_settings = False`` are skipped, because their values are not set by the script.
    """
    objects = (one for one in trainee.content.objects if getattr(one.target, "holds_settings", True))
    found = {one.name: unpack(one.values) for one in objects}
    return {name: values for name, values in found.items() if isinstance(values, dict)}


def _in_state(trainee: TorchTrainee) -> dict[str, str]:
    objects = _plain_entries(trainee).items()
    return _options_of(trainee) | {f"{name}.{k}": shown(v) for name, own in objects for k, v in own.items()}


def _sampled_rates(trainee: TorchTrainee, schedule: Schedule | None) -> dict[str, str]:
    """Evaluate the learning-rate schedule at a few fixed steps, so that two schedules can be compared."""
    schedulers = [inner for one in _schedulers(trainee) for inner in _with_inner(one.target)]
    lambdas = [function for one in schedulers for function in getattr(one, "lr_lambdas", ())]
    if schedule is None and not lambdas:
        return {}
    found = {}
    for step in SAMPLED_STEPS:
        try:
            if schedule is not None:
                found[f"{RATE_AT}{step}"] = _rates(schedule(step))
            else:
                found[f"{RATE_AT}{step}{FACTOR}"] = _rates([function(step) for function in lambdas])
        except Exception:  # a schedule need not be defined beyond the job's last step
            break
    return found


def _rates(rates: Any) -> str:
    plain = plain_rates(rates)
    return _joined(map(repr, plain if isinstance(plain, list) else [plain]))


def merged_settings(of_ranks: list[Held[dict[str, str]]]) -> dict[str, str]:
    """Return one text for each name in the different settings ``of_ranks``."""
    every = [held.value for held in of_ranks]
    names = dict.fromkeys(name for one in every for name in one)
    return {name: _joined(dict.fromkeys(one[name] for one in every if name in one)) for name in names}

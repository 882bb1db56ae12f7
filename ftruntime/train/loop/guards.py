"""Raises ConfigError if a training loop modifies the state or the gradients, as by ``optimizer.step()``.

The loop's body may run twice, or not at all in a replica that catches up, so it must only compute gradients.
Changes are detected by tensor version counters. Writes through ``.data`` bypass the counters, so a step that
uses its gradients also compares their norms. In a process's first steps, the norms of the state tensors are
compared too. Any other change is left to the comparison of replicas (design 3.10).

A mistake with which replicas stay equal, but train another model than the plain loop, ends a new job in its
first steps. Later, or in a job of an earlier release, it gets a warning (``StateGuards.report``).
"""

import dis
import functools
import gc
import inspect
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from types import FrameType
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel

from ftruntime.observe import say
from ftruntime.protocol.errors import ConfigError
from ftruntime.train._torch_patches import (
    around_backward,
    before_backward,
    before_clipping,
    before_evaluation,
    before_saving,
    graphs_cut_at,
    scaler_calls_refused,
)
from ftruntime.train.feeds.content import quick_fingerprint
from ftruntime.train.membership.failure_report import job_refusal
from ftruntime.train.model import bucket_groups
from ftruntime.train.model.bucket_groups import TYPES, WRAPPERS, local
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.state.optimizers import not_in_the_model
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.torch_internals import tree_leaves

from ._gradient_checks import FirstUse, elements_of, sum_of
from .body import Body
from .forgotten import ForgottenState
from .gradients import Gradients
from .loss_graphs import has_float16
from .pipeline_loss import pipeline_loss_checked
from .replica_scope import scope_checked
from .step import Step

PLAIN_TYPES: Final = (nn.Parameter, DTensor)  # quantised parameters may have no norm
_SAVE: Final = inspect.unwrap(torch.serialization.save).__code__
ATTEMPTS_COMPARED: Final = 2  # the warm-up and one step
NO_DDP: Final = (
    "the model is wrapped in DistributedDataParallel: remove the wrapper, the Trainer sums gradients over "
    "all ranks and replicas"
)


def refuse_ddp(model: nn.Module) -> None:
    if any(isinstance(module, DistributedDataParallel) for module in model.modules()):
        raise ConfigError(NO_DDP)


def is_at_break() -> bool:
    """Return whether a ``break`` or ``return`` is closing the calling generator. An exception closes it too,
    but not in an instruction that only drops the loop's iterator."""
    return _is_at(inspect.currentframe(), "POP_TOP", "POP_ITER")


def is_at_for() -> bool:
    """Return whether a ``for`` statement, and no call of ``next``, runs the calling generator."""
    return _is_at(inspect.currentframe(), "FOR_ITER")


def _is_at(frame: FrameType | None, *instructions: str) -> bool:
    while frame is not None and (frame := frame.f_back) is not None:
        if dis.opname[frame.f_code.co_code[frame.f_lasti]] in instructions:
            return True
        if not frame.f_code.co_flags & inspect.CO_GENERATOR:  # a progress bar may lie in between
            break
    return False


def refuse_steps_before_loop(trainee: TorchTrainee) -> ExitStack:
    """Make the script's calls of ``optimizer.step()`` raise ConfigError until the returned stack is
    closed."""

    def refuse(*unused: object) -> None:
        if not trainee.updating:
            raise ConfigError(
                "the script calls optimizer.step() without having joined the job, so each replica would "
                "train its own copy: loop over job.steps(), which steps the optimizer "
                "(docs/train.md in fthsdp's sources)"
            )

    return _before_steps(trainee, refuse)


def _before_steps(trainee: TorchTrainee, hook: Callable[..., None]) -> ExitStack:
    stack = ExitStack()
    for optimizer in trainee.optimizers.all:
        if hasattr(optimizer, "_optimizer_step_pre_hooks"):  # a wrapper may skip Optimizer.__init__
            stack.enter_context(optimizer.register_step_pre_hook(hook))
    return stack


class StateGuards:
    """Raises ConfigError if the script changes the state of ``trainee`` outside an update.

    Up to step ``refuses_until``, a mistake that is given to ``report`` ends the job.
    """

    def __init__(self, trainee: TorchTrainee, refuses_until: int = -1) -> None:
        self._trainee = trainee
        self._refuses_until = refuses_until
        self._number = self._attempts = 0
        self._is_refused = False
        self._has_changed_data = False  # through ``.data``, which leaves no other trace
        self._warn = functools.cache(say)  # each line once

    @contextmanager
    def watching(self, step: Step) -> Iterator[None]:
        """Raise ConfigError if the wrapped block calls ``optimizer.step()`` or changes the training state."""
        with _before_steps(self._trainee, _refuse_step) as stack:
            self._begin(step, stack)
            yield
        self._attempts += 1
        self.check_state()

    def _begin(self, step: Step, body: ExitStack) -> None:
        self._number = step.number
        step._report_mistake = self.report
        if step.warm_up and not self._attempts:
            body.enter_context(before_saving(functools.partial(self._report_save, step)))

    def report(self, mistake: str) -> None:
        if self._number <= self._refuses_until:
            self._is_refused = True
            raise job_refusal(mistake)
        self._warn(mistake)

    def _report_save(self, step: Step, file: str) -> None:
        """Report a save, unless it is a ``torch.save`` of the step's data alone, which no training makes."""
        frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
        given = [frame.f_locals["obj"] for frame in frames if frame.f_code is _SAVE]
        saved = tree_leaves(given, lambda one: isinstance(one, list | dict) and not one)  # a log begins empty
        data = {quick_fingerprint(one) for one in tree_leaves([batch.content for batch in step._batches])}
        if not all(type(one) is Tensor and quick_fingerprint(one) in data for one in saved):
            self.report(
                f"the loop saves {file} in its warm-up, so each restart would overwrite that as in the first "
                "step: save under `if job.is_main:`, or at all ranks under `if step.due(every=N):`"
            )

    def state_damage(self) -> str:
        """Return why the training state is not that of a committed step, or "" if it is."""
        trainee = self._trainee
        if trainee.updating:
            return "its update is not finished"
        if self._is_refused:  # or the mended script would continue from it
            return "the script that has trained it is refused"
        try:
            is_changed = self._has_changed_data or trainee.content.changed()
        except Exception as error:  # it would hide the error that has ended the loop
            return str(error) or type(error).__name__
        return "the script has changed it outside an update" if is_changed else ""

    def check_state(self) -> None:
        """Raise ConfigError if the script has changed the training state since the last optimizer update."""
        if found := self._trainee.content.changed():
            what, remedy = found
            raise ConfigError(
                f"the script changed {what} outside an update, so replicas would differ: {remedy}"
            )

    def close(self) -> None:
        """Stop watching."""


class Guards(StateGuards):
    """Raises ConfigError if the script modifies the gradients or state of ``trainee``, until ``close``.

    ``alone`` says that the job has only one rank. The update then uses that rank's own gradients, so the
    loop's body may change them through ``.data``, as a plain loop may. ``first_step`` is the step at which
    the job began.

    forgotten:  finds what a restart would forget, if one can come
    scope:      the replica's layout, if the script's collectives must not be meant for the whole job
    """

    def __init__(
        self,
        trainee: TorchTrainee,
        body: Body,
        alone: bool,
        first_step: int = 0,
        refuses_until: int = -1,
    ) -> None:
        super().__init__(trainee, refuses_until)
        self.forgotten: ForgottenState | None = None
        self.scope: ReplicaLayout | None = None
        self._first_step = first_step
        self._changed_at: int | None = None  # the step whose body has last changed the state
        self._model = model = body.model
        assert isinstance(body.gradients, Gradients)
        self._gradients = body.gradients
        groups = body.groups
        self._names = {param: WRAPPERS.sub("", name) for name, param in model.named_parameters()}
        self._step: Step | None = None
        # Each parameter, with its gradient and that one's version as the backward pass left them. The keys
        # are ``id``s, because hashing a tensor calls Python code.
        self._grads: dict[int, tuple[Tensor, Tensor, int]] = {}
        # The gradients of these parameters go to their buckets after each pass.
        named = body.gradients.losses is not None
        self._collected = {id(p.param) for g in groups if named or g.module is not None for p in g.pieces}
        body.gradients.around_named_pass = self._around_named_pass
        self._alone = alone
        self._needs_norms = bool(self._collected) or not alone
        self._norms: Tensor | None = None  # of ``_grads`` after a pass, before the script has used them
        self._first_use = FirstUse()
        tables = enumerate(one.param_groups for one in trainee.optimizers.all)
        self._optimizer_of = {id(p): at for at, table in tables for group in table for p in group["params"]}
        self._reached: set[int | None] = set()  # the optimizers whose parameters the present pass has reached
        self._reached_first: set[int | None] = set()  # by the first loss of the microbatch
        self._find_helpers()
        self.check_state()
        trained: list[Any] = [piece.param for group in groups for piece in group.pieces]
        self._hooks = self._gradients.hook_fsdp()
        for param in trained:
            self._hooks.enter_context(param.register_post_accumulate_grad_hook(self._arrived))

    def check_state(self) -> None:
        try:
            super().check_state()
        except ConfigError:
            self._gradients.check_trained()  # the cause of a new parameter group, and its remedy covers both
            raise

    def _find_helpers(self) -> None:
        """Search the heap for gradient scalers, averaged models and DDP wrappers that the Trainer was not
        given."""
        kinds = (GradScaler, AveragedModel, DistributedDataParallel)
        classes: list[type] = list(kinds)
        for kind in classes:
            classes.extend(kind.__subclasses__())
        # An instance refers to its class. Testing every object in Python would take ten times as long.
        found = [one for one in gc.get_referrers(*classes) if issubclass(type(one), kinds)]
        state = self._trainee.content
        for one in found:
            wrapped = getattr(one, "module", None) if isinstance(one, DistributedDataParallel) else None
            if wrapped is not None and any(param in self._names for param in wrapped.parameters()):
                raise ConfigError(NO_DDP)
        self._scalers = [s for s in found if isinstance(s, GradScaler) and getattr(s, "_scale", 1) is None]
        known = {p.tensor.data_ptr() for p in state.parts if p.name.endswith("n_averaged")}
        known |= {b.data_ptr() for n, b in self._model.named_buffers() if n.endswith("n_averaged")}
        shapes = {param.shape for param in self._names}
        averages = (one for one in found if isinstance(one, AveragedModel))
        counters = [one.n_averaged for one in averages if {p.shape for p in one.parameters()} <= shapes]
        self._averages = [(count, count._version) for count in counters if count.data_ptr() not in known]

    def _arrived(self, param: Tensor) -> None:
        if self._step is None:
            return
        self._first_use.cancel()
        if (grad := param.grad) is not None:
            if not self._gradients.in_backward:
                if self._trainee.scaler is not None:
                    raise ConfigError(
                        "the loop runs a backward pass that scaler= does not scale: write step.backward(loss)"
                    )
                self._step.gradient_arrived()
                if not self._gradients.in_unit_of_sums:
                    raise ConfigError(
                        "the loop starts a backward pass of its own after step.backward: start it with "
                        "loss.backward() and call step.record, or use step.backward for all losses"
                    )
            key = id(param)
            self._reached.add(self._optimizer_of.get(key))
            self._norms = None
            if key in self._grads:
                self._check_accumulated(param)
            elif key not in self._collected and _is_part(grad):
                grad = param.grad = grad.data  # the same memory with a version counter of its own
            self._grads[key] = param, grad, grad._version
        self._gradients.arrived(param)  # also if a custom function gave None, as it may at only one rank (!)

    def _check_second_loss(self, first: bool) -> None:
        """Report if a later loss of a microbatch trains other optimizers than the first loss did.
        Unnamed losses are averaged as chunks of one loss, which would be wrong for two such losses."""
        if first:
            self._reached_first = self._reached
        elif self._reached and self._reached_first and self._reached != self._reached_first:
            self.report(
                "two losses of a microbatch train different optimizers, and are averaged as one: give "
                'the Trainer losses={"critic": critic, ...}, and write step.backward(loss, name="critic")'
            )
        self._reached = set()

    def _check_accumulated(self, param: Any) -> None:
        """Raise ConfigError if the gradient of ``param`` was reset or changed between backward passes. A
        parameter is exempt if the runtime itself collects its gradient after each pass."""
        if id(param) in self._collected:
            return
        _, grad, version = self._grads[id(param)]
        if not grad.is_sparse and (grad is not param.grad or grad._version > version + 1):
            raise ConfigError(
                f"the gradient of {self._names[param]} was dropped or changed after a "
                "backward pass: remove zero_grad() from the loop, the Trainer does it"
            )

    @contextmanager
    def watching(self, step: Step) -> Iterator[None]:
        """Raise ConfigError if the wrapped block steps the optimizer, clips, or modifies gradients or
        state."""
        self._step = step
        step.after_loss = self._after_loss
        with _before_steps(self._trainee, self._refuse_step) as stack:
            self._begin(step, stack)
            # Its foreach kernels leave the version of a DTensor as it is.
            stack.enter_context(before_clipping(self._refuse_clipping))
            stack.enter_context(around_backward(self._around_pass))
            stack.callback(self._first_use.cancel)
            if self._gradients.overlap and not self._alone:
                stack.enter_context(graphs_cut_at(bucket_groups.PLAIN_BYTES))
            if self._trainee.scaler is not None:
                refusals = dict.fromkeys(("scale", "unscale_", "step", "update"), _refuse_scaler)
                stack.enter_context(scaler_calls_refused(self._trainee.scaler, **refusals))
            elif self._attempts < ATTEMPTS_COMPARED and self._trainee.address == (0, 0):
                stack.enter_context(before_backward(self._warn_of_float16))
            if self.forgotten is not None:
                stack.enter_context(self.forgotten.watching(step))
            if self._attempts < ATTEMPTS_COMPARED:
                stack.enter_context(self._norms_of_state_kept(step.number))
            if not self._attempts:
                stack.enter_context(pipeline_loss_checked(step, self.report))
                if self.scope is not None and step.number <= self._refuses_until:
                    stack.enter_context(scope_checked(step, self._model, self.scope, self.report))
            step.after_last_loss = functools.partial(self._after_last_loss, stack.enter_context(ExitStack()))
            yield
        self._step = None
        self._attempts += 1
        self._check_helpers()
        self._check_gradients()
        self.check_state()

    def _around_pass(self, root: Any) -> AbstractContextManager[None]:
        self._first_use.cancel()
        if self._collected.issuperset(self._grads):  # other gradients still accumulate, as under ``no_sync``
            self._compare_norms()
        return self._gradients.any_backward(root)

    def _after_loss(self, first: bool) -> None:
        self._check_second_loss(first)
        if self._collected and not self._gradients.step.is_at_last:  # the buckets would miss a write
            self._watch_gradients()

    def _after_last_loss(self, rest_of_body: ExitStack) -> None:
        self._watch_gradients()
        if self._gradients.overlap and not self._alone:
            rest_of_body.close()  # the last microbatch may have had a loss before
            rest_of_body.enter_context(before_evaluation(self._make_room))

    def _make_room(self) -> None:
        lines = traceback.walk_stack(inspect.currentframe())
        self._gradients.make_room(hash(tuple((frame.f_code.co_filename, line) for frame, line in lines)))

    def _warn_of_float16(self, root: Any) -> None:
        if not self._is_scaler_used() and has_float16(root):
            self._warn(
                "the backward pass computes in float16, where small gradients become 0: give the Trainer "
                "scaler=torch.amp.GradScaler(), or compute in bfloat16"
            )

    def _is_scaler_used(self) -> bool:
        return any(scaler._scale is not None for scaler in self._scalers)

    def _refuse_step(self, *unused: object) -> None:
        self._check_helpers()  # it may be ``scaler.step``
        _refuse_step()

    def _refuse_clipping(self, params: list[Tensor]) -> None:
        if any(param in self._names for param in params):
            raise ConfigError(
                "the loop clips gradients before replicas sum them: replace that line by max_norm="
            )

    @contextmanager
    def _norms_of_state_kept(self, number: int) -> Iterator[None]:
        """Raise ConfigError if the block changes the norm of a parameter or of a tensor given in
        ``state=``. A job that has trained already only warns, as when a clamp has begun to act, unless a
        repetition of step ``number`` changes it further."""
        device = self._trainee.device
        content = self._trainee.content
        tensors: dict[str, Tensor] = {n: p for p, n in content.param_names.items() if type(p) in PLAIN_TYPES}
        tensors |= {part.name: part.tensor for one in content.objects for part in one.parts}
        shards = {n: local(t) for n, t in tensors.items() if t.dtype in TYPES and t.device == device}
        if not shards:
            yield
            return

        def norms() -> Tensor:
            data = [shard.data for shard in shards.values()]
            return torch.stack(torch._foreach_norm(data, 2, dtype=torch.float32)).nan_to_num()

        before = norms()
        yield
        self.check_state()
        changed = [
            name for name, differs in zip(shards, (before != norms()).tolist(), strict=True) if differs
        ]
        if not changed:
            return
        finding = (
            f"the script changed {changed[0]} through .data outside an update, so replicas would differ: "
            "do that in after_update=, or before the Trainer is made"
        )
        if number in (self._first_step, self._changed_at):
            self._has_changed_data = True
            raise ConfigError(finding)
        self._changed_at = number
        self._warn(finding)

    def _check_helpers(self) -> None:
        self._scalers = [scaler for scaler in self._scalers if not _has_stepped(scaler)]
        if self._is_scaler_used():
            _refuse_scaler()
        if any(count._version != version for count, version in self._averages):
            raise ConfigError(
                "an AveragedModel is no part of the state, so a returning replica would lack it: give the "
                'Trainer state={"ema": ema} and after_update=lambda update: ema.update_parameters(model)'
            )

    @contextmanager
    def _around_named_pass(self) -> Iterator[None]:
        self._check_gradients()
        yield
        self._watch_gradients()

    def _watch_gradients(self) -> None:
        """Prepare to notice if the script changes the gradients that a pass has left."""
        for key in self._collected.intersection(self._grads):
            if self._grads[key][0].grad is None:
                del self._grads[key]
        self._norms = None
        if self._needs_norms and self._grads:
            device = self._trainee.device
            stream = nullcontext() if device.type == "cpu" else torch.accelerator.current_stream(device)
            grads = (grad for _, grad, _ in self._grads.values())
            is_last = self._gradients.step.is_at_last
            self._first_use.watch(grads, functools.partial(self._take_norms, stream), is_last)
            # The script may have kept a view of a gradient from within a pass.
            if self._gradients.is_check_due and is_last:
                self._first_use.happen()

    def _take_norms(self, stream: AbstractContextManager[object]) -> None:
        with stream:  # the script may be on another
            self._norms = self._present_norms()

    def _present_norms(self) -> Tensor:
        """Return a row of norms and a row of sums. The gradient of a softmax sums to 0 at any scale."""
        values = [elements_of(grad).detach() for _, grad, _ in self._grads.values()]
        return torch.stack([*torch._foreach_norm(values), *map(sum_of, values)]).view(2, -1).nan_to_num()

    def _compare_norms(self) -> None:
        if self._norms is not None:
            params = [param for param, _, _ in self._grads.values()]
            changed = (self._norms != self._present_norms()).any(0)
            checks = self._gradients.outcome.checks
            checks.refuse_if(changed, lambda index: self._changed_gradient(params[index]))
        self._norms = None

    def _check_gradients(self) -> None:
        self._first_use.cancel()
        all_dropped = all(
            param.grad is None for param, _, _ in self._grads.values()
        )  # a harmless zero_grad()
        for param, grad, version in self._grads.values():
            if param.grad is not grad:
                self._check_accumulated(param)
                if not all_dropped:
                    raise self._changed_gradient(param)
            elif grad._version != version:
                self._check_accumulated(param)
                raise self._changed_gradient(param)
        self._compare_norms()
        self._grads.clear()
        for tensor, name in self._trainee.outside.items():
            if tensor.grad is not None:
                raise not_in_the_model(name)

    def _changed_gradient(self, param: Any) -> ConfigError:
        return ConfigError(
            f"the gradient of {self._names[param]} was changed before replicas summed it: remove zero_grad() "
            "from the loop, replace clipping by max_norm=, and do the rest in before_update="
        )

    def close(self) -> None:
        self._hooks.close()
        if self.forgotten is not None:
            self.forgotten.close()


def _is_part(grad: Tensor) -> bool:
    """Return whether ``grad`` is a view of a larger tensor, as the backward pass of ``torch.cat`` produces.
    Such views share one version counter, so accumulating into one would look like a change of the others."""
    return type(grad) is Tensor and not grad.is_sparse and grad.untyped_storage().nbytes() > grad.nbytes


def _refuse_step(*unused: object) -> None:
    raise ConfigError(
        "the loop calls optimizer.step(), so each replica would train its own model: remove that line, the "
        "Trainer steps when all replicas have summed their gradients"
    )


def _refuse_scaler(*unused: object, **more: object) -> None:
    raise ConfigError(
        "the loop uses a GradScaler itself, whose scale would differ between replicas: give it to the "
        "Trainer as scaler=, and replace its scale, unscale_, step and update by step.backward(loss)"
    )


def _has_stepped(scaler: GradScaler) -> bool:
    """Return whether ``scaler`` has stepped an optimizer, which cannot have been the Trainer's."""
    return scaler._scale is not None and bool(scaler.state_dict()["_growth_tracker"])

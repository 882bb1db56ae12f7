"""Keeps the steps that a fault has changed out of the prediction, which describes the job without faults."""

from collections import Counter

from ftruntime.driver import Work
from ftruntime.driver.worker import Purpose
from ftruntime.protocol.plan import Plan

from ..gpu.machine import Machine


class UsualSteps:
    """Tells the recorder after each update whether its step was a usual one of a job of ``replicas``.

    That is one which all replicas trained, and for which this rank ran its pass once. A survivor's pass may
    have a lost replica's microbatches, a retry may repeat it, and a recovering replica has none. All ranks of
    a replica see the same passes and plans, so their recordings keep the same collectives.
    """

    def __init__(self, machine: Machine, replicas: int) -> None:
        self._machine = machine
        self._replicas = replicas
        self._passes = Counter[Purpose]()  # since the last update
        self._had_all = True  # in the plans of these passes
        self._is_first = True
        self._has_joined = False
        machine.recorder.is_provisional = True

    def computes(self, work: Work) -> None:
        if work.is_ordered and not self._has_joined:
            self._has_joined = True
            self._machine.end_part(is_usual=True)
            with self._machine.lock:  # the start and the warm-up are no part of the first step
                self._machine.recorder.drop_unsettled()
        self._passes[work.purpose] += 1
        self._had_all &= work.plan is None or len(work.plan.contributors) == self._replicas

    def updated(self, plan: Plan) -> None:
        is_usual = self._had_all and len(plan.contributors) == self._replicas
        is_usual &= self._passes[Purpose.STEP] == 1
        # The tests of a new replica do no harm before the first update, where the timing begins.
        is_usual &= self._is_first or not self._passes[Purpose.ADMISSION]
        with self._machine.lock:
            self._machine.recorder.settle(is_usual)
        self._machine.end_part(is_usual)
        self._is_first = False
        self._has_joined = True
        self._passes.clear()
        self._had_all = True

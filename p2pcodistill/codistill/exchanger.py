"""What a student does between two updates if it has an exchange: it publishes, agrees on teachers, and averages weights.

Every `step` passed in is the number of completed updates. The methods are those of `codistiller.Codistiller` with the same
names, which says when to call them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.checkpoint.ages import AgeClock
from p2pcodistill.checkpoint.initial_weights import Start
from p2pcodistill.codistill.consensus import Agreement
from p2pcodistill.codistill.exchange import Exchange
from p2pcodistill.codistill.publishing import Publisher
from p2pcodistill.codistill.sync import Rounds
from p2pcodistill.config.site import CodistillationConfig
from p2pcodistill.strategies.averaging import WeightAveraging
from p2pcodistill.strategies.averaging_trials import MeanTrials
from p2pcodistill.strategies.final_average import FinalMean
from p2pcodistill.strategies.shared_examples import SharedPredictions
from p2pcodistill.strategies.table_gate import TableJudge
from p2pcodistill.teachers.bank import TeacherBank
from p2pcodistill.teachers.gate import Gate
from p2pcodistill.teachers.schedule import agreement_is_due, exchange_is_due
from p2pcodistill.teachers.staleness import Limits
from p2pcodistill.telemetry.training_events import StartTaken

NO_STATE = dict.fromkeys(("noted_held_out_loss", "average", "averaging", "start"))
"""What a student without an exchange saves in place of `Exchanger.state_dict`."""


class Exchanger:
    """One rank's dealings with `exchange`, for the student of `bank`. All ranks create theirs at the same time.

    `schedule` is that of the teachers. With `tells_start`, what is published tells which weights the student began with.
    """

    def __init__(
        self,
        exchange: Exchange,
        config: CodistillationConfig,
        schedule: Sequence[Mapping[str, float]],
        agreement: Agreement,
        bank: TeacherBank,
        gate: Gate,
        ages: AgeClock,
        limits: Limits,
        *,
        shared: SharedPredictions | None,
        table_judge: TableJudge | None,
        clock: Callable[[], float],
        has_students: bool,
        snapshots_on_device: bool,
        tells_start: bool,
    ) -> None:
        self._exchange, self._config, self._agreement = exchange, config, agreement
        self._bank, self._shared, self._clock = bank, shared, clock
        is_lead = agreement.place[0] == 0
        self._start = Start(bank.student.read())
        self._start.take_over(agreement.repeat)
        self._trials: MeanTrials | None = None
        if bank.teachers and config.averaging_share > 0:
            averaging = WeightAveraging(
                bank.student,
                self._start,
                schedule,
                share=config.averaging_share,
                interval_steps=config.exchange_interval_steps,
            )
            self._trials = MeanTrials(
                averaging,
                bank,
                gate,
                max_steps=max(config.exchange_interval_steps, 4 * config.agreement_interval_steps),
                report=exchange.report,
                on_moved=self._note_move,
            )
        self._publisher: Publisher | None = None
        if has_students and (is_lead or bank.student.is_sharded):
            self._publisher = Publisher(
                bank.student,
                config,
                exchange,
                on_device=snapshots_on_device,
                start=self._start,
                tells_start=tells_start,
                is_lead=is_lead,
            )
        self.rounds = Rounds(
            exchange,
            agreement,
            bank,
            gate,
            ages,
            limits,
            is_lead=is_lead,
            trials=self._trials,
            table_judge=table_judge,
        )
        self._final_mean: FinalMean | None = None
        self._has_tried_mean = False

    @property
    def published_step(self) -> int:
        """The last step that this rank has published; 0 before the first."""
        return 0 if self._publisher is None else self._publisher.last_step or 0

    def step(self, step: int) -> float:
        """Do what is due after an update. Returns the seconds that it took."""
        is_due = exchange_is_due(self._config, step)
        if is_due or self.rounds.may_swap:
            self._wait_for_training()
        start_s = time.perf_counter()
        if self._publisher is not None:
            self._publisher.update_average(step)
        self.rounds.conclude(step)
        if is_due and self._renew_predictions(step):
            self._bank.student.check_frozen()
            if self._trials is not None:
                self._trials.averaging.remember(step)
            if self._publisher is not None:
                self._publisher.publish(step)
        if self.rounds.has_news:
            self.rounds.run(step)
        elif self.rounds.is_impatient or agreement_is_due(self._config, step):
            self.rounds.begin(step)
        return time.perf_counter() - start_s

    def _renew_predictions(self, step: int) -> bool:
        """Whether there is something new to publish. With shared examples, this is where the student predicts them."""
        if self._shared is None:
            return True
        if not self._shared.renew(self._agreement, self._clock):
            return False
        self.rounds.judge_tables(step)
        return True

    def _note_move(self, moved: Mapping[str, Tensor]) -> None:
        if self._publisher is not None:
            self._publisher.shift(moved)

    def _wait_for_training(self) -> None:
        """Averaged weights and shared predictions are compared on the host, which waits for all updates that are queued on a
        GPU. Their time must not count as exchange."""
        compares = self._trials is not None or self._shared is not None
        if compares and self._bank.device.type == "cuda":
            torch.cuda.current_stream(self._bank.device).synchronize()

    def start_from_teacher(self, step: int, *, last_step: int) -> int | None:
        """Give the student a teacher's weights, if there are any yet. Returns the step to count on from."""
        self.rounds.run(step)
        expired = self.rounds.expired
        found = {
            name: version
            for name, version in self._bank.versions.items()
            if name not in expired and self._bank.is_like_student(name)
        }
        if not found:
            return None
        # Not the highest step: a single site could claim any.
        ranked = sorted(found.items(), key=lambda item: (item[1].step, item[1]))
        name, version = ranked[(len(ranked) - 1) // 2]
        self._bank.copy_to_student(name)
        if self._trials is not None:
            self._trials.skip_present()
        self._start.adopt(self._bank.teachers[name].start)
        first_step = min(version.step, last_step)
        self.rounds.restart(first_step)
        self._exchange.report(StartTaken(name, *version))
        return first_step

    def publish(self, step: int, *, has_changed: bool) -> float:
        """Publish the student at the end of training. Returns the seconds that it took."""
        if self._publisher is None or (self.rounds.stop_requested and step < self._config.burn_in_steps):
            return 0.0
        self._wait_for_training()
        start_s = time.perf_counter()
        step += has_changed  # each step is published once
        if self._shared is not None and self._publisher.last_step != step:
            self._shared.renew_alone()  # some scripts only call this on rank 0
        self._publisher.publish(step)
        return time.perf_counter() - start_s

    @property
    def may_take_final_mean(self) -> bool:
        """Whether `try_final_mean` may still change the student."""
        is_on = self._trials is not None and self._config.final_average_wait_s > 0
        return is_on and not self._has_tried_mean and not self.rounds.stop_requested

    def try_final_mean(self, step: int, evaluate: Callable[[], float]) -> bool | None:
        """Whether the student has taken a mean with its teachers' last weights; None while those may still come."""
        if self._trials is None or not self.may_take_final_mean:
            return False
        if self._final_mean is None:
            self._final_mean = FinalMean(
                self._bank,
                self.rounds,
                self._trials,
                self._agreement,
                num_steps=step,
                wait_s=self._config.final_average_wait_s,
                clock=self._clock,
                report=self._exchange.report,
            )
        tried = self._final_mean.poll(evaluate)
        if tried is None:
            return None
        self._has_tried_mean = True
        self._exchange.report(tried)
        return tried.is_kept

    def state_dict(self) -> dict[str, Any]:
        """Its entries in the codistiller's state."""
        return {
            "noted_held_out_loss": self.rounds.held_out_loss,  # of this rank alone, until the next round
            "average": None if self._publisher is None else self._publisher.state_dict(),
            "averaging": None if self._trials is None else self._trials.averaging.state_dict(),
            "start": self._start.state_dict(),
        }

    def load_state_dict(self, state: Mapping[str, Any], *, had_teachers: bool) -> None:
        """Continue from the codistiller's `state`. If it `had_teachers` of this run, wait until the node's are loaded."""
        self.rounds.held_out_loss = state.get("noted_held_out_loss", state["held_out_loss"])
        if self._publisher is not None:
            self._publisher.load_state_dict(state["average"])
        if (start := state.get("start")) is not None:
            self._start.load_state_dict(start)
        if had_teachers:
            if self._trials is not None and (averaging := state.get("averaging")) is not None:
                self._trials.averaging.load_state_dict(averaging)
            self.rounds.find_teachers(state["num_steps"])
        self.rounds.restart(state["num_steps"])

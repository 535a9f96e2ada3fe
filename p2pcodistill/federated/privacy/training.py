"""DP-SGD as a training loop sees it: one call in place of drawing a batch and `loss.backward()`.

private = p2pcodistill.PrivateTraining(losses, units=patient_ids)
codistiller = p2pcodistill.join(model, optimizer=optimizer, private=private)
while private.has_steps_left:
    private.backward()
    optimizer.step()
    codistiller.step()
codistiller.finish()
"""

from __future__ import annotations

import operator
from collections.abc import Hashable, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checks.opacus import refuse_opacus
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.history import ModelMembers
from p2pcodistill.federated.privacy.accounting import epsilon_of
from p2pcodistill.federated.privacy.chance import Units, gaussian
from p2pcodistill.federated.privacy.config import PrivacySpec
from p2pcodistill.federated.privacy.gradients import Losses, RowGradients
from p2pcodistill.federated.privacy.guard import GuardedGlobalModel
from p2pcodistill.federated.privacy.ledger import Balance, charge, require_ledger

_MAX_REPORTS = 100
_MAX_UNITS_RATIO = 2.0


class PrivateTraining:
    """Computes differentially private gradients (DP-SGD), within the budget in the site's table `[privacy]`.

    Pass it to `join` as `private`. Then loop while `has_steps_left`, and call its `backward` instead of
    `loss.backward()`.

    Args:
        losses: `losses(indices)` runs the model on the examples with these indices (int64, on the CPU), and returns
            one loss per example. An example's loss must not depend on other examples or on randomness.
        num_rows: The number of examples, if the unit of privacy is a single example.
        units: Instead of `num_rows`, the unit of privacy of each example, such as its patient. Pass it if the site's
            configuration has `unit_column`.
        units_are_rows: Set it if `unit = "row"`, long rows of the data are split into several examples, and `units`
            gives the original row of each.
        untrained: Parameters of the global model that this site neither trains nor adds noise to. This is
            recommended for LoRA's first matrix.

    Raises:
        ConfigError: Both or neither of `num_rows` and `units` were passed, there are no examples, or an example has
            no unit.
    """

    def __init__(
        self,
        losses: Losses,
        *,
        num_rows: int | None = None,
        units: Sequence[Hashable] | Tensor | None = None,
        units_are_rows: bool = False,
        untrained: Iterable[nn.Parameter] = (),
    ) -> None:
        if units is not None and num_rows is None:
            self._units = Units(units)
        elif num_rows is not None and units is None:
            self._units = Units(operator.index(num_rows))
        else:
            raise ConfigError("PrivateTraining takes either units=, the patient of each row, or num_rows=")
        self._losses, self._untrained = losses, {*untrained}
        self._has_units = units is not None and not units_are_rows
        self._codistiller: Codistiller | None = None
        self._balance: Balance
        self._end: int
        self._trained: list[nn.Parameter]
        self._noisy: dict[Tensor, Tensor] = {}
        self._loss = torch.zeros((), device="cpu")

    @property
    def has_steps_left(self) -> bool:
        """Whether to take another step: the privacy budget allows one, and no stop has been requested.

        Before the first step, it blocks to wait for the other members.
        """
        codistiller = self._joined()
        if codistiller.is_held:
            codistiller.wait()
        codistiller.skip_published_steps()
        return self._balance.num_charged < self._end and not codistiller.stop_requested

    def backward(self) -> Tensor:
        """Charge one step to the privacy ledger, sample a batch, and store its clipped and noised gradient in
        `.grad`.

        Returns:
            The batch's mean loss, a scalar. It is not differentially private: you may display it at this site, but
            must not base any decision on it.

        Raises:
            ConfigError: The privacy budget is spent, or this object was not passed to `join`.
        """
        if (codistiller := self._joined()).is_held:
            codistiller.wait()
        if self._balance.num_left and self._balance.num_charged >= self._end:
            raise ConfigError(
                "this run's part of the study's privacy budget is spent: end the loop when has_steps_left is false"
            )
        self._balance = charge(self._spec.ledger, self._balance.header)
        plan = self._spec.plan
        gradient_N = self._noisy_sum() / plan.batch_size  # the size of the batch itself is private
        parts = torch.split(gradient_N, [parameter.numel() for parameter in self._trained])
        self._noisy = {
            parameter: part.view(parameter.shape).to(parameter)
            for parameter, part in zip(self._trained, parts, strict=True)
        }
        for parameter, gradient in self._noisy.items():
            parameter.grad = gradient.clone()
        is_first_or_last = self._balance.num_charged in (1, self._end)
        if is_first_or_last or self._balance.num_left % max(1, plan.num_steps // _MAX_REPORTS) == 0:
            codistiller.report(self._balance.spent)
        return self._loss

    def _noisy_sum(self) -> Tensor:
        """The only way from the rows to the model."""
        plan = self._spec.plan
        rows_B = self._units.draw(plan.sampling_rate)
        sum_N, losses_B = self._gradients.clipped_sum(rows_B, plan.clip_norm)
        if len(rows_B):
            self._loss = losses_B.mean().cpu()
        deviation = self._balance.header.noise_multiplier * plan.clip_norm
        return sum_N + deviation * gaussian(len(sum_N)).to(sum_N.device)

    def _joined(self) -> Codistiller:
        if self._codistiller is None:
            raise ConfigError("pass this PrivateTraining to p2pcodistill.join(model, private=...) first")
        return self._codistiller

    # --- what `join` calls -------------------------------------------------------------------------------------------

    def prepare(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer | None,
        spec: PrivacySpec,
        config: GlobalModelConfig,
        roster: ModelMembers,
    ) -> GuardedGlobalModel:
        """For `join`: check the ledger and the model, and return the site's strategy. Raises ConfigError."""
        plan = spec.plan
        refuse_opacus(model)
        if optimizer is None:
            raise ConfigError(
                "with private=, pass the optimizer to join as well: only its steps may change the model"
            )
        if dist.is_available() and dist.is_initialized():
            raise ConfigError("with [privacy], a site has one rank: do not call init_process_group")
        if self._has_units != (plan.unit_column is not None):
            wanted = "num_rows= instead of units=" if self._has_units else "units= instead of num_rows="
            raise ConfigError(f"the site's file protects each {plan.unit!r}: give PrivateTraining {wanted}")
        self._spec, self._balance = spec, require_ledger(spec)
        if not epsilon_of(plan, self._balance.header.noise_multiplier) <= plan.epsilon * (1 + 1e-6):
            raise ConfigError(
                f"the noise in the ledger {spec.ledger} is too low for its epsilon: begin a run with another name"
            )
        optimized = {parameter for group in optimizer.param_groups for parameter in group["params"]}
        optimized -= self._untrained
        self._trained = [each for each in model.parameters() if each.requires_grad and each in optimized]
        if not self._trained:
            raise ConfigError(
                "the optimizer has none of the model's trained parameters: make it for this model"
            )
        self._gradients = RowGradients(model, self._trained, self._losses, spec.max_rows_at_once)
        start, num_steps = spec.share or (0, plan.num_steps)
        self._end = min(start + num_steps, plan.num_steps)
        of_run = plan.model_copy(update={"num_steps": num_steps})
        self._guard = GuardedGlobalModel(config, roster, of_run, lambda: self._balance.num_charged - start)
        optimizer.register_step_pre_hook(self._before_step)
        optimizer.register_step_post_hook(lambda *_: self._guard.accept())
        return self._guard

    def begin(self, codistiller: Codistiller) -> Codistiller:
        """For `join`, once the strategy has seen the model as it began: try it on a few rows. Raises ConfigError."""
        plan = self._spec.plan
        self._gradients.require_independent(self._units.num_rows, plan.clip_norm)
        self._guard.verify()
        self._codistiller = codistiller
        codistiller.report(self._balance.spent)
        if not 1 / _MAX_UNITS_RATIO <= len(self._units) / plan.num_units <= _MAX_UNITS_RATIO:
            why = f"privacy.num_units is {plan.num_units}, but there are {len(self._units)}, which costs accuracy"
            codistiller.context.warn(why)
        return codistiller

    def _before_step(
        self, optimizer: torch.optim.Optimizer, arguments: tuple[Any, ...], keywords: dict[str, Any]
    ) -> None:
        """Raise ConfigError unless the update is made of exactly the noisy gradient, once."""
        noisy, self._noisy = self._noisy, {}
        self._guard.verify()
        given = {
            parameter: parameter.grad
            for group in optimizer.param_groups
            for parameter in group["params"]
            if parameter.grad is not None
        }
        has_closure = any(map(callable, (*arguments, *keywords.values())))
        if (
            has_closure
            or not noisy
            or given.keys() != noisy.keys()
            or not all(torch.equal(given[parameter], noisy[parameter]) for parameter in noisy)
        ):
            raise ConfigError(
                "with [privacy], optimizer.step() takes the gradient that PrivateTraining.backward() has just left, and no "
                "other: remove any other backward pass, clipping, scaling, zero_grad or closure between the two"
            )

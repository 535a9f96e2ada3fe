"""How much noise a plan needs, by Opacus's PRV accountant (Gopi et al. 2021), which gives an upper bound on epsilon."""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from p2pcodistill.errors import ConfigError, install_command
from p2pcodistill.federated.privacy.config import PrivacyPlan


def import_opacus() -> Any:
    """Opacus, without the handler that it adds to the root logger. Raises ConfigError if it is missing or too old."""
    handlers = logging.root.handlers[:]
    try:
        import opacus
        from opacus.grad_sample.grad_sample_module import GradSampleHooks  # noqa: F401
    except ImportError:
        raise ConfigError(f"[privacy] needs Opacus 1.6 or later: {install_command('privacy')}") from None
    finally:
        logging.root.handlers[:] = handlers
    return opacus


def noise_multiplier_for(plan: PrivacyPlan) -> float:
    """The standard deviation of the noise, in clip norms, with which all steps together stay within the plan's epsilon.

    Raises ConfigError.
    """
    return _search(plan.epsilon, plan.delta, plan.sampling_rate, plan.num_steps)


@functools.cache
def _search(epsilon: float, delta: float, rate: float, num_steps: int) -> float:
    import_opacus()
    from opacus.accountants.utils import get_noise_multiplier

    with _accounting():
        return float(
            get_noise_multiplier(
                target_epsilon=epsilon,
                target_delta=delta,
                sample_rate=rate,
                steps=num_steps,
                accountant="prv",
                epsilon_tolerance=max(0.01, epsilon / 200),
            )
        )


@functools.cache
def epsilon_of(plan: PrivacyPlan, noise_multiplier: float) -> float:
    """The epsilon of all steps of `plan` with this noise. Raises ConfigError."""
    accountant = import_opacus().accountants.PRVAccountant()
    accountant.history = [(noise_multiplier, plan.sampling_rate, plan.num_steps)]
    with _accounting():
        return float(accountant.get_epsilon(plan.delta))


@functools.cache
def epsilon_of_change(plan: PrivacyPlan, noise_multiplier: float) -> float:
    """The epsilon, at the plan's delta, between data in which one unit has other rows. That of the plan is for data with
    and without a unit. Raises ConfigError."""
    import_opacus()
    from opacus.accountants.analysis import prv

    epsilon_error, delta_error = max(0.01, plan.epsilon / 200), plan.delta / 1000
    with _accounting():
        added = prv.PoissonSubsampledGaussianPRV(plan.sampling_rate, noise_multiplier)
        # A change moves the sum twice as far as an addition, and a Gaussian's privacy loss grows with the square of that.
        reach = 4 * prv.compute_safe_domain_size([added], [plan.num_steps], epsilon_error, delta_error)
        mesh = epsilon_error / math.sqrt(plan.num_steps * math.log(12 / delta_error) / 2)  # as in Gopi et al.
        domain = prv.Domain.create_aligned(-reach, reach, mesh)
        loss = _LossOfChange(plan.sampling_rate, noise_multiplier)
        step = prv.discretize(prv.TruncatedPrivacyRandomVariable(loss, domain.t_min, domain.t_max), domain)
        run = prv.compose_heterogeneous([step], [plan.num_steps])
        _, _, upper_bound = run.compute_epsilon(plan.delta, delta_error, epsilon_error)
    return float(upper_bound)


@dataclass(frozen=True, slots=True)
class _LossOfChange:
    """The privacy loss of a step whose unit, if it is drawn, has opposite gradients of the clip norm in the two versions of
    the data: (1 - rate) N(0, noise) + rate N(1, noise) against the same with N(-1, noise)."""

    rate: float
    noise: float

    def cdf(self, loss: Any) -> Any:
        """The probability of at most this loss, which rises with the noisy sum."""
        import numpy as np
        from scipy.special import ndtr

        rate, variance = self.rate, self.noise**2
        odds = (1 - rate) / rate * math.exp(1 / (2 * variance))
        noisy_sum = variance * (loss / 2 + np.arcsinh(odds * np.sinh(loss / 2)))
        return (1 - rate) * ndtr(noisy_sum / self.noise) + rate * ndtr((noisy_sum - 1) / self.noise)


@contextlib.contextmanager
def _accounting() -> Iterator[None]:
    with warnings.catch_warnings():
        # It warns of the rough bound that only sizes its grid, and of log(0) at a rate of 1.
        warnings.simplefilter("ignore")
        try:
            yield
        except (ValueError, RuntimeError, MemoryError, OverflowError) as error:
            raise ConfigError(
                f"the privacy accountant cannot handle this plan ({error}): raise privacy.delta, or make fewer steps"
            ) from None

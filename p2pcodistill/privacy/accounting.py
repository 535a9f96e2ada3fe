"""How much noise a plan needs, by Opacus's PRV accountant (Gopi et al. 2021), which gives an upper bound on epsilon."""

from __future__ import annotations

import contextlib
import functools
import logging
import warnings
from collections.abc import Iterator
from typing import Any

from p2pcodistill.config.privacy import PrivacyPlan
from p2pcodistill.errors import ConfigError


def import_opacus() -> Any:
    """Opacus, without the handler that it adds to the root logger. Raises ConfigError if it is missing or too old."""
    handlers = logging.root.handlers[:]
    try:
        import opacus
        from opacus.grad_sample.grad_sample_module import GradSampleHooks  # noqa: F401
    except ImportError:
        raise ConfigError(
            "[privacy] needs Opacus 1.6 or later: pip install '.[privacy]' in the clone of p2pcodistill"
        ) from None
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


@contextlib.contextmanager
def _accounting() -> Iterator[None]:
    with warnings.catch_warnings():
        warnings.simplefilter(
            "ignore"
        )  # of the rough bound that only sizes its grid, and of log(0) at a rate of 1
        try:
            yield
        except (ValueError, RuntimeError, MemoryError) as error:
            raise ConfigError(
                f"the privacy accountant cannot handle this plan ({error}): raise privacy.delta, or make fewer steps"
            ) from None

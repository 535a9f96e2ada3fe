"""How much noise a plan needs, by Opacus's PRV accountant (Gopi et al. 2021), which gives an upper bound on epsilon."""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import warnings
from collections.abc import Iterator
from typing import Any
from unittest import mock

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
    from opacus.accountants import RDPAccountant
    from opacus.accountants.analysis.prv import domain

    quick = type("RDPAccountant", (RDPAccountant,), {"get_epsilon": _rough_epsilon})
    with warnings.catch_warnings(), mock.patch.object(domain, "RDPAccountant", quick):
        warnings.simplefilter(
            "ignore"
        )  # of the rough bound that only sizes its grid, and of log(0) at a rate of 1
        try:
            yield
        except (ValueError, RuntimeError, MemoryError) as error:
            raise ConfigError(
                f"the privacy accountant cannot handle this plan ({error}): raise privacy.delta, or make fewer steps"
            ) from None


def _rough_epsilon(accountant: Any, delta: float) -> float:
    """What Opacus's Rényi accountant says, which sizes the grid: the least of the bounds of its orders.

    The lowest orders would take nine tenths of all the time, so those are skipped whose bound is not the least even at no
    loss of privacy.
    """
    least = math.inf
    for order in sorted(accountant.DEFAULT_ALPHAS, reverse=True):
        if math.log(1 - 1 / order) - math.log(delta * order) / (order - 1) <= least:
            least = min(least, accountant.get_privacy_spent(delta=delta, alphas=[order])[0])
    return least

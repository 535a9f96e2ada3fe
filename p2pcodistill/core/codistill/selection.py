"""Selects a student's strategies, such as distillation or averaging. No other module of this package names a specific
one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from p2pcodistill.core.codistill.saved_state import RESERVED_KEYS
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.strategies.averaging.strategy import Averaging
from p2pcodistill.core.strategies.base import Strategy, TeacherLoss
from p2pcodistill.core.strategies.distillation.strategy import Distillation
from p2pcodistill.core.strategies.shared_examples import SharedPredictions
from p2pcodistill.errors import ConfigError

Predictions: TypeAlias = SharedPredictions
"""The type of the argument `shared` of `Codistiller`, which passes it on to the strategy unchanged."""


def teacher_strategies(config: CodistillationConfig, shared: Predictions | None) -> list[Strategy]:
    """Return the built-in strategies that the settings select. Raises ConfigError if the settings conflict."""
    strategies: list[Strategy] = []
    if shared is None:
        strategies.append(Distillation(fits_weights=config.fits_weights))
    else:
        from p2pcodistill.core.strategies.shared_examples.strategy import SharedDistillation

        config.require_no_weights()
        strategies.append(SharedDistillation(shared))
    if config.written_text_weight > 0:
        from p2pcodistill.core.strategies.written_text import WrittenText

        strategies.append(WrittenText())
    if config.averaging_share:
        strategies.append(Averaging(replaces_teaching=config.averaged_do_not_teach))
    return strategies


def with_added(built_in: Sequence[Strategy], added: Sequence[Strategy]) -> list[Strategy]:
    """Return all strategies, in the order in which they are called. Raises ConfigError if `added` is not valid."""
    if not isinstance(added, Sequence):
        raise ConfigError(f"strategies= takes a list: write strategies=[{type(added).__name__}(...)]")
    strategies = [*built_in]
    for strategy in added:
        if not isinstance(strategy, Strategy):
            raise ConfigError(f"strategies= takes instances of p2pcodistill.Strategy, not {strategy!r}")
        if strategy.name in RESERVED_KEYS or any(strategy.name == other.name for other in strategies):
            raise ConfigError(
                f"the name {strategy.name!r} is taken, and states are saved by name: give that strategy another `name`"
            )
        strategies.append(strategy)
    losses = [each for each in added if isinstance(each, TeacherLoss)]
    if len(losses) > 1:
        raise ConfigError("strategies= takes one TeacherLoss: let it add up the terms")
    for strategy in built_in:
        if losses and isinstance(strategy, Distillation):
            strategy.custom_loss = losses[0]
        if losses and isinstance(strategy, Averaging):
            strategy.replaces_teaching = False
    return strategies

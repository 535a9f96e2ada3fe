"""Which strategies a student has: the only place in this package that names one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.strategies.averaging.strategy import Averaging
from p2pcodistill.core.strategies.base import Strategy
from p2pcodistill.core.strategies.distillation import Distillation
from p2pcodistill.core.strategies.shared_examples import SharedPredictions
from p2pcodistill.core.strategies.shared_examples.strategy import SharedDistillation
from p2pcodistill.errors import ConfigError

Predictions: TypeAlias = SharedPredictions
"""What `Codistiller` takes as `shared`, and passes on unopened."""

_OWN_KEYS = frozenset(
    {"run", "num_steps", "exchange_s", "teachers", "counters", "ages", "teacher_batch_share", "gate"}
    | {"held_out_loss", "noted_held_out_loss", "average", "start", "masked_sums", "num_tokens"}
)
"""What the codistiller saves beside the states of its strategies."""


def select_strategies(
    config: CodistillationConfig,
    shared: Predictions | None,
    added: Sequence[Strategy],
    replacing: Strategy | None,
) -> list[Strategy]:
    """The strategies that the settings ask for, then the `added` ones, in the order in which they are called. A
    strategy that is `replacing` the exchange with teachers also replaces the strategies that learn from teachers.

    Raises ConfigError for settings that do not go together, and for what cannot be added.
    """
    strategies: list[Strategy] = []
    if shared is not None:
        config.require_no_weights()
    if not isinstance(added, Sequence):
        raise ConfigError(f"strategies= takes a list: write strategies=[{type(added).__name__}(...)]")
    if replacing is None:
        strategies.append(Distillation() if shared is None else SharedDistillation(shared))
        if config.averaging_share > 0:
            strategies.append(Averaging())
    elif shared is not None:
        raise ConfigError(
            "with shared examples, no weights travel, but [global_model] needs them: remove one of the two"
        )
    else:
        strategies.append(replacing)
    for strategy in added:
        if not isinstance(strategy, Strategy):
            raise ConfigError(f"strategies= takes instances of p2pcodistill.Strategy, not {strategy!r}")
        if strategy.name in _OWN_KEYS or any(strategy.name == other.name for other in strategies):
            raise ConfigError(
                f"the name {strategy.name!r} is taken, and states are saved by name: give that strategy another `name`"
            )
        strategies.append(strategy)
    return strategies

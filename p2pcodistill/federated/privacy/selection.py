"""Matches a site's table `[privacy]` with what its script passes to `join`."""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from p2pcodistill.core.strategies.base import Strategy
from p2pcodistill.core.strategies.optimizers import GivenOptimizers, Optimizers
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.collaboration import GlobalModel
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.history import Roster
from p2pcodistill.federated.privacy.config import PrivacySpec
from p2pcodistill.federated.privacy.training import PrivateTraining


def private_global_model(
    private: PrivateTraining | None,
    spec: PrivacySpec | None,
    model: nn.Module,
    optimizer: GivenOptimizers | None,
    added: Sequence[Strategy],
    config: GlobalModelConfig | None,
    roster: Roster,
) -> GlobalModel | None:
    """The global model of a private site; None at any other site. Raises ConfigError unless the site's file and its script
    both ask for privacy, or neither does."""
    if spec is None and private is None:
        return None
    if spec is None or config is None:
        raise ConfigError(
            "private= needs a node whose file has the tables [privacy] and [global_model], and this script has none: add "
            "them and let the node launch it as group.script, or train without private="
        )
    if not isinstance(private, PrivateTraining):
        raise ConfigError(
            "the site's file has [privacy], but this script would train without it: pass private=PrivateTraining(...) to "
            "p2pcodistill.join in a loop of your own; Trainer and Lightning are not covered"
        )
    if added:
        raise ConfigError(
            "with [privacy], strategies= is not covered, since they see private batches: remove it"
        )
    first, *others = [None] if (optimizers := Optimizers.of(optimizer)) is None else optimizers.each
    if others:
        raise ConfigError(
            "with [privacy], one optimizer has to make each step: give it a group for each kind of weight"
        )
    return private.prepare(model, first, spec, config, roster)

"""Matches a site's table `[privacy]` with what its script passes to `join`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.joining import roster_of
from p2pcodistill.federated.privacy.training import PrivateTraining

if TYPE_CHECKING:
    from p2pcodistill.assembly.joining import Joining


def join(joining: Joining) -> None:
    """Give the site a guarded global model. Raises ConfigError unless its file and its script both ask for privacy."""
    script, spec, private = joining.script, joining.spec, joining.script.private
    if joining.privacy is None or spec.global_model is None:
        raise ConfigError(
            "private= needs a node whose file has the tables [privacy] and [global_model], and this script has none: add "
            "them and let the node launch it as group.script, or train without private="
        )
    if not isinstance(private, PrivateTraining):
        raise ConfigError(
            "the site's file has [privacy], but this script would train without it: pass private=PrivateTraining(...) to "
            "p2pcodistill.join in a loop of your own; Trainer and Lightning are not covered"
        )
    if script.strategies:
        raise ConfigError(
            "with [privacy], strategies= is not covered, since they see private batches: remove it"
        )
    first, *others = [None] if (optimizers := Optimizers.of(script.optimizer)) is None else optimizers.each
    if others:
        raise ConfigError(
            "with [privacy], one optimizer has to make each step: give it a group for each kind of weight"
        )
    roster = roster_of(spec.site, spec.teachers, spec.former)
    chosen = private.prepare(script.model, first, joining.privacy, spec.global_model, roster)
    chosen.checkpoint_folder, joining.options["collaboration"] = spec.checkpoint_folder, chosen

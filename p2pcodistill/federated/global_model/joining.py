"""The part of `p2pcodistill.join` that sets up a site with `[global_model]`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from torch import nn

from p2pcodistill.core.diagnostics import note, warn
from p2pcodistill.federated.global_model.collaboration import GlobalModel
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.history import ModelMembers
from p2pcodistill.federated.global_model.training.local_training import LocalTraining

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import FormerMembers
    from p2pcodistill.assembly.joining import Joining

MAX_OWN_MODEL_WEIGHTS = 500_000_000
"""With more trained weights, a site only makes an own model if its file asks for one: that adds hours on GPUs."""
_UNWEIGHED = (
    "this site has no aggregation weight, so all sites count equally in the global model: to weight them "
    "by size, pass the number of training examples to join as weight="
)


def join(joining: Joining) -> None:
    """Put the global model in place of teachers. A private site gets a guarded one from `privacy`. Raises ConfigError."""
    spec, table, weight = joining.spec, joining.spec.global_model, joining.script.weight
    assert table is not None, "it switches the feature on"
    if joining.privacy is None and joining.script.private is None:
        is_unweighed = weight is None and table.weight is None and not table.has_outer_optimizer
        if is_unweighed:
            weight = 1.0
            warn(_UNWEIGHED)
        script = joining.script
        training = LocalTraining(
            script.optimizer, weight, script.class_counts, script.num_steps, script.num_tokens, is_unweighed
        )
        chosen = GlobalModel(table, roster_of(spec.site, spec.teachers, spec.former), training)
        chosen.checkpoint_folder, joining.options["collaboration"] = spec.checkpoint_folder, chosen
    joining.options["own_model_share"] = _own_model_share(
        table, joining.script.model, is_asked_for=spec.asks_for_own_model
    )


def roster_of(site: str, schedule: Sequence[Mapping[str, float]], former: FormerMembers) -> ModelMembers:
    """The members of a global model as `site` sees them. Its `schedule` of teachers names the others."""
    others = [name for table in schedule[:1] for name in table if name not in former.revoked]
    return ModelMembers(site, others, [name for name in others if name in former.retired], former.withdrawals)


def _own_model_share(config: GlobalModelConfig, model: nn.Module, *, is_asked_for: bool) -> float:
    if not config.own_model_share:
        return 0.0
    num_trained = sum(weight.numel() for weight in model.parameters() if weight.requires_grad)
    if is_asked_for or num_trained <= MAX_OWN_MODEL_WEIGHTS:
        return config.own_model_share
    note("a model of this size gets no own model, unless the site's file sets global_model.own_model_share")
    return 0.0

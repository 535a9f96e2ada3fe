"""The weights in a training checkpoint. Frozen ones that do not travel are loaded again from where they came."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor, nn

from p2pcodistill.errors import GroupError


def kept_state(model: nn.Module, *, keeps_frozen: bool) -> dict[str, Tensor]:
    """What a restart needs of `model`."""
    parameters = model.named_parameters(remove_duplicate=False)
    left_out = {name for name, parameter in parameters if not (keeps_frozen or parameter.requires_grad)}
    return {name: tensor for name, tensor in model.state_dict().items() if name not in left_out}


def restore_weights(model: nn.Module, saved: Mapping[str, Tensor], *, keeps_frozen: bool) -> None:
    """Load what `kept_state` has returned. Raises GroupError if that does not fit."""
    loaded = model.load_state_dict(saved, strict=keeps_frozen)
    trained = {name for name, parameter in model.named_parameters() if parameter.requires_grad}
    if lost := [*loaded.unexpected_keys, *trained.intersection(loaded.missing_keys)]:
        raise GroupError(
            f"the training checkpoint does not fit the model, beginning with {lost[0]!r}: install the versions of "
            "transformers and peft that the run began with, or start a new run"
        )

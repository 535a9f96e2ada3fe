"""Writes the model that a site has kept into its run folder.

The file holds all that has changed since `join`, and the small buffers. Of the rest, such as the base of adapters, it has a
few numbers each, by which `loading` notices a model that was built otherwise.
"""

from __future__ import annotations

from pathlib import Path

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.snapshot import own_tensors
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import values_at
from p2pcodistill.core.distributed.whole import gathered, require_room
from p2pcodistill.core.runfolder import KEPT_MODEL_FILE
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.teachers.copying import in_training_mode
from p2pcodistill.core.teachers.local import SMALL_BUFFER_BYTES
from p2pcodistill.core.teachers.sharding import has_shards
from p2pcodistill.errors import NonFiniteError
from p2pcodistill.federated.results import weights
from p2pcodistill.federated.results.changes import Changes, is_plain
from p2pcodistill.federated.results.events import ModelSaved, ResultSpec

_NUM_SAMPLED = 8


def sample_of(tensor: Tensor) -> tuple[float, ...]:
    """A few numbers of a tensor; none if it is packed. If it is sharded, all ranks have to call this."""
    # As by bitsandbytes, whose packing may differ between processors.
    is_packed = hasattr(tensor, "quant_state") or (isinstance(tensor, nn.Parameter) and tensor.itemsize == 1)
    if is_packed or not is_plain(tensor) or tensor.is_complex() or not tensor.numel():
        return ()
    places = torch.arange(_NUM_SAMPLED, device="cpu") * (tensor.numel() - 1) // (_NUM_SAMPLED - 1)
    return tuple(values_at(tensor.detach(), places).nan_to_num().tolist())


class KeptModel:
    """The file of the student of `context`; without a `spec`, there is none. Only the ranks of a sharded model meet."""

    def __init__(self, context: Context, spec: ResultSpec | None, *, has_consensus: bool) -> None:
        self._context, self._spec = context, spec
        self.changes = Changes(context.model if spec or has_consensus else nn.Module(), context.ranks)
        self.step: int | None = None
        """That of the last `save`."""
        self.path: Path | None = None
        """On rank 0: what it has written."""

    def save(
        self,
        step: int,
        *,
        has_changed: bool = False,
        is_global: bool = False,
        model: nn.Module | None = None,
        spec: ResultSpec | None = None,
    ) -> None:
        """Write the student, or another `model` like it. If that fails, the node warns, and an earlier file stays."""
        context, spec = self._context, spec or self._spec
        model = context.model if model is None else model
        self.step, self.path = step, None
        if spec is None or (context.ranks.rank and not has_shards(model)):
            return
        path = spec.run_folder / KEPT_MODEL_FILE
        kind = "alone" if spec.is_alone else "kept"
        header = weights.Header(
            digest="0", kind=kind, run=spec.run, steps={spec.site: step}, is_global=is_global
        )
        try:
            with in_training_mode(model):
                self._write(model, header, path)
        except NonFiniteError as error:
            context.warn(f"training has diverged, so {path} was not written: {error}")
        except (OSError, RuntimeError, MemoryError) as error:
            if has_shards(model) and not isinstance(error, OSError):
                raise  # the other ranks may be in a collective
            why = f"{path} was not written ({error}): correct that, or set group.saves_model = false"
            context.warn(why)
        else:
            self.path = path
            context.report(ModelSaved(step, str(path), has_changed))

    def _write(self, model: nn.Module, header: weights.Header, path: Path) -> None:
        ranks = self._context.ranks if has_shards(model) else Ranks()
        unchanged = self.changes.unchanged(model)
        held, aliases, samples, first_names = {}, {}, {}, dict[int, str]()
        for name, tensor in own_tensors(model):
            is_weight = isinstance(tensor, nn.Parameter)
            if name in unchanged and (
                is_weight or not is_plain(tensor) or tensor.nbytes >= SMALL_BUFFER_BYTES
            ):
                samples[name] = sample_of(tensor)
            elif not is_plain(tensor):
                raise OSError(f"{name!r} is no plain tensor")
            elif first_names.setdefault(id(tensor), name) != name:
                aliases[name] = first_names[id(tensor)]
            else:
                held[name] = tensor
        with gathered(ranks, held) as tensors:
            if tensors is None:
                return
            if not path.parent.is_dir():
                raise OSError("rank 0 does not see the node's run folder")
            # The script has yet to save its own.
            require_room(path.parent, 2 * sum(each.nbytes for each in tensors.values()))
            for name, tensor in held.items():  # a buffer may be infinite by design, as a mask is
                if isinstance(tensor, nn.Parameter) or name.endswith(("running_mean", "running_var")):
                    tensors[name] = tensors[name].finite(name)
            header = header.model_copy(update={"aliases": aliases, "unchanged": samples})
            weights.save(dict(sorted(tensors.items())), header, path, with_digest=True)

"""A copy of the student that takes no memory for its weights until it is needed.

The module is copied at `join`, because a trainer may later add to it what cannot be copied. Meanwhile, the copy can run on
the student's own weights, which shows whether it would work as a teacher.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.snapshot import own_tensors
from p2pcodistill.core.distributed.shards import is_sharded, to_local
from p2pcodistill.core.models.copying import in_training_mode
from p2pcodistill.core.models.local import is_small_buffer
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.sharding import replace_shards, reshard


class HollowCopy:
    """A frozen copy of `student`, whose `part` must not be read or written unless it `is_allocated`.

    Until then, its weights are empty, or else they are the student's own shards: FSDP2 has to know their shapes. It also
    stays in training mode, since `eval` lets some adapters write to the weights."""

    def __init__(self, student: ModelPart) -> None:
        self._student = student
        with in_training_mode(student.module):
            reshard(student.module)
            own = {
                name: tensor
                for name, tensor in own_tensors(student.module)
                if (student.names is None or name in student.names) and _can_be_lent(tensor, student)
            }
            self.part = student.copy(lent=own.values())
        self.part.module.train()
        theirs = dict(own_tensors(self.part.module))
        # `make_teacher` may choose other dtypes.
        self._names = [name for name, tensor in own.items() if theirs[name].dtype == tensor.dtype]
        self.is_allocated = False
        self.free()

    def _pairs(self) -> list[tuple[Tensor, Tensor]]:
        """Each tensor of the copy with the student's. Tied ones come once."""
        reshard(self.part.module)
        own, theirs = (dict(own_tensors(each.module)) for each in (self._student, self.part))
        return [*{id(theirs[name]): (theirs[name], own[name]) for name in self._names}.values()]

    @torch.no_grad()
    def allocate(self) -> None:
        """Give the copy weights of its own, with any values, and put it into eval mode."""
        if self._student.is_sharded:
            reshard(self.part.module)
            shards = (each for name, each in own_tensors(self.part.module) if name in self._names)
            replace_shards(self.part.module, {id(each): each.clone() for each in shards})
        else:
            for theirs, own in self._pairs():
                theirs.data = own.data.clone()
            for module in self.part.module.modules():
                if isinstance(module, nn.RNNBase):
                    module.flatten_parameters()
        self.part.module.eval()
        self.is_allocated = True

    def free(self) -> None:
        """Between two updates: give that memory back."""
        if self.is_allocated:
            self.part.module.train()
        self.is_allocated = False
        if self._student.is_sharded:
            reshard(self._student.module)
            replace_shards(self.part.module, {id(theirs): own.detach() for theirs, own in self._pairs()})
        else:
            for theirs, _ in self._pairs():
                theirs.data = theirs.new_empty(0)

    @contextlib.contextmanager
    def runnable(self) -> Iterator[None]:
        """In this context, the copy can be run, on the student's weights if it has none."""
        if self.is_allocated:
            yield
            return
        pairs = [] if self._student.is_sharded else self._pairs()
        try:
            for theirs, own in pairs:
                theirs.data = own.data
            for module in self.part.module.modules():
                module.training = False
            yield
        finally:
            for module in self.part.module.modules():
                module.training = True
            for theirs, _ in pairs:
                theirs.data = theirs.new_empty(0)


def _can_be_lent(tensor: Tensor, student: ModelPart) -> bool:
    """Small buffers, and tensors with a layout or a class of their own, are really copied."""
    if student.is_sharded:
        return (
            is_sharded(tensor) and isinstance(tensor, nn.Parameter) and type(to_local(tensor).data) is Tensor
        )
    is_plain = type(tensor) is nn.Parameter or (type(tensor) is Tensor and not is_small_buffer(tensor))
    return is_plain and tensor.layout == torch.strided

"""A copy of the student that allocates no memory for its weights until they are needed.

The module is copied at `join`, because a trainer may later add attributes that cannot be copied. Meanwhile, the copy can
run on the student's own weights, which shows whether it would work as a teacher.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.snapshot import own_tensors
from p2pcodistill.core.distributed.shards import is_sharded, to_local
from p2pcodistill.core.models.copying import in_training_mode, set_flags, set_mode
from p2pcodistill.core.models.local import is_small_buffer
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.sharding import replace_shards, reshard


class UnallocatedCopy:
    """A frozen copy of `student`, whose `part` must not be read or written unless it `is_allocated`.

    Until then, its matrices are empty, or else they are the student's own shards: FSDP2 has to know their shapes. It also
    stays in training mode, since `eval` lets some adapters write to the weights."""

    def __init__(self, student: ModelPart) -> None:
        self._student = student
        with in_training_mode(student.module):
            travelling = student.tensors().keys()
            own = {name: each for name, each in own_tensors(student.module) if name in travelling}
            lent = {name: each for name, each in own.items() if _can_be_lent(each, student)}
            self.part = student.copy(lent=lent.values())
        set_mode(self.part.module, is_training=True)
        theirs = dict(own_tensors(self.part.module))
        # `make_teacher` may choose other dtypes.
        self._layouts = {
            name: torch.empty_like(to_local(each), device="meta")
            for name, each in lent.items()
            if theirs[name].dtype == each.dtype
        }
        self._small = [name for name, each in own.items() if name not in lent and _is_plain(each)]
        self.is_allocated = False
        self.free()

    def _pairs(self, names: Iterable[str]) -> list[tuple[Tensor, Tensor]]:
        """These tensors of the copy, each with the student's."""
        own, theirs = (dict(own_tensors(each.module)) for each in (self._student, self.part))
        return [(theirs[name], own[name]) for name in names if name in own and name in theirs]

    def _unallocated_tensors(self) -> list[tuple[Tensor, Tensor]]:
        """Each with a tensor that has its layout at `join`. Tied ones come once."""
        reshard(self.part.module)
        theirs = dict(own_tensors(self.part.module))
        return [*{id(theirs[name]): (theirs[name], like) for name, like in self._layouts.items()}.values()]

    @torch.no_grad()
    def allocate(self) -> None:
        """Give the copy weights of its own, with any values, and put it into eval mode."""
        if self._student.is_sharded:
            replace_shards(
                self.part.module, {id(each): each.clone() for each, _ in self._unallocated_tensors()}
            )
        else:
            for each, like in self._unallocated_tensors():
                each.data = torch.zeros_like(like, device=each.device)
            for module in self.part.module.modules():
                if isinstance(module, nn.RNNBase):
                    module.flatten_parameters()
        self.part.module.eval()
        self.is_allocated = True

    def free(self) -> None:
        """Give that memory back; if the student is sharded, only between two updates."""
        if self.is_allocated:
            self.part.module.train()
        self.is_allocated = False
        if self._student.is_sharded:
            for each in (self._student, self.part):
                reshard(each.module)
            pairs = self._pairs(self._layouts)
            replace_shards(self.part.module, {id(theirs): own.detach() for theirs, own in pairs})
        else:
            self._empty()

    def _empty(self) -> None:
        for each, _ in self._unallocated_tensors():
            if each.numel():
                each.data = each.new_empty(0)

    def shared_tensors(self) -> list[Tensor]:
        """The student's tensors on which the copy would run."""
        return [own for _, own in self._pairs(self._layouts)]

    @contextlib.contextmanager
    def runnable(self, *, follows: bool = True) -> Iterator[None]:
        """In this context, the copy can be run, on the student's matrices if it has none. Its vectors and small buffers
        are its own, as a layer may initialise them in its first pass. If it `follows`, they get the student's values."""
        if self.is_allocated:
            yield
            return
        is_whole = not self._student.is_sharded
        try:
            for theirs, own in self._pairs(self._small) if follows and is_whole else ():
                theirs.data = own.data.clone()
            for theirs, own in self._pairs(self._layouts) if is_whole else ():
                theirs.data = own.data
            set_flags(self.part.module, is_training=False)
            yield
        finally:
            set_flags(self.part.module, is_training=True)
            if is_whole:
                self._empty()


def _is_plain(tensor: Tensor) -> bool:
    return type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided


def _can_be_lent(tensor: Tensor, student: ModelPart) -> bool:
    if student.is_sharded:
        return (
            is_sharded(tensor) and isinstance(tensor, nn.Parameter) and type(to_local(tensor).data) is Tensor
        )
    if isinstance(tensor, nn.Parameter):
        return _is_plain(tensor) and tensor.numel() > max(tensor.shape, default=1)
    return _is_plain(tensor) and not is_small_buffer(tensor)

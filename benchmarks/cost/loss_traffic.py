"""`loss_traffic`: the bytes that a teacher's term moves for each logit, without the compiler. It needs no GPU.

On a GPU, the term's time is that of these bytes. An embedding and a head train under autocast in bfloat16, with the gate
and one teacher of a fixed weight. Each operator counts what it reads and writes of tensors that are at least as large as
four rows of logits. Views and the matrix products of the models do not count, and the same step without the term is
subtracted. The figure is the mean over a round of the gate, and `plain` is the step of that round that moves least.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from benchmarks.board import MemoryBoard
from benchmarks.figure import print_figure
from p2pcodistill import CodistillationConfig
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.snapshot import take_snapshot

NUM_WORDS, NUM_TOKENS, _WIDTH = 4096, 64, 2
_MIN_NUMBERS = 4 * NUM_WORDS
_FIRST_STEPS = 25
_CONFIG = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=10**6, weight=1.0)
_MOVE_NOTHING = {"mm", "addmm", "_unsafe_view", "empty", "empty_like", "empty_strided", "new_empty"}


class MovedBytes(TorchDispatchMode):
    """`by_operator` has the bytes of large tensors that operators have read and written in this mode."""

    def __init__(self) -> None:
        super().__init__()
        self.by_operator: Counter[str] = Counter()

    def __torch_dispatch__(self, operator: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = dict(kwargs or {})
        result, name = operator(*args, **options), operator.overloadpacket.__name__
        if not operator.is_view and name not in _MOVE_NOTHING:
            options.pop("out", None)  # it is the result
            only_shapes_first = name.startswith("new_") or name.endswith("_like")
            tensors = [
                each
                for each in tree_leaves([args[only_shapes_first:], options, result])
                if isinstance(each, Tensor)
            ]
            self.by_operator[name] += sum(each.nbytes for each in tensors if each.numel() >= _MIN_NUMBERS)
        return result


def _model() -> nn.Module:
    return nn.Sequential(nn.Embedding(NUM_WORDS, _WIDTH), nn.Linear(_WIDTH, NUM_WORDS, bias=False))


def _moved(*, has_term: bool) -> list[Counter[str]]:
    """In each step of a round."""
    torch.manual_seed(0)
    board, model, (inputs, targets) = MemoryBoard(), _model(), torch.randint(NUM_WORDS, (2, NUM_TOKENS))
    board.exchange("lagos", ()).publish(take_snapshot(_model(), 1))
    exchange = board.exchange("berlin", ["lagos"])
    codistiller = Codistiller(
        model, _CONFIG, exchange=exchange, teachers=[{"lagos": 1.0}], num_students=0, outputs="classes"
    )
    steps = []
    for step in range(_FIRST_STEPS + _CONFIG.agreement_interval_steps):
        with MovedBytes() as moved:
            with torch.autocast("cpu", torch.bfloat16):
                logits = model(inputs)
                loss = functional.cross_entropy(logits.float(), targets)
                if has_term:
                    loss = loss + codistiller.loss(logits, inputs, targets)
            loss.backward()
        if has_term and step >= _FIRST_STEPS and codistiller.last_distillation_loss is None:
            raise RuntimeError(f"the teacher has not taught in step {step}")
        steps.append(moved.by_operator)
        model.zero_grad()
        codistiller.step()
    codistiller.close()
    return steps[_FIRST_STEPS:]


def main() -> None:
    """Print the figure."""
    steps, num_logits = _moved(has_term=True), NUM_TOKENS * NUM_WORDS
    whole = Counter[str]()
    for added, alone in zip(steps, _moved(has_term=False), strict=True):
        added.subtract(alone)
        whole.update(added)
    print_figure(
        "loss_traffic",
        round(whole.total() / len(steps) / num_logits, 1),
        "bytes a logit",
        on=f"{NUM_TOKENS} tokens of {NUM_WORDS} words in bfloat16",
        plain=round(min(map(Counter.total, steps)) / num_logits, 1),
        by_operator={
            name: round(each / len(steps) / num_logits, 1) for name, each in whole.most_common() if each
        },
    )


if __name__ == "__main__":
    main()

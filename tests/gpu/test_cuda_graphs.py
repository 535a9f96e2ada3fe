"""Between the backward pass and the script's next lines, no call of ours replays a CUDA graph."""

import sys
from types import SimpleNamespace

import pytest
import torch
from core.validation.test_fit import Site, model
from torch._dynamo import eval_frame
from torch.nn import functional


@pytest.mark.usefixtures("gpu", "any_confidence")
@pytest.mark.parametrize("has_graphs", [True, False])
def test_models_run_eagerly_unless_a_backward_pass_is_pending(has_graphs, monkeypatch):
    manager = SimpleNamespace(running_forwards_with_pending_backwards=False)
    trees = SimpleNamespace(get_manager=lambda *_, **__: manager if has_graphs else None)
    monkeypatch.setitem(sys.modules, "torch._inductor.cudagraph_trees", trees)
    compiled, in_step = set(), set()

    class Watched(torch.nn.Sequential):
        def forward(self, inputs):
            compiled.add(eval_frame._stance.stance != "force_eager")
            return super().forward(inputs)

    def validate(student):
        return functional.cross_entropy(student(held_out[0]), held_out[1])

    site = Site(Watched(model(0.5)).to("cuda"), {"a": Watched(model(3))}, validate=validate)
    held_out = [each.to("cuda") for each in site.draw(512)]
    for _ in range(10):
        manager.running_forwards_with_pending_backwards = True
        site.loss(*(each.to("cuda") for each in site.draw(64)))
        manager.running_forwards_with_pending_backwards = False
        compiled.clear()
        site.codistiller.step()
        in_step |= compiled
    assert in_step and any(in_step) != has_graphs and site.weights["a"] > 0

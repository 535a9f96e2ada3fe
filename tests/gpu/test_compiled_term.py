"""The way of the term that a GPU compiles waits for nothing. There is no compiler here, so its functions run as they are."""

import torch

from p2pcodistill.core.losses import distillation, saved_logits
from p2pcodistill.core.losses.distillation import distillation_loss


def test_a_loop_that_overwrites_its_logits_is_noticed_without_waiting(gpu, monkeypatch):
    monkeypatch.setattr(distillation, "is_fused", lambda _: True)
    monkeypatch.setattr(saved_logits, "_loop", saved_logits._Loop())
    own, theirs = torch.randn(6, 7, device="cuda").requires_grad_(), torch.randn(6, 7, device="cuda")
    gradients = []
    gpu.waits.clear()
    for _ in range(4):
        logits = own.clone()
        psi = distillation_loss(logits, [theirs], [1.0])
        logits.data.zero_()
        gradients += torch.autograd.grad(psi, own)
    assert not gpu.waits
    expected = (own.softmax(1) - theirs.softmax(1)) / 6
    assert not gradients[0].any() and torch.allclose(gradients[-1], expected, atol=1e-6)

"""Codistillation in Lightning, in two lines: a callback, and a term of the loss.

trainer = lightning.Trainer(callbacks=[p2pcodistill.lightning.Codistillation()])

def training_step(self, batch):
    ...
    return loss + self.codistiller.loss(logits, inputs, targets)
"""

from p2pcodistill.lightning.callback import Codistillation

__all__ = ["Codistillation"]

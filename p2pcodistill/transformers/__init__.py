"""Federated training in the `Trainer` of transformers and TRL: call `codistil(trainer)` before `trainer.train()`."""

from p2pcodistill.transformers.trainer import codistil

__all__ = ["codistil"]

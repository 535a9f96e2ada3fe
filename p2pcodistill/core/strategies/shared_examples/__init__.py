"""Distillation on shared examples: sites exchange `predictions` and no weights. The `gate` judges them, and `strategy`
learns from those that pass."""

from p2pcodistill.core.strategies.shared_examples.predictions import Shared, SharedPredictions, predictions_of

__all__ = ["Shared", "SharedPredictions", "predictions_of"]

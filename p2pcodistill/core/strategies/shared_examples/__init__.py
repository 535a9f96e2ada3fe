"""Federated distillation on a public data set (*shared examples*): sites exchange `predictions` and no weights. The
`gate` evaluates them, and `strategy` distils from those that pass."""

from p2pcodistill.core.strategies.shared_examples.predictions import Shared, SharedPredictions, predictions_of

__all__ = ["Shared", "SharedPredictions", "predictions_of"]

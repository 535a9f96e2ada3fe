"""Peer-to-peer codistillation and federated learning for PyTorch and Hugging Face.

Sites train together without a server and without pooling their data. They distil from each other's models
(codistillation), also average their weights, or train one global model. The node's flags or the site's configuration
file choose the training mode, so a training loop needs the same four lines for all three:

```python
codistiller = p2pcodistill.join(model, validate=validate, num_steps=1000)
loss = criterion(logits, targets) + codistiller.loss(logits, inputs, targets)  # for each batch
codistiller.step()  # after each optimizer.step()
codistiller.finish()  # after the last step
```

When a node runs the script, `finish` saves the site's final model in the run folder, and `load_weights` loads it.

Importing the package is cheap: each name is only imported when it is first used.

To read the source, start with docs/explanations/architecture.md and with `core`, which imports no other package.
"""

from __future__ import annotations

import importlib
import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from p2pcodistill import testing as testing
    from p2pcodistill.assembly.evaluating import evaluate_teachers as evaluate_teachers
    from p2pcodistill.assembly.joining import join as join
    from p2pcodistill.assembly.this_site import site as site
    from p2pcodistill.codistiller import Codistiller as Codistiller
    from p2pcodistill.core.config.codistillation import CodistillationConfig as CodistillationConfig
    from p2pcodistill.core.losses.head_logits import HeadLogits as HeadLogits
    from p2pcodistill.core.strategies.base import Strategy as Strategy
    from p2pcodistill.core.strategies.base import TeacherLoss as TeacherLoss
    from p2pcodistill.core.strategies.shared_examples.predictions import Shared as Shared
    from p2pcodistill.federated.privacy.training import PrivateTraining as PrivateTraining
    from p2pcodistill.notebook.comparison import compare as compare
    from p2pcodistill.notebook.model import load_model as load_model
    from p2pcodistill.notebook.site import run_site as run_site
    from p2pcodistill.own_model.own_model import OwnModel as OwnModel
    from p2pcodistill.results.loading import load_weights as load_weights
    from p2pcodistill.training.tasks.table.saved import load_table_model as load_table_model

__version__ = "0.15.0"

_HOMES = {
    "CodistillationConfig": "p2pcodistill.core.config.codistillation",
    "Codistiller": "p2pcodistill.codistiller",
    "HeadLogits": "p2pcodistill.core.losses.head_logits",
    "OwnModel": "p2pcodistill.own_model.own_model",
    "PrivateTraining": "p2pcodistill.federated.privacy.training",
    "Shared": "p2pcodistill.core.strategies.shared_examples.predictions",
    "TeacherLoss": "p2pcodistill.core.strategies.base",
    "Strategy": "p2pcodistill.core.strategies.base",
    "compare": "p2pcodistill.notebook.comparison",
    "evaluate_teachers": "p2pcodistill.assembly.evaluating",
    "join": "p2pcodistill.assembly.joining",
    "load_model": "p2pcodistill.notebook.model",
    "load_table_model": "p2pcodistill.training.tasks.table.saved",
    "load_weights": "p2pcodistill.results.loading",
    "run_site": "p2pcodistill.notebook.site",
    "site": "p2pcodistill.assembly.this_site",
}

__all__ = [
    "CodistillationConfig",
    "Codistiller",
    "HeadLogits",
    "OwnModel",
    "PrivateTraining",
    "Shared",
    "Strategy",
    "TeacherLoss",
    "__version__",
    "compare",
    "evaluate_teachers",
    "join",
    "load_model",
    "load_table_model",
    "load_weights",
    "run_site",
    "site",
]


def _prepare_rank() -> None:
    """The loaders in the rank of a node or of a job may start their workers before `join`."""
    if not os.environ.keys().isdisjoint(("P2PCODISTILL_GROUP", "P2PCODISTILL_NODE")):
        importlib.import_module("p2pcodistill.core.distributed.loader_workers").protect_workers()


_prepare_rank()


def __getattr__(name: str) -> object:
    if name in _HOMES:
        return getattr(importlib.import_module(_HOMES[name]), name)
    if name == "testing":
        return importlib.import_module(f"{__name__}.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__

"""Whether unlike batches could distort a global model without anybody noticing."""

from __future__ import annotations

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.config.sums import fits_exactly

ADVICE = (
    "batches that are far larger or smaller than those of another member distort the shares in the global model, and would "
    "go unnoticed: set global_model.tells_batch_size = true at all sites, or false if you have compared the batches"
)


def hides_unlike_batches(config: NodeConfig) -> bool:
    """Whether the site's share goes by its importance, while its file leaves open whether it tells the size of its batches.

    With an outer optimizer, shares go by tokens. A private site tells nothing of its batches."""
    table = config.global_model
    if table is None or "tells_batch_size" in table.model_fields_set or config.privacy or not config.trains:
        return False
    makes_steps = not config.uses_task or (config.training.num_steps > 0 and not fits_exactly(config))
    return makes_steps and table.tells_importance

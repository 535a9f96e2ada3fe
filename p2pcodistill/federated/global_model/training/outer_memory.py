"""Whether the GPUs have room for the orthogonal outer step, which would otherwise only show at the first exchange."""

from __future__ import annotations

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.teachers import device_memory
from p2pcodistill.federated.global_model.contribution import Layout
from p2pcodistill.federated.global_model.matrices import as_matrices

TRIED_AFTER_UPDATES = 2
"""By then, the optimizer's state and the activations have been in memory together."""


def orthogonalising_bytes(shape: tuple[int, ...], name: str = "weight") -> int:
    """The most that `outer.orthogonalised` holds for a parameter: three copies of a matrix, and two of its Gram matrix."""
    _, num_rows, num_columns = as_matrices(name, shape) or (0, 0, 0)
    return 4 * (3 * num_rows * num_columns + 2 * min(num_rows, num_columns) ** 2)


def lack_of_room(held: Layout, ranks: Ranks) -> str | None:
    """On all ranks, each with the tensors that it owns: a warning if the host would have to take a step for a GPU."""
    spare = {device: device_memory.spare_bytes(device) for device in {*held.devices.values()}}
    lacking_bytes = [
        orthogonalising_bytes(shape, name) - room
        for name, shape in held.shapes.items()
        if (room := spare[held.devices[name]]) is not None
    ]
    if not (most_bytes := ranks.min_max(max([0, *lacking_bytes]))[1]):
        return None
    return (
        f"a GPU lacks {most_bytes / 1e9:.3g} GB for the outer step of its largest matrix, so the host may take that step, "
        'which is far slower: lower the batch, or set global_model.outer_optimizer = "nesterov" at all sites'
    )

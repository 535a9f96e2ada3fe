"""`join` expects the pinned blocks that PyTorch rounds up and keeps."""

import pytest
from torch import nn

from p2pcodistill.assembly.joining import capacity_of
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.part import ModelPart

AVERAGE = {"codistillation": {"averaging_share": "auto"}}


@pytest.mark.parametrize(
    ("tables", "num_blocks_bytes"),
    [({}, 4 + 3 * 2 + 1), (AVERAGE, 3 * 4 + 3 * 2 + 1), ({"global_model": {}}, 4 + 5 * 2 + 2)],
    ids=[
        "a snapshot, three references and codes",
        "also a second snapshot and a backup",
        "a correction, contributions and importance",
    ],
)
def test_one_more_row_doubles_the_pinned_blocks(sites, tables, num_blocks_bytes: int) -> None:
    spec = sites.launch("berlin", **tables)

    def growth(device: str) -> float:
        parts = [ModelPart.of(nn.Linear(1024, rows, bias=False).to(device)) for rows in (1024, 1025)]
        exact, rounded = (capacity_of(part.read(), spec).peak_host_bytes(part, Ranks()) for part in parts)
        return (rounded - exact) / 1024**2

    assert growth("cpu") < 0.1
    assert num_blocks_bytes < growth("cuda:1") < 1.2 * num_blocks_bytes

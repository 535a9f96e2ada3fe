"""Cells: what is encoded decodes, and nothing else does."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.splicing.cells import (
    MAX_PIECE_BYTES,
    Cell,
    CellCommand,
    decode_cell,
    encode_cell,
)
from p2pcodistill.errors import MalformedError

PIECE = Cell(CellCommand.DATA, "south", b"12345678", Lane.BULK, data=b"x")
some_cells = st.builds(
    Cell,
    st.sampled_from(CellCommand),
    st.text("abc-", min_size=1, max_size=64),
    st.binary(min_size=8, max_size=8),
    st.sampled_from(Lane),
    st.integers(0, 2**32 - 1),
).map(lambda cell: replace(cell, data=b"piece") if cell.order is CellCommand.DATA else cell)


@settings(derandomize=True)
@given(some_cells, st.integers(0, 14), st.integers(1, 255))
def test_a_cell_survives_the_wire_and_a_damaged_one_is_refused_or_another(
    cell: Cell, index: int, flip: int
) -> None:
    head, *data = encode_cell(cell)
    assert decode_cell(cell.carrier, [head, *data]) == cell
    damaged = [head[:index] + bytes([head[index] ^ flip]) + head[index + 1 :], *data]
    try:
        assert encode_cell(decode_cell(cell.carrier, damaged)) == damaged
    except MalformedError:
        assert index in (0, 1, 14)


@pytest.mark.parametrize(
    "parts",
    [
        [],
        encode_cell(PIECE)[:1],
        [*encode_cell(PIECE), b"x"],
        encode_cell(replace(PIECE, other="")),
        encode_cell(replace(PIECE, other="x" * 65)),
        encode_cell(replace(PIECE, data=b"")),
        encode_cell(replace(PIECE, data=bytes(MAX_PIECE_BYTES + 1))),
        encode_cell(replace(PIECE, lane=Lane.CONTROL)),
        encode_cell(replace(PIECE, order=CellCommand.CREDIT)),
    ],
)
def test_cells_of_the_wrong_shape_are_refused(parts: list[bytes]) -> None:
    with pytest.raises(MalformedError):
        decode_cell(Lane.BULK, parts)

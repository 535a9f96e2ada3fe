"""Fixed-point numbers: exact sums, and refusal of what would overflow."""

import math

import pytest
import torch

from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.sums import masks, numbers
from p2pcodistill.federated.sums.records import pieces_of


def summed(parts):
    total = masks.add([pieces_of(numbers.encode("x", part)) for part in parts])
    return numbers.decode(b"".join(total), len(parts), parts[0])


@pytest.mark.parametrize("scale", [1e-8, 1.0, 1e15])
def test_float64_keeps_its_precision_at_any_usual_scale(scale):
    parts = [torch.randn(20_000, dtype=torch.float64) * scale for _ in range(5)]
    exact = torch.tensor([math.fsum(row) for row in torch.stack(parts).T.tolist()], dtype=torch.float64)
    torch.testing.assert_close(summed(parts), exact, rtol=3e-16, atol=5 * 2.0**-64)
    assert torch.equal(summed(parts), summed(parts[::-1]))


@pytest.mark.parametrize(
    ("dtype", "largest"),
    [(torch.int64, 2**56 - 1), (torch.float32, 2.0**32 - 256), (torch.float64, 2.0**56 - 8)],
)
def test_the_largest_numbers_of_64_members_do_not_carry_into_their_neighbours(dtype, largest):
    part = torch.tensor([[largest, 0, -largest], [-1, largest, 1]], dtype=dtype)
    assert torch.equal(summed([part] * 64), 64 * part)


@pytest.mark.parametrize(
    ("tensor", "told"),
    [
        (torch.tensor([0, 2.0**32]), "beyond 4.3e\\+09: pass float64"),
        (torch.tensor([-(2**63)]), "beyond 7.2e\\+16: scale it down"),
        (torch.tensor([1.0, math.nan], dtype=torch.float64), "not finite"),
        (torch.tensor(-math.inf), "not finite"),
        (torch.zeros(0), "1 to 16777216 numbers"),
        (torch.zeros(1).expand(2**24 + 1), "split it"),
        (torch.zeros(1, dtype=torch.complex64), "real numbers"),
        ([1.0], "not list"),
    ],
)
def test_what_does_not_fit_is_refused(tensor, told):
    with pytest.raises(ConfigError, match=told):
        numbers.check("x", tensor)
        numbers.encode("x", tensor)

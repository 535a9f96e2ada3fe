from collections.abc import Iterator
from typing import Any

import pytest
from federated.global_model.audit import SPARSE, audited


@pytest.fixture
def steps(request: pytest.FixtureRequest) -> Iterator[dict[str, Any]]:
    """The keys of `[global_model]` for dense steps, or for sparse ones, which are pruned and `audited`."""
    with audited():
        yield SPARSE if request.param == "sparse" else {}

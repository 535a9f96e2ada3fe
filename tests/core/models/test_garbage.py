"""The garbage collector is left as the script has set it."""

from __future__ import annotations

import gc

import pytest

from p2pcodistill.core.models.garbage import without_collections


@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_collector_is_as_before_even_after_an_error(is_enabled: bool) -> None:
    was_enabled = gc.isenabled()
    (gc.enable if is_enabled else gc.disable)()
    try:
        with pytest.raises(KeyError), without_collections():
            assert not gc.isenabled()
            raise KeyError
        assert gc.isenabled() == is_enabled
    finally:
        (gc.enable if was_enabled else gc.disable)()

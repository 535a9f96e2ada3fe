"""A site's file opens with the keys that earlier releases have written into it."""

import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.site import CoreConfig
from p2pcodistill.core.config.strict import parse_model


@pytest.mark.parametrize("model", [CoreConfig, NodeConfig])
@pytest.mark.parametrize("may_read", [False, True])
def test_what_relays_may_read_changes_nothing(model, may_read):
    table = {"name": "berlin", "group": {"script": "train.py"}}
    written = table | {"relays_may_read": may_read}
    assert parse_model(model, written, source="site.toml") == parse_model(model, table, source="site.toml")
    assert "relays_may_read" in written

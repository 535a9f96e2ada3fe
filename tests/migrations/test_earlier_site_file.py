"""A site's file opens with the keys that earlier releases have written into it."""

import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.consortium.settings import merge_settings
from p2pcodistill.core.config.site import CoreConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.errors import ConfigError


@pytest.mark.parametrize("model", [CoreConfig, NodeConfig])
@pytest.mark.parametrize("may_read", [False, True])
def test_what_relays_may_read_changes_nothing(model, may_read):
    table = {"name": "berlin", "group": {"script": "train.py"}}
    written = table | {"relays_may_read": may_read}
    assert parse_model(model, written, source="site.toml") == parse_model(model, table, source="site.toml")
    assert "relays_may_read" in written


@pytest.mark.parametrize("version", ["auto", 3, 4])
def test_the_choice_of_a_format_changes_nothing(version):
    table = {"name": "berlin", "group": {"script": "train.py"}, "frames": {"keyframe": "bf16"}}
    written = table | {"frames": {"keyframe": "bf16", "format_version": version}}
    assert parse_model(NodeConfig, written, source="a.toml") == parse_model(
        NodeConfig, table, source="a.toml"
    )
    with pytest.raises(ConfigError, match="format_versions"):
        parse_model(NodeConfig, table | {"frames": {"format_versions": version}}, source="a.toml")


def test_signed_settings_open_with_a_format_and_with_a_share_beside_a_global_model(tmp_path):
    signed = {
        "run": "trial",
        "global_model": {},
        "codistillation": {"averaging_share": 0.5},
        "frames": {"format_version": 3},
    }
    own = {"name": "berlin", "group": {"script": "train.py"}, "codistillation": {"gate_margin": 0.1}}
    table = merge_settings(signed, own, base_folder=tmp_path, source="berlin.toml", run_source="run.toml")
    learning = parse_model(NodeConfig, table, source="berlin.toml").codistillation
    assert (learning.averaging_share, learning.gate_margin) == (0, 0.1)
    assert signed["codistillation"] == {"averaging_share": 0.5}, "the signature covers it"

"""Where features join the core: what passes through the core unread, and what the core alone refuses."""

import subprocess
import sys
from dataclasses import astuple
from pathlib import Path

import pytest

import p2pcodistill
from p2pcodistill.assembly.config import GroupSpec, NodeConfig
from p2pcodistill.assembly.events import EVENTS
from p2pcodistill.assembly.features import FOLDERS, Feature, each_feature, used_by
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.core.config.site import CoreConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.group.link_messages import (
    EventHappened,
    ServiceRequest,
    decode_link_message,
    encode_link_message,
)
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.errors import ConfigError, MalformedError
from p2pcodistill.federated.privacy.events import PrivacySpent
from p2pcodistill.federated.sums.asking import SumAsked, read_fields

ASKED = SumAsked("rows", 2, "int64 [3]", "a b", True, False, b"123", 0, "brief", None)
ASKED_IN_VERSION_4 = b"\x9b\x07\xa4rows\x02\xa9int64 [3]\xa3a b\xc3\xc2\xc4\x03123\x00\xa5brief\xc0"


def test_a_question_for_a_sum_keeps_its_bytes_on_the_link() -> None:
    assert encode_link_message(ServiceRequest(astuple(ASKED))) == ASKED_IN_VERSION_4
    request = decode_link_message(ASKED_IN_VERSION_4)
    assert isinstance(request, ServiceRequest) and read_fields(SumAsked, request.fields) == ASKED


@pytest.mark.parametrize("place", range(len(astuple(ASKED))))
def test_a_field_of_another_type_does_not_reach_the_sums(place: int) -> None:
    fields = [*astuple(ASKED)]
    fields[place] = b"" if isinstance(fields[place], str) else "text"
    with pytest.raises(MalformedError):
        read_fields(SumAsked, tuple(fields))


@pytest.mark.parametrize("fields", [(), (*astuple(ASKED), 1), ([1], *astuple(ASKED)[1:])])
def test_too_few_too_many_or_nested_fields_are_refused(fields: tuple) -> None:
    with pytest.raises(MalformedError):
        read_fields(SumAsked, decode_link_message(encode_link_message(ServiceRequest(fields))).fields)


def test_the_event_of_a_feature_passes_the_link_only_with_that_feature() -> None:
    message = EventHappened(to_record(PrivacySpent(1, 2, 1.0, 1e-6, "row")))
    assert decode_link_message(encode_link_message(message), EVENTS) == message
    with pytest.raises(MalformedError, match="privacy-spent"):
        decode_link_message(encode_link_message(message))


@pytest.mark.parametrize("key", sorted(NodeConfig.model_fields.keys() - CoreConfig.model_fields.keys()))
def test_the_core_alone_does_not_pass_over_the_key_of_a_feature(key: str) -> None:
    with pytest.raises(ConfigError, match=key):
        parse_model(CoreConfig, {"name": "oslo", key: {}}, source="the file")


def test_the_list_names_attributes_of_a_site_s_file_and_all_records() -> None:
    config = NodeConfig(name="oslo")
    assert [key for keys in FOLDERS.values() for key in keys if not hasattr(config, key)] == []
    package = Path(p2pcodistill.__file__).parent
    assert {".".join(path.parent.relative_to(package).parts) for path in package.rglob("feature.py")} == {
        *FOLDERS
    }


def test_the_ranks_hear_of_each_feature_that_has_a_part_in_them(tmp_path: Path) -> None:
    """They pass over a feature in silence if the plan does not hand its key on."""
    Identity.generate().save(tmp_path / "oslo.key")
    (tmp_path / "train.py").touch()
    privacy = {"epsilon": 3.0, "num_units": 1000, "unit": "row"}
    of_ranks = {each for each in each_feature() if each.capacity or each.join is not Feature().join}
    heard = set[Feature]()
    for keys in ({"cross_site": True}, {"global_model": {}, "sums": {}, "privacy": privacy}):
        table = {"name": "oslo", "group": {"script": "train.py"}} | keys
        config = parse_model(NodeConfig, table, source="the file")
        plan = SitePlan(config, base_folder=tmp_path)
        told = plan.group_spec(RunPaths(plan.run_folder), link_address="", link_token="")
        spec = GroupSpec.model_validate_json(told.model_dump_json())
        assert {*used_by(spec)} == of_ranks & {*used_by(config)}
        heard.update(used_by(spec))
    assert heard == of_ranks


def test_the_records_need_nothing_that_only_nodes_or_only_ranks_have() -> None:
    code = "import sys; from p2pcodistill.assembly.features import each_feature; [*each_feature()]; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert "p2pcodistill.training.feature" in loaded
    assert not {"torch", "numpy", "zmq", "p2pcodistill.core.node"} & {*loaded}

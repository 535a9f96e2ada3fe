"""Reloading a site's file: what takes effect at once, and what needs a restart."""

import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.config.site import PeerConfig
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.node.membership.reload import compare
from p2pcodistill.errors import AddressError, ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig

TOKYO, OSLO, PARIS = (
    PeerConfig(
        name=name, public_identity=str(Identity.generate().public), address=f"tcp://{name}.example:5600"
    )
    for name in ("tokyo", "oslo", "paris")
)
OLD = NodeConfig(name="berlin", peers=(TOKYO, OSLO), revoked=("oslo",))


def moved(peer: PeerConfig, address: str | None) -> PeerConfig:
    return peer.model_copy(update={"address": address})


def test_nothing_has_changed():
    found = compare(OLD, OLD)
    assert found.config == OLD
    assert not (found.refused or found.identities or found.restored or found.addresses)
    assert not (found.changed or found.needs_restart)


def test_members_are_revoked_and_restored_and_peers_move():
    new = OLD.model_copy(
        update={"revoked": ("tokyo", "tokyo"), "peers": (moved(TOKYO, None), moved(OSLO, "tcp://[::1]:1"))}
    )
    found = compare(OLD, new)
    assert (found.refused, found.restored) == ({"tokyo": MemberStatus.REVOKED}, ("oslo",))
    assert found.changed == ("revoked", "address of oslo", "address of tokyo")
    assert found.addresses == {"tokyo": None, "oslo": "tcp://[::1]:1"}
    assert found.config.revoked == ("tokyo",)
    assert found.config.peers == new.peers
    assert not found.needs_restart


def test_what_needs_a_restart_is_named_and_ignored():
    new = OLD.model_copy(
        update={"linger_s": 1.0, "topology": "ring", "peers": (TOKYO, OSLO, PARIS), "revoked": ()}
    )
    found = compare(OLD, new)
    assert set(found.needs_restart) == {"linger_s", "topology", "peers"}
    assert found.config == OLD.model_copy(update={"revoked": ()})
    assert (found.refused, found.restored) == ({}, ("oslo",))


def test_of_a_table_the_keys_that_have_changed_are_named():
    training = OLD.training.model_copy(update={"num_steps": 7, "batch_size": 3})
    found = compare(OLD, OLD.model_copy(update={"training": training}))
    assert set(found.needs_restart) == {"training.num_steps", "training.batch_size"}


def test_who_is_listed_no_more_is_revoked_even_if_it_was_revoked_before():
    found = compare(OLD, OLD.model_copy(update={"peers": (PARIS,), "revoked": ()}))
    assert (found.refused, found.restored) == ({"tokyo": MemberStatus.REVOKED}, ())
    assert found.config == OLD.model_copy(update={"revoked": ("tokyo", "oslo")})
    assert found.needs_restart == ("peers (list tokyo, oslo under `revoked` instead)",)
    again = compare(found.config, OLD.model_copy(update={"revoked": ()}))
    assert (again.refused, again.restored) == ({}, ("oslo", "tokyo"))


def test_caps_of_peers_need_a_restart():
    capped = TOKYO.model_copy(update={"max_upload_mbit": 1.0, "address": "tcp://127.0.0.1:2"})
    found = compare(OLD, OLD.model_copy(update={"peers": (capped, OSLO)}))
    assert found.needs_restart == ("peers",)
    assert found.addresses == {"tokyo": "tcp://127.0.0.1:2"}
    assert found.config.peers[0] == moved(TOKYO, "tcp://127.0.0.1:2")


def test_a_key_that_becomes_known_or_is_replaced_counts_at_once():
    new = Identity.generate().public
    rekeyed = TOKYO.model_copy(update={"public_identity": str(new)})
    keyless = TOKYO.model_copy(update={"public_identity": None})
    nobody, known, replaced = (
        OLD.model_copy(update={"peers": (peer, OSLO)}) for peer in (keyless, TOKYO, rekeyed)
    )
    assert nobody.roster.refused == {"tokyo": MemberStatus.KEYLESS, "oslo": MemberStatus.REVOKED}

    added = compare(nobody, known)
    assert (added.refused, added.identities, added.restored) == ({}, {"tokyo": TOKYO.identity}, ("tokyo",))
    other = compare(known, replaced)
    assert (other.refused, other.replaced) == ({}, ("tokyo",))
    assert (other.identities, other.restored) == ({"tokyo": new}, ("tokyo",))
    assert (other.config, other.changed) == (replaced, ("public identity of tokyo",))
    gone = compare(known, nobody)
    assert (gone.refused, gone.identities, gone.restored) == ({"tokyo": MemberStatus.KEYLESS}, {}, ())
    assert not (added.needs_restart or other.needs_restart or gone.needs_restart)

    both = compare(known, replaced.model_copy(update={"revoked": ("tokyo",)}))
    assert both.refused == {"tokyo": MemberStatus.REVOKED}
    assert both.identities == {"tokyo": new} and both.restored == ("oslo",)


def test_a_file_that_cannot_be_changes_nothing():
    twice = PARIS.model_copy(update={"public_identity": TOKYO.public_identity})
    with pytest.raises(ConfigError, match="'tokyo' and 'paris'"):
        compare(OLD, OLD.model_copy(update={"peers": (TOKYO, OSLO, twice)}))
    with pytest.raises(ConfigError, match=r"'paris' .* peers"):
        compare(OLD, OLD.model_copy(update={"revoked": ("paris",)}))
    with pytest.raises(AddressError, match="port 0"):
        compare(OLD, OLD.model_copy(update={"peers": (moved(TOKYO, "tcp://tokyo.example:0"), OSLO)}))


@pytest.mark.parametrize("global_model", [None, GlobalModelConfig()])
def test_a_retired_member_can_be_revoked_which_restarts_a_node_with_a_global_model(global_model):
    old = NodeConfig(name="berlin", peers=(TOKYO, OSLO), retired=("oslo",), global_model=global_model)

    found = compare(old, old.model_copy(update={"retired": ("tokyo",), "revoked": ("oslo",)}))

    assert (
        found.refused == {"tokyo": MemberStatus.RETIRED, "oslo": MemberStatus.REVOKED} and not found.restored
    )
    assert (old.roster.withdrawn, found.config.roster.withdrawn) == ((), ("oslo",))
    assert found.restarts == (global_model is not None) and not compare(old, old).restarts
    with pytest.raises(ConfigError, match="both revoked and retired"):
        compare(old, old.model_copy(update={"revoked": ("oslo",)}))


def test_a_lost_key_whose_contribution_stays_is_only_replaced_at_a_restart():
    heir = TOKYO.model_copy(update={"public_identity": PARIS.public_identity})
    new = OLD.model_copy(update={"peers": (heir, OSLO), "former_keys": {"tokyo": (TOKYO.public_identity,)}})

    found = compare(OLD, new)

    assert not found.identities and set(found.needs_restart) == {"former_keys", "peers"}
    assert new.roster.former_keys == {"tokyo": (TOKYO.identity,)}
    with pytest.raises(ConfigError, match="former_keys lists 'rome'"):
        compare(OLD, OLD.model_copy(update={"former_keys": {"rome": ()}}))

"""The roster joins a site's file with what a lead's list says of former members."""

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.roster import Departures, MemberStatus
from p2pcodistill.core.config.site import PeerConfig
from p2pcodistill.core.identity import Identity


def peer(name: str, *, only_relays: bool = False) -> PeerConfig:
    return PeerConfig(name=name, public_identity=str(Identity.generate().public), only_relays=only_relays)


def test_each_member_has_one_status_and_relays_come_last() -> None:
    peers = (
        peer("hub", only_relays=True),
        peer("tokyo"),
        peer("oslo"),
        PeerConfig(name="lima"),
        PeerConfig(name="rome"),
    )
    config = NodeConfig(name="paris", peers=peers, revoked=("rome",), retired=("oslo",))

    assert config.roster.names == ("lima", "oslo", "paris", "rome", "tokyo", "hub")
    assert config.roster.refused == {
        "lima": MemberStatus.KEYLESS,
        "oslo": MemberStatus.RETIRED,
        "rome": MemberStatus.REVOKED,
    }
    order = ("tokyo", "hub", "rome", "paris", "oslo", "lima")
    assert config.model_copy(update={"members": order}).roster.names == ("tokyo", *order[2:], "hub")


def test_the_lead_s_list_adds_withdrawals_and_former_keys_and_takes_places_away() -> None:
    lost = Identity.generate().public
    config = NodeConfig(
        name="paris", peers=tuple(map(peer, ("tokyo", "oslo", "rome"))), revoked=("rome",), retired=("oslo",)
    )
    departures = Departures(withdrawals=("tokyo/1234",), unplaced=("oslo",), former_keys={"paris": (lost,)})

    roster = config.with_departures(departures).roster

    assert (roster.withdrawals, roster.withdrawn) == (("rome", "tokyo/1234"), ("rome", "tokyo"))
    assert roster.placed == ("paris", "rome", "tokyo") and roster.former_keys == {"paris": (lost,)}
    assert roster.having(MemberStatus.ACTIVE) == ("paris", "tokyo")

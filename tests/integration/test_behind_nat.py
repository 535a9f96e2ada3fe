"""Two real nodes behind NAT teach each other by way of a third one that both can reach."""

import signal
from pathlib import Path

from integration.conftest import ENDLESS
from integration.stores import require_whole_store


async def test_two_sites_behind_nat_teach_each_other_through_a_member_that_both_dial(sites):
    # In a line: accra - berlin - tokyo. What accra publishes is nothing to tokyo, which learns from berlin alone.
    accra, berlin, tokyo = sites.make(
        "accra",
        "berlin",
        "tokyo",
        topology="line",
        training={"num_steps": ENDLESS},
        codistillation={"exchange_interval_steps": 50},
    )
    accra.set(relays=["tokyo"])
    # Passing on is the node's work: its ranks only wait to be stopped, and leave the cores to the others'.
    idle = Path(__file__).with_name("publish_bytes.py")
    tokyo.set(group={"script": str(idle), "script_arguments": ["tokyo", "0"]})
    for site in (accra, berlin, tokyo):
        for hidden in {"accra", "berlin"} - {site.name}:
            site.set_peer(hidden, address=None)
        await site.start()

    for site, teacher in ((accra, "berlin"), (berlin, "accra")):
        await site.until("teacher-swapped", lambda r, teacher=teacher: r["teacher"] == teacher, count=2)
        assert {r["peer"] for r in site.all("peer-connected")} == {"tokyo"}
        assert [(r["teacher"], r["relay"]) for r in site.all("teacher-relayed")] == [(teacher, "tokyo")]
    assert tokyo.all("frame-relayed", origin="accra") and tokyo.all("frame-fetched", origin="berlin")

    for site in (accra, berlin, tokyo):
        site.kill(signal.SIGTERM)
    for site in (accra, berlin, tokyo):
        assert await site.wait() == 128 + signal.SIGTERM, site.log()
        # A node that takes long to start is reported as not answering.
        assert all(record["reason"] == "unanswered" for record in site.all("refused"))
    for site in (accra, berlin):
        # Each frame in it bears the signature of its origin, whoever brought it.
        require_whole_store(site.file, site.run_folder)

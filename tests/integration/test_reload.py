"""The allow-list changes while nodes run: a member that is revoked is gone at once, refused by name, and taken back."""

import shutil
import signal

from integration.conftest import ENDLESS

from p2pcodistill.core.identity import Identity


async def test_keys_are_added_revoked_taken_back_and_replaced_without_a_restart(sites):
    berlin, tokyo = sites.make("berlin", "tokyo", training={"num_steps": ENDLESS})
    await a_key_is_added(berlin, tokyo)
    await a_member_is_revoked_and_taken_back(berlin, tokyo)
    await a_key_is_replaced(berlin, tokyo)
    assert len(berlin.all("training-started")) == 1
    berlin.kill(signal.SIGTERM)
    assert await berlin.wait() == 128 + signal.SIGTERM
    assert not [r for r in berlin.all("refused") if r["reason"] == "bad-signature"]

    await who_is_revoked_from_the_start_is_refused_by_name_until_taken_back(berlin)
    await a_file_that_cannot_be_is_told_of_and_the_node_goes_on(berlin)
    assert len(berlin.all("training-started")) == 2
    berlin.kill(signal.SIGTERM)
    assert await berlin.wait() == 128 + signal.SIGTERM


async def a_key_is_added(berlin, tokyo):
    berlin.set_peer("tokyo", public_identity=None)  # its machine is yet to be set up
    await berlin.start()
    await tokyo.start()
    refused = await berlin.until("refused", lambda r: r["reason"] == "unknown-peer")
    assert refused["peer"] is None and "not on this site's list" in refused["why"]
    assert not tokyo.all("peer-connected")

    berlin.set_peer("tokyo", public_identity=str(tokyo.identity.public))
    assert (await berlin.reload())["changed"] == ["public identity of tokyo"]
    await berlin.until("teacher-swapped")


async def a_member_is_revoked_and_taken_back(berlin, tokyo):
    await reload(berlin, revoked=["tokyo"])
    assert berlin.all("member-trust-changed")[-1]["is_trusted"] is False
    await berlin.until("peer-disconnected")
    told = await tokyo.until("refused", lambda r: r["reason"] == "revoked")
    assert told["peer"] == "berlin"
    expired = await berlin.until("teacher-expired")
    assert expired["teacher"] == "tokyo" and "revoked" in expired["why"]
    await berlin.until(
        "step-measured", lambda r: r["step"] > expired["step"] and r["distillation_loss"] is None
    )
    assert len(berlin.all("peer-connected")) == 1
    num_swaps = len(berlin.all("teacher-swapped"))

    await reload(berlin, revoked=[])
    await berlin.until("peer-connected", count=2)
    again = await berlin.until("teacher-swapped", count=num_swaps + 1)
    assert again["step"] > expired["step"]
    await berlin.until(
        "step-measured", lambda r: r["step"] > again["step"] and r["distillation_loss"] is not None
    )


async def a_key_is_replaced(berlin, tokyo):
    first = berlin.all("teacher-swapped")[0]
    tokyo.kill(signal.SIGTERM)
    assert await tokyo.wait() == 128 + signal.SIGTERM

    # A new machine, with keys of its own: nothing is left of the old one.
    new = Identity.generate()
    shutil.rmtree(tokyo.run_folder)
    (tokyo.folder / "tokyo.key").unlink()
    new.save(tokyo.folder / "tokyo.key")
    berlin.set_peer("tokyo", public_identity=str(new.public))
    assert (await berlin.reload())["changed"] == ["public identity of tokyo"]
    trust = [(r["is_trusted"], r["why"]) for r in berlin.all("member-trust-changed")]
    assert trust[-2:] == [(False, "its public identity was replaced"), (True, "restored")]
    await tokyo.start()
    again = await berlin.until("teacher-swapped", lambda r: r["incarnation"] > first["incarnation"])
    assert again["teacher"] == "tokyo"


async def who_is_revoked_from_the_start_is_refused_by_name_until_taken_back(berlin):
    def is_new(record):
        return record["time_unix_s"] > stopped_s

    stopped_s = berlin.all("node-stopped")[-1]["time_unix_s"]
    berlin.set(revoked=["tokyo"])
    await berlin.start()
    assert (await berlin.until("member-trust-changed", is_new))["is_trusted"] is False
    refused = await berlin.until("refused", is_new)
    assert (refused["peer"], refused["reason"]) == ("tokyo", "revoked") and "tokyo" in refused["why"]
    started = await berlin.until("training-started", is_new)
    assert started["start_step"] > 0, "keys are no part of what a run is"
    await reload(berlin, revoked=[])
    await berlin.until("teacher-swapped", is_new)


async def reload(site, *, revoked):
    """Have the node read its file again, with nothing changed but who is revoked."""
    site.set(revoked=revoked)
    reloaded = await site.reload()
    assert (reloaded["changed"], reloaded["needs_restart"]) == (["revoked"], [])


async def a_file_that_cannot_be_is_told_of_and_the_node_goes_on(berlin):
    text, num_reloads = berlin.file.read_text(), len(berlin.all("config-reloaded"))
    berlin.file.write_text("revoked = [")
    berlin.kill(signal.SIGHUP)
    refused = await berlin.until("refused", lambda r: "not reloaded" in r["why"])
    assert refused["peer"] is None and berlin.file.name in refused["why"]

    berlin.file.write_text(text)
    berlin.set_peer("tokyo", public_identity=str(berlin.identity.public))  # the wrong line copied
    berlin.kill(signal.SIGHUP)
    await berlin.until("refused", lambda r: "is this site's own: ask tokyo" in r["why"])

    berlin.file.write_text(text)
    berlin.set(max_frame_bytes=1 << 20)
    berlin.kill(signal.SIGHUP)
    reloaded = await berlin.until("config-reloaded", count=num_reloads + 1)
    assert reloaded["needs_restart"] == ["max_frame_bytes"]
    await berlin.until("refused", lambda r: "max_frame_bytes" in r["why"])

    berlin.set(training={"num_steps": 7})
    berlin.kill(signal.SIGHUP)
    await berlin.until("refused", lambda r: "would not start again" in r["why"] and "num_steps" in r["why"])

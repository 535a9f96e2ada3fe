"""A real node launches its workers only once it has fetched the checkpoint to start from."""

from federated.global_model.test_start_service import add_checkpoint

from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.federated.global_model.checkpoints.store import CheckpointStore


async def test_a_killed_node_fetches_the_rest_of_its_start_and_then_launches(sites):
    (script := sites.folder / "idle.py").write_text("import signal\nsignal.pause()")
    berlin, tokyo = sites.make(
        "berlin", "tokyo", group={"script": str(script)}, sums={"allows_pair": True}, max_upload_mbit=16.0
    )
    digest = add_checkpoint(CheckpointStore(RunPaths(berlin.run_folder).checkpoints))
    for site in (berlin, tokyo):
        site.set(global_model={"rollback": 1, "checkpoint": digest, "serves_checkpoints": True})
        await site.start()
    await tokyo.until("admission-awaited", lambda record: "20 %" in record["in_words"])
    tokyo.kill()
    await tokyo.wait()
    await tokyo.start()

    await tokyo.until("group-started")
    assert not CheckpointStore(RunPaths(tokyo.run_folder).checkpoints).damaged(digest)
    assert [record["peer"] for record in berlin.all("start-served")] == ["tokyo"]

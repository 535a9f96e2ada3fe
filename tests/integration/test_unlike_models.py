"""Two sites with unlike models teach each other by predictions on shared examples. By checkpoints: `test_two_sites`."""

from pathlib import Path

from p2pcodistill.core.checkpoint.store.store import FrameStore
from p2pcodistill.core.series.decoding import ChainDecoder
from p2pcodistill.core.series.owners import FragmentOwners

SCRIPT = Path(__file__).with_name("learn_from_predictions.py")


async def test_only_predictions_on_shared_examples_travel(sites):
    made = sites.make(
        "berlin", "tokyo", codistillation={"burn_in_steps": 100, "exchange_interval_steps": 100}
    )
    for site, model in zip(made, ("wide", "deep"), strict=True):
        site.set(group={"script": str(SCRIPT), "script_arguments": [model]})
    await sites.start_together(*made)
    keys = {site.name: site.identity.public for site in made}
    for site in made:
        assert await site.wait() == 0, site.log()
        assert site.all("teacher-swapped") and not site.all("teacher-gated"), site.log()
        assert [record for record in site.all("step-measured") if record["distillation_loss"] is not None]
        published = site.all("frame-published")
        assert published[0]["num_bytes"] < 3000 and all(r["num_bytes"] < 1500 for r in published[1:])
        folder = site.run_folder / "store"
        store = FrameStore(folder, site=site.name, keys=keys)
        for origin in keys:
            follower = ChainDecoder(FragmentOwners([0]), max_bytes=1 << 20)
            for frame in store.chain(origin):
                name = f"{frame.signed.frame_id}.frame"
                follower.apply(frame.version, (folder / "frames" / name).read_bytes())
            [(name, predictions)] = follower.reference.tensors.items()
            assert name.startswith("shared_predictions_2_") and predictions.shape == (500, 2)
        store.close()

"""A site that an earlier version began can go on: its identity, store, training checkpoint and event log still open.

`stored/COMMIT.tar.xz` has the folder of a site that a node of this commit has stopped at step 416: its settings, key, texts
and run folder. `stored-member/` has the same for two members of a global model, which were stopped half-way.
"""

import json
import signal
from pathlib import Path

import pytest
from helpers.archives import unpack
from integration.conftest import free_ports

from p2pcodistill.cli.commands import main
from p2pcodistill.consortium.site_file import set_key
from p2pcodistill.federated.global_model.checkpoints.store import CheckpointStore

STORED = sorted((Path(__file__).parent / "stored").glob("*.tar.xz"))


@pytest.mark.parametrize("path", STORED, ids=lambda path: path.name.partition(".")[0])
async def test_a_site_of_an_earlier_version_resumes_with_its_teacher(sites, path):
    (site,) = sites.make("berlin")
    unpack(path, sites.folder)
    (sites.folder / "runs" / "stored-berlin").rename(site.run_folder)
    own, peer = (f"tcp://127.0.0.1:{port}" for port in free_ports(2))
    site.set(listen=own)
    site.set_peer("tokyo", address=peer)  # where nobody answers
    num_before = len(site.all("frame-published"))

    await site.start("--run-folder", str(site.run_folder))
    started = await site.until("training-started", count=2)
    assert started["start_step"] == 416
    assert site.all("teacher-swapped")[-1]["teacher_step"] == 140, "from its store"
    published = await site.until("frame-published", count=num_before + 1)
    assert published["step"] > 416
    site.kill(signal.SIGINT)
    assert await site.wait() == 130, site.log()  # as a shell reports SIGINT


async def test_members_of_an_earlier_version_finish_their_global_model_and_go_back(sites):
    made = sites.make("berlin", "tokyo")
    unpack(Path(__file__).parent / "stored-member" / "3f65695.tar.xz", sites.folder)
    for site, peer in (made, made[::-1]):
        (sites.folder / "runs" / f"stored-{site.name}").rename(site.run_folder)
        site.set(listen=f"tcp://127.0.0.1:{site.port}")
        site.set_peer(peer.name, address=f"tcp://127.0.0.1:{peer.port}")
        await site.start("--run-folder", str(site.run_folder))
    for site in made:
        assert await site.wait() == 0, site.log()
    assert [site.all("training-started")[-1]["start_step"] for site in made] == [50, 51]
    first, second = (
        json.loads((site.run_folder / "model" / "global-model.json").read_text()) for site in made
    )
    assert first == second and [member["step"] for member in first["members"].values()] == [100, 100]

    folder = made[0].run_folder
    earliest, *_, final = CheckpointStore(folder / "checkpoints").listed()
    exported = sites.folder / "exported"
    assert main(["checkpoints", str(folder), "--export", final.digest, "--out", str(exported)]) == 0
    (weights,) = (exported / "model").glob("*.safetensors")
    assert weights.read_bytes() == (folder / "model" / weights.name).read_bytes()
    assert final.notes.val_loss == made[0].all("evaluated")[-1]["val_loss"]
    # `continue` does not see a folder that only a flag names, and asks for this consent.
    set_key(made[0].file, "global_model.serves_checkpoints", True)
    for site in made:
        assert main(["continue", str(site.file), "--from", earliest.digest, "--rate-factor", "0.5"]) == 0
        await site.start("--run-folder", str(site.run_folder))
    for site in made:
        assert await site.wait() == 0, site.log()
    digests = {site.all("global-model-finished")[-1]["digest"] for site in made}
    assert len(digests) == 1 and first["digest"] not in digests
    (aside,) = (folder / "training/set-aside").iterdir()
    assert (folder / "earlier-results/1/model" / weights.name).read_bytes() == weights.read_bytes()
    assert (aside / "training/step-00000100").is_dir()

"""Where the site's own weights wait while `test=` runs, and what happens if they fit nowhere."""

import shutil
from types import SimpleNamespace

import pytest
import torch
from results.test_kept_model import Site

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.results import restoring
from p2pcodistill.results.events import MEMBER, ModelNotTested, ModelTested


def limit(monkeypatch, *, disk_bytes, memory_bytes):
    monkeypatch.setattr(restoring, "_SMALL_BYTES", 0)
    monkeypatch.setattr(restoring, "spare_bytes", lambda: memory_bytes)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=disk_bytes))


@pytest.mark.parametrize(("disk_bytes", "memory_bytes"), [(999, 0), (0, 999), (0, 0)])
def test_the_disk_or_the_memory_suffices(tmp_path, monkeypatch, disk_bytes, memory_bytes):
    limit(monkeypatch, disk_bytes=disk_bytes, memory_bytes=memory_bytes)
    model = torch.nn.Linear(4, 4)
    before, backup = model.weight.detach().clone(), restoring.Backup(ModelPart.of(model), Ranks(), tmp_path)
    model.weight.data.zero_()
    assert not [*tmp_path.iterdir()], "a kill leaves nothing"
    assert backup.restore() == ([] if disk_bytes or memory_bytes else ["weight"])
    assert model.weight.equal(before) == backup.has_values == bool(disk_bytes or memory_bytes)


def test_without_room_only_the_own_model_is_tested(tmp_path, monkeypatch):
    site = Site(tmp_path, test=lambda model: ({"size": model.head.weight.sum()}, 3)).train()
    limit(monkeypatch, disk_bytes=0, memory_bytes=0)
    site.finish()
    tester, part = site.codistiller.ending._conclusion.tester, ModelPart.of(site.model)
    tester.score(MEMBER, "b", "0", part, site.model.head.weight.data.zero_)
    assert [each.figures for each in site.said(ModelTested)] == [{"size": 18}]
    assert "make room" in repr(site.said(ModelNotTested)) and (site.model.head.weight == 2).all()

"""A site may start before it is admitted. Its baseline has the place that the site has had in the run."""

import asyncio

import pytest

from p2pcodistill.assembly.config import NodeConfig, Place
from p2pcodistill.cli.baseline import ScriptBaseline
from p2pcodistill.core.config.site import parse_peer
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.node.process import RESTARTING, Node, Outcome
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, TrainingEnded, WorkerWarned
from p2pcodistill.report.history import SiteHistory


@pytest.mark.usefixtures("nobody_answers")
def test_the_baseline_follows_the_members_that_were_admitted_after_the_start(desks, monkeypatch):
    for name in ("berlin", "tokyo"):
        (desks.folder(name) / "train.py").write_text("")
    desks.lead("--script train.py --baseline --cards --address 127.0.0.1:1")
    lines, seen = [desks.accept("tokyo", "--script train.py")], []

    async def run(node, afterwards):
        for opened in (node._store, node._events, node._folder):
            opened.close()
        if not lines:
            await afterwards(print, node._stop)  # with the gain on its card, the node is still there
            return Outcome("stopped", 0)
        await asyncio.to_thread(desks.admit, lines.pop())
        return RESTARTING

    async def measure(baseline, *_):
        seen.append((Place.of(baseline._config).num_members, baseline._plan.neighbours))
        return 0

    monkeypatch.setattr(Node, "run", run)
    monkeypatch.setattr(ScriptBaseline, "_measure", measure)
    desks.do("berlin", "node berlin.toml")
    assert {*seen} == {(2, ("tokyo",))}


async def test_open_warnings_are_shown_before_the_lone_run(tmp_path, monkeypatch, capsys):
    def stop(_baseline):
        raise InterruptedError

    (tmp_path / "train.py").write_text("")
    peer = parse_peer(f"tokyo=tcp://127.0.0.1:1#{Identity.generate().public}")
    Identity.generate().save(tmp_path / "berlin.key")
    config = parse_model(
        NodeConfig,
        {"name": "berlin", "peers": [peer.model_dump()], "group": {"script": "train.py"}},
        source="",
    )
    events = Evaluated(9, 0.5, 0, {}), WorkerWarned("rows are left out"), TrainingEnded(9, True, 0, 1)
    monkeypatch.setattr(ScriptBaseline, "_clear_folder", stop)
    with pytest.raises(InterruptedError):
        await ScriptBaseline(config, tmp_path)._train(SiteHistory.of(map(to_record, events)))
    assert "rows are left out" in capsys.readouterr().err


def test_a_script_that_is_started_again_waits_for_its_students(desks, monkeypatch):
    """It may train anew, up to the same step."""
    (desks.folder("berlin") / "train.py").write_text("")
    desks.lead("--script train.py --baseline --address 127.0.0.1:1")
    served_steps = []

    async def run(node, _afterwards):
        served_steps.append(node.served_step)
        node._events.write(TrainingEnded(9, True, 0, 1))
        for opened in (node._store, node._events, node._folder):
            opened.close()
        return Outcome("finished", 2)  # as if no peer had come

    monkeypatch.setattr(Node, "run", run)
    for _ in range(2):
        desks.type("berlin", "node berlin.toml")
    assert served_steps == [None, None]

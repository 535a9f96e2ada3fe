"""A site may start before it is admitted. Its baseline has the place that the site has had in the run."""

import asyncio

import pytest

from p2pcodistill.assembly.config import Place
from p2pcodistill.cli.baseline import ScriptBaseline
from p2pcodistill.core.node.process import RESTARTING, Node, Outcome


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

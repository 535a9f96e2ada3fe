"""Whichever rank warns, and whenever, its node says so once."""

import pytest

from p2pcodistill.cli.commands import main

SCRIPT = """
import torch, p2pcodistill
from p2pcodistill.core.diagnostics import warn

torch.distributed.init_process_group("gloo")
warn("before join")
model = torch.nn.Sequential(torch.nn.Linear(8, 8).requires_grad_(False), torch.nn.Linear(8, 2))
codistiller = p2pcodistill.join(model)
if torch.distributed.get_rank() == 1:
    warn("of the second rank")
    warn("passing")
    warn.withdraw("passing")
codistiller.step()
codistiller.finish()
codistiller.close()
warn("after close")
torch.distributed.destroy_process_group()
"""


async def test_the_warnings_of_all_ranks_reach_the_node_its_status_and_its_report(
    sites, capsys: pytest.CaptureFixture[str]
):
    script = sites.folder / "warns.py"
    script.write_text(SCRIPT)
    (site,) = sites.make("berlin", peers=[], group={"num_ranks": 2, "script": str(script)})
    await site.start()
    assert await site.wait() == 0, site.log()
    main(["status", str(site.run_folder)])
    status = " ".join(capsys.readouterr().out.split())
    main(["report", str(site.run_folder)])
    report = (site.run_folder / "report.html").read_text()
    output = " ".join((sites.folder / "berlin.log").read_text().split())
    for words in ("before join", "parameters are frozen", "of the second rank", "after close"):
        assert sum(words in record["why"] for record in site.all("worker-warned")) == 1
        assert words in output and words in status and words in report
    assert "no longer holds: passing" in output and "passing" not in status + report

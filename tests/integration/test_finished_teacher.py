"""At real nodes, a site offers a finished model, and leaves once its student has that."""

import asyncio
import contextlib
import csv
import io
import os
import sys
import tomllib
from pathlib import Path

from integration.conftest import free_ports

from p2pcodistill.cli import commands as cli
from p2pcodistill.report.runs import report_runs

COMMON = """
import torch, p2pcodistill
from torch.nn.functional import cross_entropy
torch.manual_seed(0)
centres = torch.randn(10, 32)
best = torch.nn.Sequential(torch.nn.Linear(32, 10))
"""
TEACHER = """
codistiller = p2pcodistill.join(best)
best[0].weight.data, best[0].bias.data = centres / 4, -centres.square().sum(1) / 8
codistiller.finish()
print("it is offered")
"""
STUDENT = """
labels = torch.arange(340) % 10
rows, model = centres[labels] + 2 * torch.randn(340, 32), torch.nn.Linear(32, 10)
codistiller = p2pcodistill.join(
    model, validate=lambda m: cross_entropy(m(rows[40:]), labels[40:]), num_steps=200, teacher_models={"tokyo": best}
)
optimizer, num_taught = torch.optim.SGD(model.parameters(), 0.05), 0
for _ in range(200):
    term = codistiller.loss(logits := model(rows[:40]), rows[:40], labels[:40])
    num_taught += bool(term)
    optimizer.zero_grad()
    (cross_entropy(logits, labels[:40]) + term).backward()
    optimizer.step()
    codistiller.step()
codistiller.finish()
(p2pcodistill.site().folder / "taught.txt").write_text(str(num_taught))
"""


async def test_a_late_student_learns_from_a_teacher_that_ends_well(sites, monkeypatch):
    monkeypatch.chdir(sites.folder)
    lima, tokyo = sites.make("lima", "tokyo")
    for site, script in ((lima, STUDENT), (tokyo, TEACHER)):
        table = tomllib.loads(site.file.read_text())
        site.write({key: table[key] for key in ("name", "run", "listen", "peers")})
        Path(f"{site.name}.py").write_text(COMMON + script)
        site.set(group={"script": f"{site.name}.py"}, codistillation={"wait_s": 600, "max_age_s": 1e-3})
    await tokyo.start("--tee", "--average")
    await tokyo.until("students-awaited")
    await lima.start()
    assert [await tokyo.wait(), await lima.wait()] == [0, 0], tokyo.log() + lima.log()
    assert int((lima.run_folder / "taught.txt").read_text()) > 100
    assert not (tokyo.all("frame-fetched") or lima.all("teacher-expired") or lima.all("teacher-gated"))
    screens = {name: Path(f"{name}.log").read_text() for name in ("lima", "tokyo")}
    assert "it is offered" in screens["tokyo"] and "only acted as a teacher" in screens["tokyo"]
    assert "warning" not in "".join(screens.values()).lower(), screens

    report_runs([str(tokyo.run_folder)], stream=io.StringIO())
    (line,) = csv.DictReader((tokyo.run_folder / "outgoing.csv").read_text().splitlines())
    assert (line["kind"], line["for"]) == ("frame of weights", "lima")
    assert "only acted as a teacher" in (tokyo.run_folder / "report.html").read_text()


async def test_a_job_that_teaches_gets_over_a_link_that_breaks_after_its_finish(sites):
    _, tokyo = sites.make("lima", "tokyo")
    (port,), key, writers = free_ports(1), sites.folder / "tokyo.job", []
    tokyo.set(job={"listen": f"tcp://127.0.0.1:{port}"}, linger_s=0)
    assert cli.main(["node", str(tokyo.file), "--job-key", str(key)]) == 0
    (script := sites.folder / "tokyo.py").write_text(COMMON + TEACHER + "input()")

    async def copy(reader, writer):
        writers.append(writer)
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def forward(from_job, to_job):
        from_node, to_node = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(from_job, to_node), copy(from_node, to_job))

    await tokyo.start()
    await tokyo.until("job-awaited")
    async with await asyncio.start_server(forward, "127.0.0.1", 0) as link:
        address = f"tcp://127.0.0.1:{link.sockets[0].getsockname()[1]}"
        variables = os.environ | {"P2PCODISTILL_NODE": address, "P2PCODISTILL_JOB_KEY": str(key)}
        job = await asyncio.create_subprocess_exec(
            sys.executable, script, env=variables, stdin=asyncio.subprocess.PIPE
        )
        try:
            await tokyo.until("result-fixed")
            for writer in writers:
                writer.close()
            await tokyo.until("result-fixed", count=2)
        finally:
            await job.communicate(b"\n")
        assert [job.returncode, await tokyo.wait()] == [0, 0], tokyo.log()
    assert tokyo.all("frame-published")[-1]["incarnation"] == 2

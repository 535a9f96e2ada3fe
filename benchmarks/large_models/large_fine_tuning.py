"""`large_fine_tuning`: two real nodes fine-tune all 124 million weights of GPT-2 as a global model, beside a lone site.

    python -m benchmarks large_fine_tuning medquad.jsonl pair
    python -m benchmarks large_fine_tuning medquad.jsonl alone

simulations/comparisons/medquad.toml says how to make that file. One site has the training rows of NINDS, and the other
a third as many of CancerGov. Each trains in a job with one thread. Their link has 100 Mbit/s, and is cut once, while the
first contributions are on their way. The lone site is the larger one. The test rows are from both sources in equal parts.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import resource
import socket
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path
from typing import Any

import tomli_w

from benchmarks.figure import print_figure
from benchmarks.sites.bulk import events_of, listen_address, set_peer_address
from benchmarks.sites.site_pair import running_nodes, write_node_files
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.processes.shaping import ShapedLink
from p2pcodistill.simulation.scenario.links import LinkConfig

MODEL = "openai-community/gpt2"
SITES = ("ninds", "cancergov")
NUM_STEPS, INTERVAL_STEPS, WARMUP_STEPS, LEARNING_RATE = 200, 25, 10, 5e-5
NUM_TOKENS, NUM_TEST_ROWS = 32, 20
LINK = LinkConfig(between="all", bandwidth_mbit=100.0, latency_ms=10.0)
CUT_AFTER_BYTES, CUT_S = 40e6, 5.0
_ON = f"{MODEL}, all weights, {NUM_STEPS} steps of one row of {NUM_TOKENS} tokens, one seed"


def train(data: Path, site: str, *, joins: bool) -> dict[str, Any]:
    """Train on the rows of `site`. Returns the test losses before and after, and what it took."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    import p2pcodistill

    torch.set_num_threads(1)
    torch.manual_seed(SITES.index(site))
    rows = [json.loads(line) for line in data.read_text().splitlines()]
    tokenizer: Any = AutoTokenizer.from_pretrained(MODEL)
    model: Any = AutoModelForCausalLM.from_pretrained(MODEL)

    def loss_on(chosen: list[dict[str, str]]) -> torch.Tensor:
        """The mean over the tokens of questions and answers, all of which are long enough."""
        texts = [f"{row['question']}\n{row['answer']}" for row in chosen]
        tokens_BT = torch.tensor([each[:NUM_TOKENS] for each in tokenizer(texts)["input_ids"]])
        loss: torch.Tensor = model(input_ids=tokens_BT, labels=tokens_BT).loss
        return loss

    def rows_of(name: str, split: str) -> list[dict[str, str]]:
        found = (row for row in rows if (row["site"], row["split"]) == (name, split))
        return [row for row in found if len(row["answer"].split()) >= NUM_TOKENS]

    @torch.no_grad()
    def test() -> dict[str, float]:
        model.eval()
        return {name: round(float(loss_on(rows_of(name, "test")[:NUM_TEST_ROWS])), 3) for name in SITES}

    own, before = rows_of(site, "train"), None if joins else test()
    optimizer = torch.optim.AdamW(model.train().parameters(), lr=LEARNING_RATE, fused=True)
    codistiller = None
    if joins:
        codistiller = p2pcodistill.join(
            model, outputs="none", optimizer=optimizer, weight=len(own), num_steps=NUM_STEPS
        )
        codistiller.wait()
    start_s, waits_s = time.monotonic(), []
    for step, row in enumerate(random.Random(0).choices(own, k=NUM_STEPS)):
        optimizer.param_groups[0]["lr"] = LEARNING_RATE * min((step + 1) / WARMUP_STEPS, 1 - step / NUM_STEPS)
        loss_on([row]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
        updated_s = time.monotonic()
        if codistiller is not None:
            codistiller.step()
        waits_s.append(time.monotonic() - updated_s)
        print(f"{site}: step {step + 1} after {time.monotonic() - start_s:.0f} s", file=sys.stderr)
    trained_s, digest = time.monotonic(), ""
    if codistiller is not None:
        codistiller.finish()
        digest = codistiller.global_model.digest if codistiller.global_model else ""
        codistiller.close()
    return {
        "training_s": trained_s - start_s,
        "ending_s": time.monotonic() - trained_s,
        "waits_s": waits_s,
        "peak_bytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024,
        "digest": digest,
        "before": before,
        "losses": test(),
    }


def _start_job(data: Path, folder: Path, site: str, kind: str, **variables: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", __spec__.name, str(data), kind, site, str(folder / f"{site}.json")]
    # Huge pages save a sixth of a step, whose gradients get fresh memory.
    return subprocess.Popen(command, env=os.environ | variables | {"THP_MEM_ALLOC_ENABLE": "1"})


def _result_of(job: subprocess.Popen[bytes], folder: Path, site: str) -> dict[str, Any]:
    if job.wait():
        raise RuntimeError(f"the job of {site} has failed")
    return dict(json.loads((folder / f"{site}.json").read_text()))


def _write_files(folder: Path) -> dict[str, dict[str, str]]:
    """Those of both nodes. Returns the environment of each one's job."""
    settings = {
        "group": {},
        "codistillation": {"exchange_interval_steps": INTERVAL_STEPS},
        "global_model": {"max_lead_intervals": 0.8},
    }
    write_node_files(folder, "no_script", settings, sites=SITES)
    variables = {}
    for site in SITES:
        file, key = folder / f"{site}.toml", str(folder / f"{site}-job.key")
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"tcp://127.0.0.1:{free.getsockname()[1]}"
        file.write_text(tomli_w.dumps(tomllib.loads(file.read_text()) | {"job": {"listen": address}}))
        command = [sys.executable, "-m", "p2pcodistill", "node", str(file), "--job-key", key]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        variables[site] = {"P2PCODISTILL_NODE": address, "P2PCODISTILL_JOB_KEY": key}
    return variables


async def _cut_once(link: ShapedLink) -> None:
    while link.num_bytes_forwarded < CUT_AFTER_BYTES:  # noqa: ASYNC110 (the link has no event for that)
        await asyncio.sleep(0.1)
    link.block()
    await asyncio.sleep(CUT_S)
    link.unblock()


async def run_pair(data: Path, folder: Path) -> None:
    """Train the global model, and print its figures."""
    variables, (first, second) = _write_files(folder), SITES
    link = ShapedLink(listen_address(folder / f"{first}.toml"), LinkShape.from_config(LINK))
    set_peer_address(folder / f"{second}.toml", first, await link.open())
    set_peer_address(folder / f"{first}.toml", second, None)
    cutting = asyncio.create_task(_cut_once(link))
    with running_nodes(folder, SITES):
        jobs = {site: _start_job(data, folder, site, "member", **variables[site]) for site in SITES}
        try:
            results = {site: await asyncio.to_thread(_result_of, jobs[site], folder, site) for site in SITES}
        finally:
            for job in jobs.values():
                job.kill()
    cutting.cancel()
    await link.close()
    on = f"{_ON}, an exchange every {INTERVAL_STEPS} steps"
    _print_loss("global", results[first], on, num_models=len({each["digest"] for each in results.values()}))
    frames_mb = {
        site: [round(frame["num_bytes"] / 1e6, 1) for frame in events_of(folder / site, "frame-published")]
        for site in SITES
    }
    details: dict[str, Any] = {"num_cuts": link.num_cuts, "frames_mb": frames_mb}
    print_figure("gpt2_sent", round(link.num_bytes_forwarded / 2e6), "MB by each site", on=on, **details)
    for site, result in results.items():
        print_figure(
            "gpt2_waited",
            round(sum(result["waits_s"]) / result["training_s"], 4),
            "of the time from the first step to the last",
            on=on,
            case=site,
            longest_s=[round(each, 2) for each in sorted(result["waits_s"], reverse=True)[:5]],
            ending_s=round(result["ending_s"]),
        )


def _print_loss(case: str, result: dict[str, Any], on: str, **details: Any) -> None:
    losses = result["losses"]
    details |= losses | {"step_s": round(result["training_s"] / NUM_STEPS, 2)}
    details["peak_gb"] = round(result["peak_bytes"] / 1e9, 2)
    print_figure("gpt2_loss", _mean(losses), "nats for each token", on=on, case=case, **details)


def _mean(losses: dict[str, float]) -> float:
    return round(sum(losses.values()) / len(losses), 3)


def main(data: str, kind: str, *of_job: str) -> None:
    """Print the figures of one run, or be one of its jobs."""
    if of_job:
        site, results = of_job
        Path(results).write_text(json.dumps(train(Path(data), site, joins=kind == "member")))
        return
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if kind == "pair":
            asyncio.run(run_pair(Path(data), folder))
        else:
            result = _result_of(_start_job(Path(data), folder, SITES[0], kind), folder, SITES[0])
            _print_loss("alone", result, _ON, untrained=_mean(result["before"]))


if __name__ == "__main__":
    if len(sys.argv) < 3 or sys.argv[2] not in ("pair", "alone", "member"):
        sys.exit(__doc__)
    main(*sys.argv[1:])

"""The training script of `rehearsal`. Each rank writes down when its phases began, and what its steps took."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import torch
import torch._dynamo  # DDP and optimizers import it, which is no cost of a phase
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import p2pcodistill
from benchmarks.large_models.ballast import MOVE_RMS, NUM_INPUTS, BallastModel, RandomWalk, labels_of
from benchmarks.large_models.rehearsal import INTERVAL_STEPS, NUM_EXCHANGES, SETTINGS_FILE
from benchmarks.sites.site_pair import SITES
from p2pcodistill.assembly.joining import capacity_of, read_group_spec
from p2pcodistill.core.distributed.ranks import Ranks, new_gloo_group
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.federated.global_model.vectors import trim_heap

_NUM_EARLIER_INTERVALS = 16
"""The sites move together as far as in so many intervals at first, which decides how exact their frames are."""
_POLL_S = 0.02
_MIN_PAUSE_S, _PAUSE_S_PER_WEIGHT, _PAUSE_GROWTH = 0.05, 1e-9, 1.15
"""A step that waits for an exchange sleeps ever longer, so that an interval suffices for any model."""


class _Rank:
    """One rank of the site whose results go into the folder of `results`."""

    def __init__(self, results: Path) -> None:
        self._folder, self._site = results.parent, results.stem
        settings = json.loads((self._folder / SETTINGS_FILE).read_text())
        self._rank, num_ranks = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
        self._device, num_gpus = torch.device("cpu"), settings["num_gpus"]
        if num_gpus:
            self._device = torch.device("cuda", (2 * SITES.index(self._site) + self._rank) % num_gpus)
            torch.cuda.set_device(self._device)
        if num_ranks > 1:
            dist.init_process_group("nccl" if num_gpus >= num_ranks else "gloo")
        self._node = psutil.Process(settings["nodes"][self._site])
        torch.set_num_threads(1)
        torch.manual_seed(0)
        self._model = BallastModel(settings["num_weights"]).to(self._device)
        self._wrapped: nn.Module = self._model
        if num_ranks > 1:
            self._wrapped = nn.parallel.DistributedDataParallel(self._model, gradient_as_bucket_view=True)
        self._walk = RandomWalk(self._model)
        self._held_out = torch.randn(512, NUM_INPUTS).to(self._device)
        self._optimizer = torch.optim.SGD(self._model.head.parameters(), lr=0.05)
        self._generator = torch.Generator().manual_seed(1 + SITES.index(self._site))
        self._found: dict[str, Any] = {"began": {}, "steps": [], "others_s": [], "node_s": []}

    def rehearse(self) -> None:
        """Go through all phases."""
        for _ in range(2):  # DDP builds its buckets twice
            self._wrapped(self._held_out, reads_ballast=True).sum().backward()
        self._estimate()
        trim_heap()
        self._begin("join")
        codistiller = p2pcodistill.join(
            self._wrapped,
            outputs="classes",
            validate=self._loss,
            test=self._test,
            num_steps=(NUM_EXCHANGES + 3)
            * INTERVAL_STEPS,  # the exchanges are in the 70 % that take each mean
        )
        self._begin("start")
        self._train(codistiller)
        self._begin("finish")
        codistiller.finish()
        codistiller.close()
        kept = self._sums()
        self._begin("load_weights")
        for kind in ("consensus", "kept"):
            p2pcodistill.load_weights(self._model, p2pcodistill.site().folder, kind)
        self._begin("end")
        if self._sums() != kept:
            raise RuntimeError("the run's model is not the one that finish() has left")
        (self._folder / f"{self._site}-{self._rank}.json").write_text(
            json.dumps(self._found | {"sums": kept})
        )

    def _estimate(self) -> None:
        part, spec = ModelPart.of(self._model), read_group_spec()
        assert spec is not None, "a node has started this script"
        capacity = capacity_of(part.read(), spec)
        self._found["estimate_bytes"] = capacity.peak_host_bytes(part, Ranks(new_gloo_group()))
        self._found["num_weights"] = sum(weight.numel() for weight in self._model.parameters())

    def _train(self, codistiller: p2pcodistill.Codistiller) -> None:
        """All ranks have the same batches, so only the steps that read the ballast need DDP."""
        (peer,) = {*SITES} - {self._site}
        pause_s = first_pause_s = max(_MIN_PAUSE_S, _PAUSE_S_PER_WEIGHT * self._found["num_weights"])
        for step in range(1, (NUM_EXCHANGES + 1) * INTERVAL_STEPS):
            inputs = torch.randn(16, NUM_INPUTS, generator=self._generator).to(self._device)
            logits = self._wrapped(inputs, reads_ballast=True) if step <= 2 else self._model(inputs)
            self._optimizer.zero_grad(set_to_none=False)
            labels = labels_of(inputs)
            (cross_entropy(logits, labels) + codistiller.loss(logits, inputs, labels)).backward()
            self._optimizer.step()
            if step <= 2:
                self._walk.move(MOVE_RMS / INTERVAL_STEPS**0.5, self._generator)
            elif step == 3:
                self._walk.move(MOVE_RMS * _NUM_EARLIER_INTERVALS**0.5, torch.Generator().manual_seed(0))
            elif step % INTERVAL_STEPS == 0:
                self._walk.move(MOVE_RMS, self._generator)
                self._begin(f"exchange {step // INTERVAL_STEPS}")
                pause_s = first_pause_s
            start_s = time.thread_time()
            codistiller.step()
            self._found["steps"].append(time.thread_time() - start_s)
            version = codistiller.teacher_versions.get(peer)
            if version is None or version.step < step - step % INTERVAL_STEPS:
                time.sleep(pause_s := pause_s * _PAUSE_GROWTH)

    def _begin(self, phase: str) -> None:
        """The last phase is over here, and this one begins once it is over at all ranks of both sites."""
        if not self._rank:
            (self._folder / f"{phase}.{self._site}").touch()
        while not all((self._folder / f"{phase}.{site}").exists() for site in SITES):
            time.sleep(_POLL_S)
        self._found["began"][phase] = time.time()
        if phase.startswith("exchange") or phase == "finish":
            self._found["others_s"].append(time.process_time() - time.thread_time())
            self._found["node_s"].append(sum(self._node.cpu_times()[:2]))

    def _loss(self, model: nn.Module) -> Tensor:
        return cross_entropy(model(self._held_out), labels_of(self._held_out))

    def _test(self, model: nn.Module) -> tuple[dict[str, Tensor], int]:
        self._found["began"].setdefault("cross-site", time.time())
        return {"loss": self._loss(model)}, len(self._held_out)

    def _sums(self) -> list[int]:
        """Of the bits of each tensor, modulo 2^32."""
        weights = self._model.parameters()
        return [int(weight.detach().view(torch.int32).sum(dtype=torch.int32)) for weight in weights]


def worker() -> None:
    """What the nodes launch."""
    _Rank(Path(sys.argv[1])).rehearse()
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()

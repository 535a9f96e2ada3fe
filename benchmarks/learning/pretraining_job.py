"""What every arm of `versus_torchft` trains: the texts, the model, the batches and the schedule.

Each site is a process of its own, which reads its `Job` from the folder of the run and leaves its outcome there.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import lzma
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional

import p2pcodistill
from benchmarks.learning.muon import Muon
from p2pcodistill.errors import UserError

SITES = tuple(f"site{index}" for index in range(4))
INTERVAL_STEPS = 30
DENSITY = 0.03
SPARSE_INTERVAL_STEPS = 15
BATCH_SIZE, WINDOW_BYTES, WIDTH = 8, 64, 64
PIECE_BYTES, NUM_HELD_OUT_PIECES = 4096, 480
_MIN_PIECES = 4 * NUM_HELD_OUT_PIECES
_NUM_SCORED_WINDOWS = 4096
_WEIGHT_DECAY = 0.05


@dataclass(frozen=True)
class Job:
    """The settings of one run. `pieces` is the file that `write_pieces` has written; `outer` has the outer rate and
    momentum of the arms that search them."""

    pieces: str
    learning_rate: float
    seed: int
    num_steps: int = 1500
    outer: Sequence[float] = ()
    num_sites: int = len(SITES)
    batch_size: int = BATCH_SIZE
    uses_muon: bool = False

    @property
    def sites(self) -> list[str]:
        """The names of all sites."""
        return [f"site{index}" for index in range(self.num_sites)]

    def write(self, folder: Path) -> None:
        """Leave the job in the folder of a run."""
        (folder / "job.json").write_text(json.dumps(asdict(self)))

    @staticmethod
    def read(folder: Path) -> Job:
        """The job of the run in this folder."""
        return Job(**json.loads((folder / "job.json").read_text()))


def write_pieces(texts: Path, file: Path) -> str:
    """Cut the texts in a folder into pieces, shuffle the pieces, and save them. Returns a short digest of the text.

    Raises:
        UserError: The folder has too little text, or a file cannot be read.
    """
    data = bytearray()
    for path in sorted([*texts.glob("*.txt"), *texts.glob("*.txt.xz")]):
        try:
            data += lzma.decompress(path.read_bytes()) if path.suffix == ".xz" else path.read_bytes()
        except (OSError, lzma.LZMAError) as error:
            raise UserError(f"cannot read {path}: {error}; replace or remove it") from error
    if len(data) < _MIN_PIECES * PIECE_BYTES:
        raise UserError(
            f"{texts} has {len(data):,} bytes in .txt and .txt.xz files: "
            f"name a folder with at least {_MIN_PIECES * PIECE_BYTES:,}"
        )
    pieces = np.frombuffer(data, np.uint8, len(data) // PIECE_BYTES * PIECE_BYTES).reshape(-1, PIECE_BYTES)
    np.save(file, pieces[np.random.default_rng(0).permutation(len(pieces))])
    return hashlib.sha256(data).hexdigest()[:8]


def split(pieces: np.ndarray, sites: Sequence[str] = SITES) -> dict[str, np.ndarray]:
    """The pieces of each site, of `validation` and of `test`. No piece is in two of them."""
    training, test, validation = np.split(pieces, [-2 * NUM_HELD_OUT_PIECES, -NUM_HELD_OUT_PIECES])
    shares = {site: training[index :: len(sites)] for index, site in enumerate(sites)}
    return shares | {"validation": validation, "test": test}


class Block(nn.Module):
    """Causal attention with four heads, and a feed-forward layer. The block begins as the identity."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.attend = nn.Linear(width, 3 * width, bias=False)
        self.mix = nn.Linear(width, width, bias=False)
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)
        nn.init.zeros_(self.mix.weight)
        nn.init.zeros_(self.down.weight)

    def forward(self, states: torch.Tensor) -> torch.Tensor:
        """From and to (batch, place, width)."""
        heads = self.attend(_normalised(states)).unflatten(-1, (3, 4, -1)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(*heads, is_causal=True)
        states = states + self.mix(attended.transpose(1, 2).flatten(2))
        return states + self.down(functional.relu(self.up(_normalised(states))))


class Transformer(nn.Module):
    """Two blocks that predict the next byte."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Parameter(0.1 * torch.randn(256, WIDTH))
        self.places = nn.Parameter(0.1 * torch.randn(WINDOW_BYTES, WIDTH))
        self.blocks = nn.Sequential(Block(WIDTH), Block(WIDTH))
        self.head = nn.Parameter(0.02 * torch.randn(256, WIDTH))

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        """From bytes (batch, place) to logits (batch, place, 256)."""
        return _normalised(self.blocks(functional.embedding(text, self.tokens) + self.places)) @ self.head.T


def num_weights() -> int:
    """The size of a `Transformer`."""
    return sum(weights.numel() for weights in Transformer().parameters())


def _normalised(states: torch.Tensor) -> torch.Tensor:
    return functional.layer_norm(states, states.shape[-1:])


def _windows(pieces: np.ndarray, rng: np.random.Generator, num_windows: int) -> torch.Tensor:
    rows = rng.integers(0, len(pieces), (num_windows, 1))
    starts = rng.integers(0, PIECE_BYTES - WINDOW_BYTES, (num_windows, 1))
    return torch.from_numpy(pieces[rows, starts + np.arange(WINDOW_BYTES + 1)].astype(np.int64))


def batches(job: Job, site: str, pieces: np.ndarray) -> Iterator[torch.Tensor]:
    """The batches of a site that has these `pieces`."""
    rng = np.random.default_rng([job.seed, job.sites.index(site)])
    return (_windows(pieces, rng, job.batch_size) for _ in itertools.count())


class Trainee:
    """A model that trains on the batches of `sites`. A site draws the same batches in every arm."""

    def __init__(self, job: Job, sites: Sequence[str]) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(job.seed)
        self.model = Transformer()
        self._job = job
        self._parts = split(np.load(job.pieces, mmap_mode="r"), job.sites)
        self._batches = {site: batches(job, site, self._parts[site]) for site in sites}
        model = self.model
        weights = [model.tokens, model.places, model.head] if job.uses_muon else model.parameters()
        self.optimizers: list[torch.optim.Optimizer] = [
            torch.optim.AdamW(weights, betas=(0.9, 0.99), weight_decay=_WEIGHT_DECAY, fused=True)
        ]
        if job.uses_muon:
            hidden = model.blocks.parameters()
            self.optimizers.append(Muon(hidden, lr=job.learning_rate, weight_decay=_WEIGHT_DECAY))

    def next_loss(self, codistiller: p2pcodistill.Codistiller | None = None) -> torch.Tensor:
        """The loss on the next batches of the sites."""
        text = torch.cat([next(of_site) for of_site in self._batches.values()])
        logits = self.model(text[:, :-1])
        loss = functional.cross_entropy(logits.flatten(0, 1), text[:, 1:].flatten())
        return loss if codistiller is None else loss + codistiller.loss(logits, text[:, :-1], text[:, 1:])

    def train(self, codistiller: p2pcodistill.Codistiller | None = None) -> None:
        """Make all steps."""
        for step in range(1, self._job.num_steps + 1):
            self.update(step, codistiller)
            if codistiller is not None:
                codistiller.step()

    def update(self, step: int, codistiller: p2pcodistill.Codistiller | None = None) -> None:
        """Make one step. The rate rises for a twentieth of all steps, and falls to zero over the second half."""
        num_steps = self._job.num_steps
        self.next_loss(codistiller).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0, foreach=True)
        factor = min(1, 20 * step / num_steps, 2 * (num_steps + 1 - step) / num_steps)
        for optimizer in self.optimizers:
            optimizer.param_groups[0]["lr"] = factor * self._job.learning_rate
            optimizer.step()
            optimizer.zero_grad()

    def outcome(self) -> dict[str, Any]:
        """The digest of the weights. The first site adds the `losses`."""
        weights = nn.utils.parameters_to_vector(self.model.parameters()).detach().numpy()
        losses = self.losses() if SITES[0] in self._batches else {}
        return {"digest": hashlib.sha256(weights).hexdigest()} | losses

    def losses(self) -> dict[str, float]:
        """In nats a byte, on windows that are always the same."""
        return {part: self._loss(part) for part in ("validation", "test")}

    @torch.no_grad()
    def _loss(self, part: str) -> float:
        windows = _windows(self._parts[part], np.random.default_rng(0), _NUM_SCORED_WINDOWS)
        losses = [
            functional.cross_entropy(self.model(text[:, :-1]).flatten(0, 1), text[:, 1:].flatten())
            for text in windows.split(32)
        ]
        return round(torch.stack(losses).mean().item(), 4)


def worker() -> None:
    """The script of a node. Its argument is the file for the site's outcome, in the folder of the run."""
    file = Path(sys.argv[1])
    job = Job.read(file.parent)
    trainee = Trainee(job, [file.stem])
    codistiller = p2pcodistill.join(
        trainee.model, outputs="classes", optimizer=trainee.optimizers, weight=1, num_steps=job.num_steps
    )
    trainee.train(codistiller)
    codistiller.finish()
    file.write_text(json.dumps(trainee.outcome()))
    codistiller.close()

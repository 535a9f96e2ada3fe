"""Pre-training in the style of nanoGPT. The numbered lines add the other sites. Run by hand, it trains alone.

The sites' files need `outer_optimizer` under `[global_model]`. Their `num_tokens` replace those of this script.
"""

import os
import sysconfig
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn

import p2pcodistill

NUM_TOKENS, BATCH_SIZE, WINDOW, NUM_ACCUMULATED, WIDTH = 600_000, 8, 64, 2, 64
folder = Path(os.environ.get("P2PCODISTILL_RUN_FOLDER", "."))


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.positions = nn.Embedding(256, WIDTH), nn.Embedding(WINDOW, WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256, bias=False)

    def forward(self, tokens, targets=None):
        hidden = self.tokens(tokens) + self.positions.weight[: tokens.shape[1]]
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.shape[1])
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=True)
        if targets is None:  # to write text, the last position is enough
            return self.head(self.norm(hidden[:, -1:])), None
        logits = self.head(self.norm(hidden))
        return logits, F.cross_entropy(logits.flatten(0, 1), targets.flatten())


def draw(text, num_rows, order):
    rows = text[torch.randint(len(text) - WINDOW, (num_rows, 1), generator=order) + torch.arange(WINDOW + 1)]
    return rows[:, :-1].long(), rows[:, 1:].long()


@torch.no_grad()
def validate(model):
    return model(*draw(held_out, 128, torch.Generator().manual_seed(0)))[1].item()


def rate_factor(progress):
    return min(progress / 0.05, 1.0, (1 - progress) / 0.3)  # warm up, hold, decay


def train(model, optimizers):
    order = torch.Generator()
    order.seed()  # 1: all sites have the same model, but each draws other batches
    codistiller = p2pcodistill.join(model, optimizers, num_tokens=NUM_TOKENS)  # 2

    for step in codistiller.updates(rate_factor):  # 3: sets the rates, and ends with the budget
        for _ in range(NUM_ACCUMULATED):
            _logits, loss = model(*draw(corpus, BATCH_SIZE, order))
            (loss / NUM_ACCUMULATED).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        codistiller.step(num_tokens=NUM_ACCUMULATED * BATCH_SIZE * WINDOW)  # 4
        if step % 100 == 99:
            with codistiller.global_weights():  # 5: evaluates the global model
                codistiller.log(loss=loss, val_loss=validate(model))
                torch.save(model.state_dict(), folder / "latest.pt")

    codistiller.finish()  # 6: waits for the others, and leaves the global model in `model`
    if not codistiller.stop_requested:
        torch.save(model.state_dict(), folder / "model.pt")
        print(f"validation loss: {validate(model):.3f}")
    codistiller.close()  # 7


files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))  # in place of this site's corpus
corpus, held_out = (
    torch.frombuffer(bytearray().join(map(Path.read_bytes, part)), dtype=torch.uint8)
    for part in ([file for file in files if file not in files[::10]], files[::10])
)

torch.manual_seed(0)
model = GPT()
matrices = {weight for weight in model.blocks.parameters() if weight.ndim == 2}
muon = torch.optim.Muon([weight for weight in model.parameters() if weight in matrices], lr=0.02)
adamw = torch.optim.AdamW([weight for weight in model.parameters() if weight not in matrices], lr=0.01)
train(model, [muon, adamw])

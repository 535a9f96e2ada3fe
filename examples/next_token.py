"""The loss of one batch for a Hugging Face causal language model: `python examples/next_token.py`.

Such a model predicts the *next* token, so logits, labels and mask are shifted against each other.
"""

import torch
from transformers import GPT2Config, GPT2LMHeadModel

import p2pcodistill


def forward(model, batch, state):  # the state is None at first; return the next one, if there is any
    return model(**batch, use_cache=False).logits[:, :-1], None


model = GPT2LMHeadModel(GPT2Config(vocab_size=100, n_embd=32, n_layer=1, n_head=2))
codistiller = p2pcodistill.join(model, forward=forward)
batch = {"input_ids": torch.randint(100, (4, 16)), "attention_mask": torch.ones(4, 16, dtype=torch.long)}
output = model(**batch, labels=batch["input_ids"])
labels, mask = batch["input_ids"][:, 1:], batch["attention_mask"][:, 1:]
loss = output.loss + codistiller.loss(output.logits[:, :-1], batch, labels, mask=mask)
codistiller.close()

"""The chat task: supervised fine-tuning of a causal language model, with its chat template and on the answers alone.

Axes of tensors: B chats of a batch, T tokens, W tokens of answers, V word pieces.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.training.config.chat import ChatConfig
from p2pcodistill.training.tasks.base import Evaluation
from p2pcodistill.training.tasks.chat.chats import read_chats
from p2pcodistill.training.tasks.chat.template import ChatTemplate, TokenizedChats
from p2pcodistill.training.tasks.fine_tuning.network_model import NetworkModel
from p2pcodistill.training.tasks.fine_tuning.sequence_task import SequenceTask
from p2pcodistill.training.tasks.fine_tuning.sequences import at_places, judge
from p2pcodistill.training.tasks.fine_tuning.split import split_site
from p2pcodistill.training.tasks.pretrained import load_causal_network, mark

_MAX_NATS = 700
"""Beyond this, a perplexity is no float."""


class Answerer(NetworkModel):
    """Called with `sequences.Inputs`; returns logits_BWV."""

    def forward(self, tokens_BT: Tensor, mask_BT: Tensor, places_BW: Tensor) -> Tensor:
        """Logits take most of the memory, so the last layer is only given the `places_BW` that they are needed at. Padding
        follows all tokens, which cannot see it."""
        narrowed = []

        def narrow(_: nn.Module, given: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
            narrowed.append(True)
            return (at_places(given[0], places_BW), *given[1:])

        with self.network.get_output_embeddings().register_forward_pre_hook(narrow):
            logits = self.causal_logits(tokens_BT, mask_BT)
        return logits if narrowed else at_places(logits, places_BW)


def perplexity(loss: float) -> float:
    """Of a mean loss in nats."""
    return math.exp(min(loss, _MAX_NATS))


class ChatTask(SequenceTask[ChatConfig]):
    """What the reference loop trains: implements `tasks.base.Task`."""

    def __init__(self, spec: GroupSpec, *, rank: int, num_ranks: int, device: torch.device) -> None:
        """Read the site's chats and the model's tokenizer. Raises DataError and ConfigError, which say what to change."""
        super().__init__(spec, rank=rank, num_ranks=num_ranks, device=device)
        config = self._config
        parts = split_site(config, read_chats, self._split)
        self._template = template = ChatTemplate(config.pretrained, config, config.chat_template)
        sequences, keys, num_cut = [], [], 0
        for part in parts:
            tokenized = TokenizedChats(template)
            sequences.append(tokenized.encode(part))
            tokenized.finish(config.format.max_missing_share)
            keys.append(tokenized.keys)
            num_cut += tokenized.num_cut
        train, held_out = sequences
        self.groups, self.held_out_groups = keys
        description = (
            f"{len(train)} chats to train on, with {len(train.labels)} tokens in their answers; {len(held_out)} held out",
            f"{num_cut} of {len(train) + len(held_out)} chats are cut after {template.max_tokens} tokens",
            f"chat template: {template.origin}",
        )
        self._take(spec, train, held_out, template.tokenizer, description)

    def make_model(self, config: ChatConfig | None = None) -> nn.Module:
        """The pretrained model on the task's device; see `tasks.base.Task`."""
        config = config or self._config
        network = load_causal_network(config.pretrained, config.revision, config.adapter_rank)
        mark(network, "tokenizer", self._template.digest)
        return Answerer(network).to(self._device).train()

    def evaluate(self, model: nn.Module) -> Evaluation:
        """The mean loss in nats per token of the held-out answers, its perplexity, and the share of right tokens."""
        judged = judge(model, self._held_out, self._device)
        return Evaluation(
            judged.loss, {"perplexity": perplexity(judged.loss), "token_accuracy": judged.accuracy}
        )


make_task = ChatTask

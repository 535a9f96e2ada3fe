"""What the benchmark `loss_traffic` counts."""

import torch

from benchmarks.cost.loss_traffic import NUM_TOKENS, NUM_WORDS, MovedBytes


def test_reads_and_writes_of_logits_count_but_not_views_or_small_tensors() -> None:
    logits = torch.zeros(NUM_TOKENS, NUM_WORDS, dtype=torch.bfloat16)
    with MovedBytes() as moved:
        wide = logits.T.float()
        torch.exp(wide, out=torch.zeros_like(wide)).sum(0).sqrt()
    bytes_a_logit = {name: count / logits.numel() for name, count in (+moved.by_operator).items()}
    assert bytes_a_logit == {"_to_copy": 6, "zeros_like": 4, "exp": 8, "sum": 4}

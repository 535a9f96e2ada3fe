"""Measured sizes of compressed checkpoints, in bits per weight, from which the command `topology` estimates network
traffic."""

from __future__ import annotations

CODEC_BITS = {"fp32": 32.0, "fp16": 16.0, "keyframes": 13.8, "adaptive": 0.87}
"""Bits per weight. fp32 and fp16 are raw. `keyframes` is for fp16 keyframes, and `adaptive` for all frames of a whole run
with adaptive deltas, if each of these takes the 0.54 bits that a small LSTM took over 2000 steps."""

NUM_EXCHANGES = 40
"""The number of exchanges for which the density of `adaptive` holds: they share the first keyframe."""
FINE_TUNED_DELTA_BITS = 4.0
"""Bits per trained weight of a delta frame in fine-tuning, which has to keep changes that are small beside the weights."""
AVERAGED_DELTA_BITS = 3.4
"""The same between sites that average all weights, about so many early in a run, and fewer later."""


def adaptive_bits(num_exchanges: int, *, is_fine_tuned: bool, is_averaged: bool = False) -> float:
    """The mean size of a run's checkpoints with adaptive deltas, in bits per weight that travels."""
    first, mean = CODEC_BITS["keyframes"], CODEC_BITS["adaptive"]
    delta = (NUM_EXCHANGES * mean - first) / (NUM_EXCHANGES - 1)
    delta = FINE_TUNED_DELTA_BITS if is_fine_tuned else AVERAGED_DELTA_BITS if is_averaged else delta
    return (first + (num_exchanges - 1) * delta) / num_exchanges

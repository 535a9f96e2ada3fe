"""What a member of a global model has told of its own contribution, in its last frame or in a training checkpoint."""

from collections.abc import Mapping


def heard_tokens(
    heard: Mapping[str, int], num_exchanges: int, num_tokens: int, budget_tokens: int
) -> dict[str, int]:
    """Up to 0.5.0, a member with a budget only told how many exchanges of each member it had `heard`. Until it trains
    again, these are taken to have had as many tokens as its own."""
    return {name: min(budget_tokens, num_tokens * each // num_exchanges) for name, each in heard.items()}

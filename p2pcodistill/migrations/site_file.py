"""The keys of a site's file."""

from collections.abc import Mapping
from typing import Any


def upgraded(table: Mapping[str, Any]) -> dict[str, Any]:
    """From 0.2.0 to 0.11.0, `new` and `accept` wrote `relays_may_read`. Today no relay reads."""
    return {key: value for key, value in table.items() if key != "relays_may_read"}


def upgraded_frames(table: object) -> object:
    """Up to 0.12.0, `[frames]` could choose a `format_version`. Today an encoder writes the newest."""
    return {key: table[key] for key in table if key != "format_version"} if isinstance(table, dict) else table


def upgraded_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Up to 0.12.0, a lead could sign a fixed share beside a global model, without effect. No member can remove it."""
    table = settings.get("codistillation")
    if (
        "global_model" in settings
        and isinstance(table, dict)
        and type(table.get("averaging_share")) in (int, float)
    ):
        return {**settings, "codistillation": table | {"averaging_share": 0.0}}
    return {**settings}

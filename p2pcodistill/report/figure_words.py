"""Single figures as tables and lines of progress print them."""

from __future__ import annotations

from rich.filesize import decimal

from p2pcodistill.report.main_metric import figure_in_words

ABSENT = "–"


def is_smaller(ratio: float) -> bool:
    """Whether something that is `ratio` times smaller still is if the ratio is rounded to one decimal."""
    return ratio >= 1.05


def against_fp16(ratio: float) -> str:
    """Compares checkpoints that are `ratio` times smaller than raw fp16 with it, in words."""
    size = f"compressed to {100 / ratio:.2g}% of the size of" if is_smaller(ratio) else no_smaller(ratio)
    return f"checkpoints {size} 16-bit weights"


def no_smaller(ratio: float) -> str:
    """Such a comparison for a `ratio` that is not `is_smaller`."""
    return f"{1 / ratio - 1:.0%} larger than" if is_smaller(1 / ratio) else "as large as"


def number(value: float | None, num_digits: int = 0) -> str:
    """`value` with `num_digits` decimals, or a dash for None."""
    return ABSENT if value is None else f"{value:.{num_digits}f}"


def significant_digits(value: float | None) -> str:
    """`value` to four significant digits, or a dash for None."""
    return ABSENT if value is None else f"{value:#.4g}"


def percent(ratio: float | None, num_digits: int = 0) -> str:
    """`ratio` as a percentage, or a dash for None."""
    return ABSENT if ratio is None else f"{100 * ratio:.{num_digits}f}%"


def score(metric: str, value: float | None) -> str:
    """A figure of `metric`, or a dash for None."""
    return ABSENT if value is None else figure_in_words(metric, value)


def times(ratio: float | None) -> str:
    """`ratio` as a factor, or a dash for None."""
    return ABSENT if ratio is None else f"{ratio:.1f}×"


def byte_count(num_bytes: int) -> str:
    """`num_bytes` in decimal units with one decimal, or a dash for none."""
    return decimal(num_bytes).replace("bytes", "B") if num_bytes else ABSENT


def speed(steps_per_s: float | None) -> str:
    """Steps per second, with a digit that is not 0 however slow they are; ABSENT for a run without steps."""
    if not steps_per_s:
        return ABSENT
    return number(steps_per_s, 1) if steps_per_s >= 0.1 else f"{steps_per_s:.2g}"

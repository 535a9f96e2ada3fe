"""Draws a history from a seed: the sites, their kind of run, and faults that may overlap and fall anywhere."""

from __future__ import annotations

import random
from typing import NamedTuple

CUTS = ("cut", "hole", "flap", "link")


class Fault(NamedTuple):
    """Times are in rounds. The `sites` of a cut are its sides, like "ab|c", and the rest is one more side."""

    kind: str
    sites: str
    at: float
    length: float = 0.0


class History(NamedTuple):
    """`sites` has the tokens and the relative time of an update at a, b and so on. Undisturbed, it takes `num_rounds`."""

    sites: tuple[tuple[int, float], ...]
    faults: tuple[Fault, ...]
    steps: str = "dense"
    """Or `sparse`, or `unserved` for sparse steps whose sum nobody serves."""
    num_rounds: int = 10
    has_budget: bool = True
    is_ring: bool = False
    num_fragments: int = 1
    latency_ms: int = 30

    @property
    def names(self) -> str:
        return "abcde"[: len(self.sites)]


def draw(seed: int) -> History:
    rng = random.Random(seed)
    is_storm = seed % 10 == 0  # a certain fork, and many faults around it
    names = "abcde"[: rng.choices([2, 3, 4, 5], [0, 4, 5, 1] if is_storm else [4, 13, 2, 0])[0]]
    are_equal = rng.random() < 0.25  # for ties
    sites = [
        (8, 1.0) if are_equal else (rng.choice([4, 8, 12, 16]), round(rng.uniform(1, 1.5), 2)) for _ in names
    ]
    num_rounds = rng.choice([7, 9, 12])
    faults: list[Fault] = []
    if is_storm:
        num_rounds = 14
        faults.append(
            Fault(
                "cut",
                "".join(rng.sample(names, len(names) // 2)),
                round(rng.uniform(0, 4), 1),
                round(rng.uniform(3, 14), 1),
            )
        )
    fewest, most = (3, 6) if is_storm else (1, 4)
    if seed % 10 == 7:
        faults, num_rounds, fewest, most = _short_reunion(rng, names), 12, 0, 1
    for _ in range(rng.randint(fewest, most)):
        faults += _episode(rng, names, num_rounds, faults)
    return History(
        tuple(sites),
        tuple(sorted(faults, key=lambda fault: fault.at)),
        steps=rng.choices(["dense", "sparse", "unserved"], [4, 5, 1])[0],
        num_rounds=num_rounds,
        has_budget=rng.random() < 0.85,
        is_ring=len(names) > 3 and rng.random() < 0.6,
        num_fragments=1 + (rng.random() < 0.08),
        latency_ms=rng.choice([30, 30, 200, 600]),
    )


def _short_reunion(rng: random.Random, names: str) -> list[Fault]:
    """A fork, and another cut while the sides are still catching up with each other."""
    at, length, gap = (round(rng.uniform(*span), 1) for span in ((0, 3), (4, 7), (0.3, 4)))
    return [
        Fault("cut", rng.choice(names), at, length),
        Fault("cut", rng.choice(names), round(at + length + gap, 1), rng.choice([6, 35])),
    ]


def _episode(rng: random.Random, names: str, num_rounds: int, earlier: list[Fault]) -> list[Fault]:
    """Half of them begin about when an earlier fault ends, which is when the members decide whose work counts."""
    weights = {"requeue": 5, "kill": 4, "all": 1, "cut": 7, "hole": 1, "three": 2, "flap": 1, "link": 1}
    weights |= {
        "wipe": 1,
        "restore": 1,
        "rollback": 0.5,
        "leave": all(each.kind != "leave" for each in earlier),
    }
    (kind,) = rng.choices([*weights], [*weights.values()])
    at = rng.uniform(-1, rng.choice([0.5, 1.4]) * num_rounds)
    if earlier and rng.random() < 0.5:
        other = rng.choice(earlier)
        at = other.at + other.length + rng.uniform(-1.5, 1.5)
    at = round(max(0, at), 1)
    length = round(rng.uniform(*rng.choice([(0.2, 3), (3, 8), (3, 8), (8, 16), (8, 40)])), 1)
    one, another = rng.sample(names, 2)
    if kind == "all":
        return [
            Fault(rng.choice(["kill", "requeue"]), name, at, round(rng.uniform(0.2, length), 1))
            for name in names
        ]
    side = "".join(sorted(rng.sample(names, rng.randint(1, len(names) // 2))))
    sites = {"three": f"{one}|{another}", "link": one + another, "rollback": names}.get(
        kind, side if kind in CUTS else one
    )
    return [
        Fault("cut" if kind == "three" else kind, sites, at, 0 if kind in ("rollback", "leave") else length)
    ]

"""Draws a history of the README's path from a seed: unequal sites that average and wait, faults, and a second training."""

from __future__ import annotations

import random
from typing import NamedTuple

from histories.drawing import CUTS, Fault

ROUND_S = 2.0
_GRAPHS = {
    2: ["pair"],
    3: ["ring", "ring", "tree:2,1", "one-peer-exponential"],
    4: ["ring", "ring", "ring", "full", "tree:3,1", "one-peer-exponential", "random-matching:1,4"],
    5: ["ring", "ring", "one-peer-exponential"],
}


class Site(NamedTuple):
    """Its script saves a training checkpoint every `save_steps`, or never, as in the README. The others begin again."""

    num_steps: int
    step_s: float
    save_steps: int = 0


class Again(NamedTuple):
    """The `site` gets the same command once more, `delay` rounds after the run has finished."""

    site: str
    delay: float
    has_new_folder: bool = False
    is_early: bool = False
    """Whether it is enough that the site itself has finished. With a new folder, it would be a replacement in a run that is
    under way."""


class Abort(NamedTuple):
    """The `site` is ended `at` a time, and gets a command again after `length` rounds. Unless it `resumes`, its training
    checkpoints are deleted first. If it `changes`, its script has other arguments."""

    site: str
    at: float
    length: float
    resumes: bool = False
    changes: bool = False
    is_gentle: bool = False

    @property
    def fault(self) -> Fault:
        return Fault("requeue" if self.is_gentle else "kill", self.site, self.at, self.length)


class History(NamedTuple):
    """Times are in rounds. A late start is a `kill` at 0."""

    sites: tuple[Site, ...]
    faults: tuple[Fault, ...] = ()
    graph: str = "ring"
    wait_s: float = 10.0
    interval_steps: int | None = None
    """None if the sites' files do not set it."""
    old: str = ""
    """The member that tells no progress and never waits."""
    has_own_seeds: bool = False
    latency_ms: int = 30
    linger_s: float = 1000.0
    """How long the node of a finished site stays up."""
    again: tuple[Again, ...] = ()
    thin: str = ""
    """The sites on whose uplinks a frame takes about `frame_s`."""
    frame_s: float = 0.0
    bodies: tuple[int, ...] = ()
    """For each site, the seed of a large frozen tensor, with which chains begin at step 0. Thin links could not carry it."""
    aborts: tuple[Abort, ...] = ()
    averages: bool = True
    """Otherwise, the sites only codistil."""
    has_global_model: bool = False
    """In place of either. Only what concerns aborts is checked then."""

    @property
    def all_faults(self) -> tuple[Fault, ...]:
        return (*self.faults, *(abort.fault for abort in self.aborts))

    @property
    def names(self) -> str:
        return "abcde"[: len(self.sites)]

    def site(self, name: str) -> Site:
        return self.sites[self.names.index(name)]


def draw(seed: int) -> History:
    rng = random.Random(seed)
    names = "abcde"[: rng.choices([2, 3, 4, 5], [3, 6, 8, 1])[0]]
    shortest = rng.choice([3, 4, 6])
    lengths, speeds = (_ratios(rng, len(names)) for _ in range(2))
    sites = tuple(
        Site(round(shortest * length), round(0.1 * speed, 2), rng.choice([0, 0, 2, 5]))
        for length, speed in zip(lengths, speeds, strict=True)
    )
    num_rounds = max(site.num_steps * site.step_s for site in sites) / ROUND_S + 1
    wait_s = rng.choice([10.0, 15.0])
    faults: list[Fault] = []
    for _ in range(rng.choice([0, 1, 1, 2, 2, 3, 4])):
        faults += _episode(rng, names, num_rounds, wait_s / ROUND_S, faults)
    old = rng.choice(names) if rng.random() < 0.2 else ""
    again = [
        Again(
            name, round(rng.uniform(0, 6), 1), is_new := rng.random() < 0.4, rng.random() < 0.2 and not is_new
        )
        for name in names
        if name != old and rng.random() < 0.7
    ]
    history = History(
        sites,
        tuple(sorted(faults, key=lambda fault: fault.at)),
        graph=rng.choice(_GRAPHS[len(names)]),
        wait_s=wait_s,
        interval_steps=rng.choice([None, None, 2, 5]),
        old=old,
        has_own_seeds=rng.random() < 0.3,
        latency_ms=rng.choice([30, 30, 200, 600]),
        linger_s=rng.choice([6.0, 1000.0]),
        again=tuple(again) if rng.random() < 0.2 else (),
        thin="".join(sorted(rng.sample(names, rng.randint(1, len(names))))) if rng.random() < 0.4 else "",
        frame_s=rng.choice([0.3, 0.6, 1.2]),
    )
    if history.thin or rng.random() < 0.5:
        return history
    return history._replace(bodies=tuple(rng.choice([0, 0, 0, 1, 2]) for _ in names))


def draw_attempts(seed: int) -> History:
    """The history of this seed with aborts in place of a second training: of all sites or some, at once or one by one."""
    history, rng = draw(seed), random.Random(f"attempts {seed}")
    num_rounds = max(site.num_steps * site.step_s for site in history.sites) / ROUND_S
    aborts: list[Abort] = []
    at = 0.0
    for _ in range(rng.choice([1, 1, 2])):
        at += rng.uniform(0.5, 0.5 + 0.7 * num_rounds)
        names = rng.sample(
            history.names, rng.choice([len(history.sites), rng.randint(1, len(history.sites))])
        )
        gap, resuming, changing = (
            rng.choice([0, 0, 0.3, 2]),
            rng.choice([0, 0, 0.5, 1]),
            rng.choice([0, 0.5, 1]),
        )
        for name in names:
            length = round(rng.uniform(0.1, rng.choice([1, 4, 10])), 1)
            chances = resuming, changing, 0.3
            aborts.append(Abort(name, round(at, 1), length, *(rng.random() < chance for chance in chances)))
            at += rng.uniform(0, gap)
        at = max(abort.at + abort.length for abort in aborts)
    history = history._replace(again=(), aborts=tuple(aborts))
    return history if rng.random() < 0.2 else history._replace(old="")


def draw_global_attempts(seed: int) -> History:
    """The same with a global model. More of its aborts are stops, since only these give an attempt up."""
    history, rng = draw_attempts(seed), random.Random(f"global {seed}")
    stopping = rng.choice([0, 0.5, 1, 1])
    aborts = tuple(each._replace(is_gentle=rng.random() < stopping) for each in history.aborts)
    sites = tuple(each._replace(num_steps=min(each.num_steps, 30)) for each in history.sites)
    return History(
        sites,
        graph=history.graph,
        wait_s=history.wait_s,
        interval_steps=2,
        aborts=aborts,
        has_global_model=True,
    )


def _ratios(rng: random.Random, number: int) -> list[float]:
    """From 1 to 10. Often, both ends are among them."""
    largest = rng.choice([1, 3, 10, 10])
    return rng.sample([1, largest, *(largest ** rng.random() for _ in range(number - 2))], number)


def _episode(
    rng: random.Random, names: str, num_rounds: float, wait_rounds: float, earlier: list[Fault]
) -> list[Fault]:
    """Some last about as long as a wait, or begin as one runs out, which is when the sites change their minds."""
    weights = {"late": 5, "kill": 5, "requeue": 2, "all": 1, "cut": 4, "link": 2, "hole": 1, "flap": 1}
    weights["leave"] = 3 * all(each.kind != "leave" for each in earlier)
    (kind,) = rng.choices([*weights], [*weights.values()])
    at = rng.uniform(0, 1.2 * num_rounds)
    if earlier and rng.random() < 0.5:
        other = rng.choice(earlier)
        at = other.at + rng.choice([other.length, wait_rounds]) + rng.uniform(-1, 1)
    at = round(max(0, at), 1)
    length = round(wait_rounds * rng.uniform(*rng.choice([(0.02, 0.7), (0.8, 1.2), (1.2, 3)])), 1)
    one, another = rng.sample(names, 2)
    if kind == "all":
        return [Fault("kill", name, at, round(rng.uniform(0.1, length), 1)) for name in names]
    if kind == "late":
        return [Fault("kill", one, 0, length)]
    side = "".join(sorted(rng.sample(names, rng.randint(1, len(names) // 2))))
    sites = one + another if kind == "link" else side if kind in CUTS else one
    return [Fault(kind, sites, at, 0 if kind == "leave" else length)]

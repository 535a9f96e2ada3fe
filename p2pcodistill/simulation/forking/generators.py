"""The random generators that a template's imports have seeded from the system's entropy. Each fork has to seed them anew,
or all would draw the same "random" names and augmentations. Those with a fixed seed stay, as in a fresh interpreter."""

from __future__ import annotations

import contextlib
import gc
import random
import secrets
import sys
from collections.abc import Iterator
from typing import Any


class UnseededGenerators:
    """Those of `random` and of NumPy. A new `torch.Generator` has a fixed seed."""

    def __init__(self) -> None:
        self._of_python: dict[int, random.Random] = {}
        self._of_numpy: list[Any] = []

    @contextlib.contextmanager
    def collecting(self) -> Iterator[None]:
        """Find the generators that are made in this context. NumPy must not have been imported before."""
        seed, randbits, entropies = random.Random.seed, secrets.randbits, set[int]()
        is_collecting = True

        def noting_seed(generator: random.Random, a: Any = None, version: int = 2) -> None:
            self._of_python.pop(id(generator), None)
            if a is None:
                self._of_python[id(generator)] = generator
            seed(generator, a, version)

        def noting_randbits(num_bits: int) -> int:
            entropy = randbits(num_bits)
            if is_collecting:  # NumPy keeps its reference to this function
                entropies.add(entropy)
            return entropy

        random.Random.seed, secrets.randbits = noting_seed, noting_randbits  # type: ignore[assignment]
        try:
            yield
        finally:
            random.Random.seed, secrets.randbits, is_collecting = seed, randbits, False  # type: ignore[method-assign]
        if (numpy_random := sys.modules.get("numpy.random")) is not None:
            found = (each for each in gc.get_objects() if numpy_random.BitGenerator in type(each).__mro__)
            seeds = ((each, getattr(each.seed_seq, "entropy", None)) for each in found)
            self._of_numpy = [
                each for each, entropy in seeds if isinstance(entropy, int) and entropy in entropies
            ]

    def renew(self) -> None:
        """In a fork. The module `random` reseeds its own generator."""
        for generator in self._of_python.values():
            generator.seed()
        for bits in self._of_numpy:
            bits.__setstate__(type(bits)().__getstate__())

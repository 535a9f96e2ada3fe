"""The events of the members' kept weights, and of the consensus model."""

from __future__ import annotations

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.words import named, printable


class ConsensusSaved(Event, name="consensus-saved"):
    """The file at `path` holds the plain mean of the weights that the `members` have kept."""

    digest: str
    members: list[str]
    missing: list[str]
    """The members that train, and whose weights it does not hold."""
    path: str
    left_out: str = ""
    """In words: the tensors that have changed at this site, and that it lacks. It is tested with the site's own."""

    @property
    def in_words(self) -> str:
        """What follows the site's name."""
        lacking = f", without {', '.join(map(named, self.missing))}" if self.missing else ""
        told = (
            f"the consensus model {self.digest} is in {self.path}: the mean of "
            f"{', '.join(map(named, self.members))}{lacking}"
        )
        told += f"; it lacks {self.left_out}, and is tested with this site's own" if self.left_out else ""
        return printable(told, max_characters=4000)


class KeptWeightsAwaited(Event, name="kept-weights-awaited"):
    """The site has done its own part, and waits for the weights that these `members` keep; for nobody if there are none."""

    members: list[str]

    @property
    def in_words(self) -> str:
        """What follows the site's name."""
        return printable(
            f"waits for the final weights of {', '.join(map(named, self.members))}", max_characters=4000
        )

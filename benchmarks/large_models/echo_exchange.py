"""A member of a global model with real frames and no node, whose other member repeats its frames; and its memory."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.core.checkpoint.manifest import FramePart
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.group.exchange import RankExchange
from p2pcodistill.core.group.link_messages import FrameOffered, FrameReady, FrameTaken
from p2pcodistill.core.group.receiving import FrameReceiver
from p2pcodistill.core.group.sending import FrameSender


class EchoExchange(RankExchange):
    """Keeps the site's frames in `folder`, and offers them under its name and those of the `others`. It goes on from an
    earlier `chain`."""

    def __init__(
        self, folder: Path, rank: int, chain: Sequence[ChainFile], others: Sequence[str] = ("other",)
    ) -> None:
        self.others = others
        self._kind: dict[str, Any] = {}
        self._complete: tuple[ChainFile, ...] = ()
        self._offered: dict[str, tuple[ChainFile, ...]] = {}
        self.folder = self._frames = folder
        self.chain, self._incarnation = [*chain], 2 if chain else 1
        sender = None if rank else FrameSender(folder, FramesConfig(), self._store)
        if (
            sender is not None
        ):  # `large_exchange` also runs 0.3.0, whose global model does not say this itself
            vars(sender)["_is_passed_on"] = True
        super().__init__(sender, FrameReceiver(folder, 1 << 36, None), time.monotonic)
        if chain and not rank:
            self._offer()

    def _store(self, message: object) -> None:
        if isinstance(message, FrameReady) and message.codec.startswith("(checkpoint)"):
            Path(message.path).unlink()
            self.obey(FrameTaken(message.step, message.base_step, accepted=True))
        elif isinstance(message, FrameReady):
            self._kind = {"is_log": True} if " log=" in message.codec else {}  # earlier releases have no logs
            path = Path(message.path).rename(self._frames / f"{self._incarnation}-{message.step}.frame")
            earlier = [] if message.base_step is None else self.chain
            self.chain = [*earlier, ChainFile(self._incarnation, message.step, path.name)]
            self.obey(FrameTaken(message.step, message.base_step, accepted=True))
            if FramePart.FRAGMENT not in message.codec.split():
                self._offer()

    def _offer(self) -> None:
        self._complete = tuple(self.chain)
        for name in ("site", *self.others):
            self.offer(name)

    def offer(self, name: str) -> None:
        """Offer the site's newest version under this `name`, once. A second offer would count as a repair, and be read
        again."""
        if (chain := self._complete) != self._offered.get(name, ()):
            self._offered[name] = chain
            self.obey(
                FrameOffered(
                    CheckpointOffer(name, *chain[-1].version, str(self._frames), chain, **self._kind)
                )
            )


def anonymous_bytes(pid: int) -> int:
    """The memory of a process without mapped files, which the kernel can drop; 0 if it has ended."""
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("RssAnon:"):
                return 1024 * int(line.split()[1])
    return 0

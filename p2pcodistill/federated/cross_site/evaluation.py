"""The ranks' side of `cross_site`:

    offer the kept model, wait for the members' weights, save the consensus, test each of these models

Other weights are loaded into the script's own module, one model after the other.
Only rank 0 touches files.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path

import torch

from p2pcodistill.core.checkpoint.init_similarity import InitSimilarity
from p2pcodistill.core.checkpoint.initial_weights import init_similarity_of
from p2pcodistill.core.checkpoint.snapshot import Schema
from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.core.codistill.write_retries import WriteRetries
from p2pcodistill.core.distributed.full_tensors import LazyFullTensor
from p2pcodistill.core.files.atomic import sync
from p2pcodistill.core.models.copying import copy_into
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.words import some_of
from p2pcodistill.errors import MalformedError, NonFiniteError, RefusedError, SchemaMismatchError
from p2pcodistill.federated.cross_site.change import rebuild, save_with_change
from p2pcodistill.federated.cross_site.consensus import save_consensus, with_common_start
from p2pcodistill.federated.cross_site.events import ConsensusSaved, KeptWeightsAwaited
from p2pcodistill.federated.cross_site.folder import (
    Arrivals,
    CrossSiteFolder,
    CrossSiteSpec,
    Guess,
    KeptFile,
    Offer,
    read_note,
    write_note,
)
from p2pcodistill.federated.global_model.checkpoints.store import digest_of_file
from p2pcodistill.results import weights
from p2pcodistill.results.events import CONSENSUS, GLOBAL, MEMBER
from p2pcodistill.results.testing import DIVERGED, Tester
from p2pcodistill.results.weights import WeightsFile, WeightsHeader
from p2pcodistill.results.writing import retire

_NOT_ARRIVED = (
    "its weights have not come: it lacks --cross-site, has stopped, or is only linked through such members"
)


class CrossSite:
    """The ranks' side of `cross_site` at `site`. `unlike` are instances of the other architectures that it knows. All ranks
    make the same calls."""

    def __init__(
        self,
        site: str,
        spec: CrossSiteSpec,
        context: Context,
        attempt: TrainingAttempt,
        tester: Tester,
        retries: WriteRetries,
        unlike: Sequence[ModelPart] = (),
    ) -> None:
        self._site, self._spec, self._context, self._tester = site, spec, context, tester
        self._part, self._ranks, self._attempt = context.teachers.student, context.ranks, attempt
        self._architectures, self._retries = [self._part, *unlike], retries
        self._folder = CrossSiteFolder(spec.run_folder)
        self.only_tests = site not in spec.members
        offer = None if self._ranks.rank else read_note(self._folder.offer, Offer)
        self._offered_step = None if offer is None else offer.step
        self._has_diverged: dict[str, bool] = {}  # by the hash of a member's file

    def _open(self, member: str, file_hash: str) -> WeightsFile:
        """Raises MalformedError. A damaged file is removed, so that the node no longer serves it."""
        path = self._folder.file_of(member, file_hash)
        with contextlib.suppress(OSError):
            if digest_of_file(path) != file_hash:
                path.unlink()
        return WeightsFile(path)

    # --- the site's own weights --------------------------------------------------------------------------------------

    def _offered_digest(self, step: int) -> str | None:
        """On rank 0: that of the weights which an interrupted ending has sent after this step."""
        offer = None if self._ranks.rank else read_note(self._folder.offer, Offer)
        with contextlib.suppress(RefusedError):
            if offer is not None and offer.step == step:
                return self._open(self._site, offer.hash).header.digest
        return None

    def recall(self, step: int, before: Callable[[], None]) -> bool:
        """Load the weights that an interrupted ending of this attempt has kept after this step, since the members may have
        tested them and taken their mean. Returns whether there are any, and only then calls `before`."""
        whole, file = self._part.with_local(), None
        schema = whole.schema()
        with contextlib.suppress(RefusedError):
            is_own = self._attempt.has_made() or self._attempt.repeats_last
            if is_own and (digest := self._offered_digest(step)) is not None:
                kept = WeightsFile(self._folder.kept)
                schema.check(kept.schema)
                file = kept if kept.header.digest == digest else None
        if not self._ranks.broadcast_object(file is not None):
            return False
        before()
        weights.load(whole, file, self._ranks)
        self._context.warn(
            "the ending was interrupted, so the site ends with the weights that it had already sent to the members. A "
            "training on other data needs a run of its own"
        )
        return True

    def offer(self, header: WeightsHeader, step: int) -> None:
        """Save the kept model, and have the node send what may travel of it."""
        is_for_nobody = header.is_global and not self._spec.has_testing_members
        if is_for_nobody or self._ranks.broadcast_object(self._offered_digest(step) == header.digest):
            return
        whole, folder = self._part.with_local(), self._folder
        of_whole, of_part = whole.schema(), self._part.schema()
        staged, staged_change = folder.path / "offered.safetensors", folder.path / "offered.change"
        try:
            with whole.gathered(self._ranks) as tensors:
                if tensors is not None:
                    sent, told = self._retries(
                        folder.kept, lambda: self._keep(tensors, of_whole, of_part, header)
                    )
                    self._retries(staged, lambda: self._send(sent, told, step, staged, staged_change))
        except (OSError, MalformedError) as error:
            self._context.warn(
                f"this site takes no part in cross_site, as it cannot save its weights: {error}"
            )
            self._withdraw()
            for path in (folder.kept, staged, staged_change):  # the result may need their room
                with contextlib.suppress(OSError):
                    path.unlink()

    def _keep(
        self, tensors: dict[str, LazyFullTensor], of_whole: Schema, of_part: Schema, header: WeightsHeader
    ) -> tuple[dict[str, LazyFullTensor], WeightsHeader]:
        """Save the `tensors`. Returns those of that file which may travel, and their header."""
        if not header.has_diverged:
            checked = {*header.averaged} & of_part.tensors.keys()
            tensors = {name: each.finite(name) if name in checked else each for name, each in tensors.items()}
            with contextlib.suppress(NonFiniteError):
                weights.save(*_described(of_whole, tensors, header), self._folder.kept)
                return _described(of_part, weights.WeightsFile(self._folder.kept).tensors, header)
        self._context.warn(
            "this site's weights are not all finite, so they are not sent, and not in the consensus model"
        )
        return {}, WeightsHeader(digest=header.digest, has_diverged=True)

    def _send(
        self,
        sent: dict[str, LazyFullTensor],
        header: WeightsHeader,
        step: int,
        staged: Path,
        staged_change: Path,
    ) -> None:
        start, change = self._context.link and self._context.link.start_frame, None
        # The weights minus their change would give the start away.
        if (
            start
            and self._context.config.shares_start
            and save_with_change(sent, header, start, self._part.parameters(), staged, staged_change)
        ):
            change = self._file(staged_change, step)
        else:
            weights.save(sent, header, staged)
        file = self._file(staged, step)
        write_note(self._folder.offer, Offer(**file.model_dump(), change=change))
        self._offered_step = step
        self._folder.remove_others(self._site, file, change)

    def _file(self, staged: Path, step: int) -> KeptFile:
        """Put a file of this site among the members'."""
        sync(staged)
        file = KeptFile(hash=digest_of_file(staged), num_bytes=staged.stat().st_size, step=step)
        staged.replace(self._folder.file_of(self._site, file.hash, staged.suffix[1:]))
        return file

    def note_update(self, step: int) -> None:
        """A site will keep other weights than it has offered, unless this update only repeats one that has led to them."""
        if self._offered_step is not None and (step > self._offered_step or not self._attempt.repeats_last):
            self._withdraw()

    def _withdraw(self) -> None:
        self._offered_step = None
        with contextlib.suppress(OSError):
            self._folder.offer.unlink()

    # --- the members' weights ----------------------------------------------------------------------------------------

    def diverged(self) -> list[str]:
        """On rank 0: the members that have ended without any weights to send."""
        arrivals = None if self._ranks.rank else read_note(self._folder.arrivals, Arrivals)
        hashes = arrivals.hashes if arrivals else {}
        for name, file_hash in hashes.items():
            if file_hash not in self._has_diverged:
                with contextlib.suppress(RefusedError):
                    file = WeightsFile(self._folder.file_of(name, file_hash))
                    self._has_diverged[file_hash] = file.header.has_diverged
        return [name for name in hashes if self._has_diverged.get(hashes[name])]

    def evaluate(self, changed: Collection[str] = (), *, expects_consensus: bool) -> Iterator[None]:
        """Yields while the members' weights are awaited. Then saves the consensus, and tests all models. Of the
        site's `changed` tensors, those are named that the consensus lacks."""
        offer = None if self._ranks.rank else read_note(self._folder.offer, Offer)
        if not (self.only_tests or self._ranks.broadcast_object(offer is not None)):
            return
        told: tuple[str, ...] = ()
        while True:
            arrivals = None if self._ranks.rank else read_note(self._folder.arrivals, Arrivals)
            if arrivals and offer and arrivals.hashes.get(self._site) != offer.hash:
                arrivals = None  # the node has yet to see the offer
            for member, hashes in arrivals.changes.items() if arrivals else ():
                self._rebuild(member, *hashes)
            if arrivals and arrivals.awaited != told:
                self._context.report(KeptWeightsAwaited([*(told := arrivals.awaited)]))
            if self._ranks.broadcast_object(arrivals is not None and not arrivals.awaited):
                break
            yield
        files, places, reasons = self._sort(arrivals.hashes if arrivals else {})
        places = self._ranks.broadcast_object(places)
        if of_global := self._ranks.broadcast_object(
            [name for name in files if files[name].header.is_global]
        ):
            self._score(GLOBAL, "", files.get(of_global[0]), self._part)
            return
        link = self._context.link
        near = init_similarity_of(self._part.read()) if link is None else link.start.near
        like = {name: file for name, file in files.items() if not places[name]}
        consensus = None
        if not self._ranks.rank:
            consensus = self._save_consensus(like, near, changed, is_expected=expects_consensus)
        if self._ranks.broadcast_object(consensus is not None):
            if self.only_tests:
                self._check_constants(consensus, files)
            self._score(CONSENSUS, "", consensus, self._part)
        for name in self._spec.members:
            if name != self._site and name in places:
                yield  # the node hears a sign of life, and may ask to stop
                self._score(MEMBER, name, files.get(name), self._architectures[places[name]])
            elif name != self._site:
                self._tester.skip(MEMBER, name, reasons.get(name, _NOT_ARRIVED))

    def _rebuild(self, member: str, file_hash: str, change_hash: str) -> None:
        """Once: make what can be made of a member's change. The node fetches the rest, which is all if anything fails."""
        path = self._folder.file_of(member, file_hash)
        guess, note, pieces = path.with_suffix(".guess"), path.with_suffix(".json"), []
        if note.exists():
            return
        with contextlib.suppress(RefusedError, OSError):
            if start := self._context.link and self._context.link.start_frame:
                pieces = rebuild(self._folder.file_of(member, change_hash, "change"), start, guess)
                if digest_of_file(guess) == file_hash:
                    guess.replace(path)
        with contextlib.suppress(OSError):
            write_note(note, Guess(pieces=tuple(pieces)))

    def _sort(self, hashes: dict[str, str]) -> tuple[dict[str, WeightsFile], dict[str, int], dict[str, str]]:
        """By member: the usable files, which of the architectures each fits, and why the other files are of no use."""
        schemas = [part.schema() for part in self._architectures]
        files, places, reasons = {}, {}, dict[str, str]()
        for name, file_hash in sorted(hashes.items()):
            try:
                file = self._open(name, file_hash)
                if file.header.has_diverged:
                    raise NonFiniteError(DIVERGED)
                place = _place_among(schemas, file.schema)  # first: PyTorch cannot compute in every type
                # A kernel that asserts on NaN would end all work on this GPU. Constants may be infinite by design.
                learnt = {*file.header.averaged}.union(*(part.parameters() for part in self._architectures))
                if not all(
                    each.is_finite()
                    if key in learnt
                    else not any(piece.isnan().any() for piece in each.pieces())
                    for key, each in file.tensors.items()
                ):
                    raise NonFiniteError(DIVERGED)
            except RefusedError as error:
                reasons[name] = str(error)
            else:
                files[name], places[name] = file, place
        return files, places, reasons

    def _save_consensus(
        self,
        files: dict[str, WeightsFile],
        near: InitSimilarity,
        changed: Collection[str],
        *,
        is_expected: bool,
    ) -> WeightsFile | None:
        members, path = with_common_start(files, near), self._folder.consensus
        try:
            if len(members) < 2:
                retire(path)  # that of a shorter run
                if is_expected:
                    self._context.warn(
                        "there is no consensus model: no other model has come that was averaged from this start"
                    )
                return None
            consensus = self._retries(
                path, lambda: save_consensus({name: files[name] for name in members}, path)
            )
        except (OSError, MalformedError) as error:
            self._context.warn(f"there is no consensus model: {error}")
            return None
        if self._site not in members and self._site in files and files[self._site].header.averaged:
            self._context.warn(
                f"this site is left out of the consensus model, as it has another start than {members[0]}: make the "
                "model with the same seed or pretrained weights"
            )
        missing = [name for name in self._spec.members if name not in members]
        left_out = some_of({*changed} - {*consensus.names}, 8)
        self._context.report(ConsensusSaved(consensus.header.digest, members, missing, str(path), left_out))
        return consensus

    def _check_constants(self, consensus: WeightsFile | None, files: dict[str, WeightsFile]) -> None:
        """A site that only tests has shared no start, so its frozen layers may be others than the consensus needs."""
        parameters = self._part.parameters()
        members = [files[member] for member in consensus.header.members] if consensus else []
        with self._part.gathered(self._ranks) as tensors:
            other = [
                name
                for name, own in (tensors or {}).items()
                if consensus is not None
                and name in parameters
                and name not in consensus.tensors
                and not any(_are_close(own, file.tensors[name]) for file in members)
            ]
        if other:
            self._context.warn(
                f"the consensus is tested with this site's {other[0]!r}, which no member has trained, and which differs "
                "from theirs: make the model with their seed or pretrained weights"
            )

    def _score(self, kind: str, owner: str, file: WeightsFile | None, part: ModelPart) -> None:
        digest = self._ranks.broadcast_object(file and file.header.digest)
        load = functools.partial(weights.load, part, file, self._ranks)
        if part is self._part:
            self._tester.score(kind, owner, digest, part, load)
            return
        device = next(part.module.parameters()).device

        def load_unlike() -> None:
            part.module.to(self._context.teachers.device)
            own = self._part.with_local().state()
            copy_into(part.module.state_dict(), {name: own[name] for name in part.local & own.keys()})
            load()

        self._tester.score(kind, owner, digest, part, load_unlike)
        part.module.to(device)


def _place_among(schemas: Sequence[Schema], found: Schema) -> int:
    """The first that fits. Raises the SchemaMismatchError of the first one if none does."""
    errors = []
    for place, schema in enumerate(schemas):
        try:
            schema.check(found)
        except SchemaMismatchError as error:
            errors.append(error)
        else:
            return place
    raise errors[0]


def _are_close(one: LazyFullTensor, other: LazyFullTensor) -> bool:
    return all(torch.allclose(a, b, 1e-3, 1e-6) for a, b in zip(one.pieces(), other.pieces(), strict=True))


def _described(
    schema: Schema, tensors: dict[str, LazyFullTensor], header: WeightsHeader
) -> tuple[dict[str, LazyFullTensor], WeightsHeader]:
    """Those of the `tensors` that belong to `schema`, and `header` with the rest of that."""
    update = {
        "marks": tuple(name for name in schema.tensors if name not in tensors),
        "aliases": dict(schema.aliases),
        "base_tag": schema.base_tag.to_bytes().hex() if schema.base_tag else "",
    }
    held = {name: tensors[name] for name in schema.tensors if name in tensors}
    return held, header.model_copy(update=update)

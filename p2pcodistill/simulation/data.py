"""The data of a scenario: what each site trains on, and what all sites are evaluated on.

Text is split once, into files in the run folder, so that the folder is complete. Other data stays where it is, and each site
is told which part to use.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.simulation.arms.kinds import POOLED_SITE
from p2pcodistill.simulation.scenario.arms import ArmConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scenario.search import trial_arms
from p2pcodistill.training.data.entries import distinct_entries
from p2pcodistill.training.tasks.language_model.site_text import (
    comes_from_hub,
    load_held_out,
    load_unlabelled,
    require_enough_text,
    require_held_out,
    split_corpus,
)
from p2pcodistill.training.tasks.language_model.text import Documents, join_documents, split_documents
from p2pcodistill.training.tasks.language_model.vocabulary import (
    ByteVocabulary,
    Vocabulary,
    parse_vocabulary,
    read_vocabulary_file,
)
from p2pcodistill.training.tasks.language_model.vocabulary_training import train_word_pieces
from p2pcodistill.training.tasks.preflight import require_data

_DATA_FOLDER = "data"
_HELD_OUT_FILE = "held-out.txt"
_VOCABULARY_FILE = "vocabulary.json"
_UNLABELLED_FILE = "unlabelled.txt"


@dataclass(frozen=True, slots=True)
class ScenarioText:
    """The held-out text, and the text that each site trains on."""

    held_out_documents: Documents
    shard_documents: dict[str, Documents]
    vocabulary: bytes | None = None
    """The vocabulary file of all sites; None: they use bytes."""
    unlabelled_documents: Documents = ()
    """A share of the text on which sites distil without using its labels, if there is one."""

    @property
    def held_out(self) -> bytes:
        """Contents of the held-out file."""
        return join_documents(self.held_out_documents)

    @property
    def shards(self) -> dict[str, bytes]:
        """Contents of each site's file."""
        return {name: join_documents(documents) for name, documents in self.shard_documents.items()}

    def write(self, folder: Path) -> None:
        """Write all of it into the run folder `folder`, unless that has its text already."""
        if (folder / _DATA_FOLDER).exists():
            return
        (folder / _DATA_FOLDER).mkdir()
        for name, content in self._files().items():
            (folder / _DATA_FOLDER / name).write_bytes(content)

    def is_in(self, folder: Path) -> bool:
        """Whether this is the text of the run folder `folder`."""
        found, files = folder / _DATA_FOLDER, self._files()
        paths = [found / name for name in {*files, _VOCABULARY_FILE}]
        return {path.name: path.read_bytes() for path in paths if path.exists()} == files

    def _files(self) -> dict[str, bytes]:
        files = {_HELD_OUT_FILE: self.held_out} | {
            f"{name}.txt": shard for name, shard in self.shards.items()
        }
        if self.vocabulary is not None:
            files[_VOCABULARY_FILE] = self.vocabulary
        if self.unlabelled_documents:
            files[_UNLABELLED_FILE] = join_documents(self.unlabelled_documents)
        return files


def evaluation_files(folder: Path) -> list[Path]:
    """The files that determine the evaluation of a run on text: held-out text, and the vocabulary if there is one."""
    paths = [folder / _DATA_FOLDER / name for name in (_HELD_OUT_FILE, _VOCABULARY_FILE)]
    return [path for path in paths if path.exists()]


def prepare_data(scenario: ScenarioConfig) -> ScenarioText | None:
    """Check the data of `simulation.scenario.model`, and split text, deterministically. None: there is no text, and
    other data stays where it is. Raises DataError if some is missing or too small."""
    if scenario.synthetic is not None or scenario.has_script:
        return None
    if isinstance(scenario.task, LanguageModelConfig):
        return split_scenario_text(scenario, scenario.task)
    for data in {site.data or scenario.data.paths for site in scenario.sites}:
        task = scenario.task.model_copy(update={"data": data, "held_out": scenario.data.held_out})
        require_data(task, batch_size=scenario.training.batch_size, num_ranks=scenario.group.num_ranks)
    return None


def task_of_site(scenario: ScenarioConfig, shards: Sequence[str], folder: Path, up: Path) -> TaskConfig:
    """The task of a site that trains on the data of the sites `shards`.

    `folder` is the run folder, and `up` its path relative to the folder of the site's file.
    """
    if isinstance(scenario.task, LanguageModelConfig):
        written, data = folder / _DATA_FOLDER, up / _DATA_FOLDER
        has_unlabelled = scenario.data.unlabelled and scenario.task.unlabelled_batch_size is not None
        return scenario.task.model_copy(
            update={
                "data": tuple(data / f"{shard}.txt" for shard in shards),
                "held_out": (data / _HELD_OUT_FILE,),
                "max_held_out_bytes": (written / _HELD_OUT_FILE).stat().st_size,
                "vocabulary": data / _VOCABULARY_FILE if (written / _VOCABULARY_FILE).exists() else None,
                "unlabelled": (data / _UNLABELLED_FILE,) if has_unlabelled else scenario.task.unlabelled,
            }
        )
    sites = {site.name: site for site in scenario.sites}
    if scenario.sites[0].data:
        own = distinct_entries(path for shard in shards for path in sites[shard].data)
        return scenario.task.model_copy(update={"data": tuple(own), "held_out": scenario.data.held_out})
    return scenario.task.model_copy(
        update={
            "data": scenario.data.paths,
            "held_out": scenario.data.held_out,
            "shards": tuple(sorted(scenario.site_names.index(shard) for shard in shards)),
            "num_shards": len(sites),
        }
    )


def split_scenario_text(scenario: ScenarioConfig, task: LanguageModelConfig) -> ScenarioText:
    """Split the text of `simulation.scenario.model`, deterministically: the common text once, or else each site's own.

    Raises DataError if text is missing or too short to train on, and ConfigError if unlabelled text is missing.
    """
    _require_unlabelled(scenario)
    names, data = scenario.site_names, scenario.data
    max_kept_bytes = 0 if data.held_out else data.max_held_out_bytes
    has_pieces = data.vocabulary_size is not None or task.has_documents
    if scenario.sites[0].data:
        # Every site contributes equally to the held-out text, so that no site is evaluated only on its own kind of text.
        splits = [
            split_corpus(
                site.data,
                task,
                num_shards=1,
                max_shard_bytes=data.max_bytes_per_site,
                max_held_out_bytes=-(-max_kept_bytes // len(names)),
            )
            for site in scenario.sites
        ]
        held_out = tuple(
            document for split in splits for document in _well_formed(split.held_out_documents, has_pieces)
        )
        shards = tuple(split.shard_documents[0] for split in splits)
    else:
        split = split_corpus(
            data.paths,
            task,
            num_shards=len(names) + (1 if data.unlabelled else 0),
            max_shard_bytes=data.max_bytes_per_site,
            max_held_out_bytes=max_kept_bytes,
            shard_by=data.shard_by,
        )
        held_out, shards = split.held_out_documents, split.shard_documents
    if data.held_out:
        given = {"held_out": data.held_out, "max_held_out_bytes": data.max_held_out_bytes}
        held_out = load_held_out(task.model_copy(update=given))
    shards = tuple(_well_formed(shard, has_pieces) for shard in shards)
    text = ScenarioText(
        _well_formed(held_out, has_pieces),
        dict(zip(names, shards, strict=False)),
        _vocabulary_file(scenario, task, shards[: len(names)]),
        shards[-1] if data.unlabelled else (),
    )
    _require_enough(scenario, task, text)
    return text


def _require_unlabelled(scenario: ScenarioConfig) -> None:
    """Raise ConfigError if an arm distils on unlabelled text, but there is none."""
    if scenario.data.unlabelled and scenario.sites[0].data:
        raise ConfigError(
            "data.unlabelled needs common text to split, but each site lists its own: set task.unlabelled instead"
        )
    for arm in _arms_and_trials(scenario):
        task = scenario.of_arm(arm).task
        if not isinstance(task, LanguageModelConfig) or task.unlabelled_batch_size is None:
            continue
        if not task.unlabelled and not scenario.data.unlabelled:
            raise ConfigError(
                f"the arm {arm.name!r} has task.unlabelled_batch_size, but no unlabelled text: set data.unlabelled = true"
            )


def _vocabulary_file(
    scenario: ScenarioConfig, task: LanguageModelConfig, shards: Sequence[Documents]
) -> bytes | None:
    if scenario.data.vocabulary_size is not None:
        return train_word_pieces(itertools.chain(*shards), scenario.data.vocabulary_size)
    return None if task.vocabulary is None else read_vocabulary_file(task.vocabulary)


def _require_enough(scenario: ScenarioConfig, task: LanguageModelConfig, text: ScenarioText) -> None:
    """Raise DataError if there is too little text for the batch size and window of an arm."""
    vocabulary: Vocabulary = ByteVocabulary()
    if text.vocabulary is not None:
        vocabulary = parse_vocabulary(text.vocabulary, str(task.vocabulary))

    def num_tokens(documents: Sequence[bytes]) -> int:
        return len(vocabulary.encode_documents(documents))

    @functools.cache
    def num_unlabelled(paths: tuple[Path, ...]) -> int:
        """Tokens in these files, or in the share that was set aside if there are none."""
        if not paths:
            return num_tokens(text.unlabelled_documents)
        return num_tokens(load_unlabelled(task.model_copy(update={"unlabelled": paths})))

    require_held_out(num_tokens(text.held_out_documents), task)
    num_tokens_of = {name: num_tokens(shard) for name, shard in text.shard_documents.items()}
    sites = {site.name: site for site in scenario.sites}
    for arm in _arms_and_trials(scenario):
        of_arm = scenario.of_arm(arm)
        own = of_arm.task
        assert isinstance(own, LanguageModelConfig), "all arms have the same task"
        if text.vocabulary is not None:
            own = own.model_copy(update={"vocabulary": Path(_VOCABULARY_FILE)})
        batch_size, num_ranks = of_arm.training.batch_size, scenario.group.num_ranks
        if arm.of_kind.module is None:
            batch_size *= arm.num_workers or 1
        else:  # several workers at one site share its data, as ranks do
            num_ranks = scenario.num_streams_of(arm)
        for site, shards in _readers(scenario, arm):
            of_sites = [path for shard in shards for path in sites[shard].data]
            try:
                require_enough_text(
                    sum(num_tokens_of[shard] for shard in shards),
                    of_sites or scenario.data.paths,
                    own,
                    batch_size=batch_size,
                    num_ranks=num_ranks,
                )
            except DataError as error:
                raise DataError(f"the arm {arm.name!r}, the site {site}: {error}") from None
        try:
            if (paths := _unlabelled_of(own, text)) is not None:
                require_enough_text(
                    num_unlabelled(paths),
                    paths,
                    own,
                    batch_size=own.unlabelled_batch_size or batch_size,
                    num_ranks=num_ranks,
                )
        except DataError as error:
            raise DataError(f"the arm {arm.name!r}, text without labels: {error}") from None


def _unlabelled_of(task: LanguageModelConfig, text: ScenarioText) -> tuple[Path, ...] | None:
    """The files that an arm distils on; () for the share that was set aside, None if there is nothing to check."""
    if text.unlabelled_documents and task.unlabelled_batch_size is not None:
        return ()
    return task.unlabelled if task.unlabelled and not comes_from_hub(task.unlabelled) else None


def _arms_and_trials(scenario: ScenarioConfig) -> list[ArmConfig]:
    """The arms, and the trials of a search."""
    trials = trial_arms(scenario.search, scenario.arms) if scenario.search is not None else {}
    return [*scenario.arms, *(tried for tried, _, _ in trials.values())]


def _readers(scenario: ScenarioConfig, arm: ArmConfig) -> list[tuple[str, tuple[str, ...]]]:
    """Each site that reads data in this arm, with the sites whose data it reads."""
    if arm.of_kind.module is None and arm.of_kind.sites == "one":
        return [(POOLED_SITE, scenario.pool_of(arm))]
    names = scenario.sites_of(arm)[: arm.num_members]
    if arm.of_kind.module is not None:
        names = names[: arm.num_workers]
    return [(name, scenario.shards_of(arm, name)) for name in names]


def _well_formed(documents: Documents, has_pieces: bool) -> Documents:
    """The documents as valid UTF-8 that ends with a newline, and is no longer than before, so that reading the file back
    yields the same bytes.

    Only word pieces have a token for the end of a document, so for bytes all documents are joined.
    """
    # Splitting a very long line may cut a character, and text that was cut at its maximum size ends within a line.
    apart = split_documents(documents) if has_pieces else (b"".join(documents),)
    texts = [document.decode(errors="ignore") for document in apart]
    if texts and not texts[-1].endswith("\n"):
        texts[-1] = texts[-1][:-1] + "\n"
    return tuple(text.encode() for text in texts)

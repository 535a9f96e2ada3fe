"""Configuration of the tasks: one strict model for each, selected by `name` in the `[task]` table of a file.

The tasks themselves are in `tasks/`.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, Self, TypeAlias

from pydantic import Discriminator, Field, FiniteFloat, Tag, model_validator

from p2pcodistill.config.strict import (
    Model,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    StrictModel,
    with_defaults,
)
from p2pcodistill.errors import ConfigError

MalformedRows: TypeAlias = Literal["error", "skip", "pad"]
"""What to do with rows that cannot be read."""


HUB_PREFIX = "hf:"
"""Marks an entry of `data` as a data set of the Hugging Face hub instead of a path; see `data/hub.py`."""


def is_hub_source(entry: Path) -> bool:
    """Whether an entry of `data` or `held_out` is a data set of the hub."""
    return str(entry).startswith(HUB_PREFIX)


def entry_in(base_folder: Path, entry: Path) -> Path:
    """The absolute path of an entry of `data` or `held_out`, relative to `base_folder`. Data sets of the hub stay the same,
    unless there is a folder of that name."""
    if not is_hub_source(entry):
        return (base_folder / entry).absolute()
    name, *rest = re.split("(?=[:#])", str(entry).removeprefix(HUB_PREFIX), maxsplit=1)
    folder = (base_folder / name).absolute()
    return Path(HUB_PREFIX + str(folder) + "".join(rest)) if name and folder.is_dir() else entry


class SharedExamplesConfig(StrictModel):
    """Examples that all sites know, on which they exchange predictions instead of weights."""

    data: tuple[Path, ...] = ()
    """Files or folders with these examples, the same at all sites; they need no labels. Empty: some of the task's data
    are set aside for this, if all sites have the same."""
    max_examples: PositiveInt = 1000
    """Use at most this many. Predicting more takes longer, so predictions are exchanged less often."""
    batch_size: NonNegativeInt = 8
    """Shared examples per step and rank, beside the site's own; 0: exchange weights all the same, for comparisons."""
    num_labelled: NonNegativeInt = 0
    """For texts: the first this many in `data` have labels, which only serve to judge the neighbours. Label 50 or more if
    these have no class in common with this site."""


class DataSource(StrictModel):
    """Where a task's examples come from; the keys that all tasks have."""

    data: tuple[Path, ...] = ()
    """Files or folders with this site's data; empty: this site's share of the data that comes with the task."""
    held_out: tuple[Path, ...] = ()
    """Files or folders to evaluate on; empty: a part of `data`, which is then not trained on."""
    shards: tuple[NonNegativeInt, ...] = ()
    """Which of the `num_shards` parts of the data this site trains on, counted from 0; empty: all parts of `data`, or this
    site's share of the data that comes with the task."""
    num_shards: PositiveInt = 1
    """Number of disjoint parts that the data is split into, with equal numbers of files or examples."""
    shared: SharedExamplesConfig | None = None
    """For classifiers: exchange predictions on examples that all sites know, and no weights; see `[task.shared]`."""

    @model_validator(mode="after")
    def _check_shards(self) -> Self:
        for shard in self.shards:
            if shard >= self.num_shards:
                last = self.num_shards - 1
                raise ConfigError(
                    f"shard {shard} does not exist: with num_shards = {self.num_shards}, the last one is {last}; raise "
                    "num_shards, or choose another shard"
                )
            if self.shards.count(shard) > 1:
                raise ConfigError(f"shard {shard} is listed twice")
        if (
            self.shared is not None
            and self.shared.num_labelled
            and not isinstance(self, TextClassificationConfig)
        ):
            raise ConfigError("task.shared.num_labelled is for text-classification: remove it")
        if self.shared is not None and self.data and not self.shards and not self.shared.data:
            raise ConfigError(
                "task.shared needs data: files with examples that all sites have, or name a shard of common data in shards"
            )
        return self

    @property
    def exchanges_predictions(self) -> bool:
        """Whether sites exchange predictions on shared examples, and no weights."""
        return self.shared is not None and self.shared.batch_size > 0

    @property
    def max_set_aside(self) -> int:
        """How many examples of the data may become shared ones, on which no site trains."""
        return 0 if self.shared is None or self.shared.data else self.shared.max_examples

    @property
    def unlabelled_data(self) -> tuple[Path, ...]:
        """Files or folders that are learnt from without their labels."""
        return () if self.shared is None else self.shared.data

    def located_in(self, base_folder: Path) -> Self:
        """This task with absolute paths, where relative ones start from `base_folder`."""
        data, held_out = (
            tuple(entry_in(base_folder, path) for path in paths) for paths in (self.data, self.held_out)
        )
        shared = self.shared and self.shared.model_copy(
            update={"data": tuple(entry_in(base_folder, path) for path in self.shared.data)}
        )
        return self.model_copy(update={"data": data, "held_out": held_out, "shared": shared})

    @property
    def starts_alike(self) -> bool:
        """Whether all sites start from the same weights, because most of them are pretrained."""
        return False

    def suggested(self) -> Mapping[str, Mapping[str, Any]]:
        """By table, values for keys that the user leaves out, where the usual defaults do not suit this task."""
        return {}

    def of_member(self, index: int, num_members: int) -> Self:
        """This task for member `index` of `num_members`, which gets its share of the data unless it lists data or shards."""
        if self.data or self.shards:
            return self
        return self.model_copy(update={"shards": (index,), "num_shards": num_members})


def _model_in(base_folder: Path, pretrained: str) -> str:
    """The absolute path of a model in a local folder, or its name on the hub."""
    folder = base_folder / pretrained
    return str(folder.absolute()) if folder.is_dir() else pretrained


def _for_fine_tuning(adapter_rank: int) -> Mapping[str, Mapping[str, Any]]:
    """Defaults for pretrained models: a short run with small steps, in which teachers are useful from the start."""
    return {
        "training": {
            "num_steps": 300,
            "batch_size": 16,
            "learning_rate": 1e-3 if adapter_rank else 5e-5,
            "learning_rate_schedule": "linear",
            "warmup_steps": 30,
            "weight_decay": 0.01,
            "decay_norms_and_biases": False,
        },
        "codistillation": {
            "burn_in_steps": 0,
            "averaging_share": 0.5,
            "weight": 0.3,  # more pulls a student towards teachers that know little of its own classes
            "exchange_interval_steps": 25 if adapter_rank else 50,
        },
    }


class LanguageModelConfig(DataSource):
    """The language-model task; by default, a byte-level LSTM."""

    name: Literal["language-model"] = "language-model"
    """A language model; without `data`, it trains on the sources of the Python standard library."""
    model: Literal["lstm", "layer-norm-lstm", "transformer", "hugging-face"] = "lstm"
    """The LSTMs, plain or with the paper's layer normalisation, carry their state from window to window; the others see one
    window at a time."""
    architecture: str | None = None
    """For `hugging-face`: a model type of the `transformers` library, such as `gpt2`, or a `config.json` file."""
    architecture_options: dict[str, Any] = Field(default_factory=dict)
    """Changes to that architecture's configuration, such as `{ n_layer = 4 }`."""
    pretrained: str | None = None
    """Fine-tune this causal language model instead: its name on the Hugging Face hub, or a folder. Its tokenizer comes with
    it."""
    revision: str = "main"
    """Branch, tag or commit of `pretrained` on the hub."""
    adapter_rank: NonNegativeInt = 8
    """Rank of the adapters (LoRA) that are trained beside the weights of `pretrained`; 0: train all weights."""
    vocabulary: Path | None = None
    """A file of word pieces, the same at all sites (see `p2pcodistill vocabulary`); none: predict bytes."""
    text_column: str = "text"
    """Column with the text in `hf:` data sets, and in CSV, TSV, JSON Lines and Parquet files."""
    unlabelled: tuple[Path, ...] = ()
    """Files or folders of text on which the student only learns to agree with its teachers, not to predict the text."""
    unlabelled_batch_size: PositiveInt | None = None
    """Documents of `unlabelled` per step and rank; none: `training.batch_size`."""
    max_data_bytes: PositiveInt | None = None
    """Train on at most this much text."""
    max_held_out_bytes: PositiveInt = 32_768
    """Evaluate on at most this much text."""
    embedding_size: PositiveInt = 64
    """Width of the LSTMs' token embeddings; those of a transformer have `hidden_size`."""
    hidden_size: PositiveInt = 256
    """Width of each layer."""
    num_layers: PositiveInt = 2
    """LSTM layers, or transformer blocks."""
    num_heads: PositiveInt = 4
    """Attention heads of each transformer block."""
    window_tokens: PositiveInt = 32
    """Tokens per document and step: how far back-propagation through time reaches, and all that a transformer sees. With
    `pretrained`, the default is 128."""

    @property
    def sees_windows(self) -> bool:
        """Whether the model sees one window at a time, and carries no state to the next."""
        return self.pretrained is not None or self.model in ("transformer", "hugging-face")

    @property
    def unlabelled_data(self) -> tuple[Path, ...]:
        """See `DataSource`."""
        return self.unlabelled

    @property
    def has_documents(self) -> bool:
        """Whether a token marks the end of a document. Bytes have none."""
        return self.pretrained is not None or self.vocabulary is not None

    @property
    def starts_alike(self) -> bool:
        """See `DataSource`."""
        return self.pretrained is not None

    def suggested(self) -> Mapping[str, Mapping[str, Any]]:
        """See `DataSource`."""
        if self.pretrained is None:
            return {}
        tables = _for_fine_tuning(self.adapter_rank)
        return {**tables, "task": {"window_tokens": 128}, "training": {**tables["training"], "batch_size": 8}}

    @model_validator(mode="after")
    def _check_pretrained(self) -> Self:
        if self.shared is not None:
            raise ConfigError(
                "shared examples are for classifiers, and this is a language model: remove task.shared"
            )
        if self.pretrained is not None:
            for key in sorted(_OF_NEW_MODELS & self.model_fields_set):
                if getattr(self, key) != type(self).model_fields[key].get_default(call_default_factory=True):
                    raise ConfigError(
                        f"{key} is for a new model, but pretrained names an existing one: remove one of them"
                    )
        elif given := sorted({"revision", "adapter_rank"} & self.model_fields_set):
            for key in given:
                if getattr(self, key) != type(self).model_fields[key].default:
                    raise ConfigError(
                        f"{key} needs pretrained: set that to the name of a model, or remove {key}"
                    )
        return self

    @model_validator(mode="after")
    def _check_model(self) -> Self:
        if self.model == "hugging-face" and self.architecture is None:
            raise ConfigError("model = 'hugging-face' needs architecture: a model type such as 'gpt2'")
        if self.model != "hugging-face" and self.architecture is not None:
            raise ConfigError(
                f"architecture is for model = 'hugging-face', not {self.model!r}: remove it, or change model"
            )
        if self.architecture_options and self.architecture is None:
            raise ConfigError("architecture_options need architecture: set it, or remove them")
        if self.model == "transformer" and self.hidden_size % self.num_heads:
            raise ConfigError(
                f"hidden_size ({self.hidden_size}) must be a multiple of num_heads ({self.num_heads})"
            )
        return self

    def located_in(self, base_folder: Path) -> Self:
        """This task with absolute paths, where relative ones start from `base_folder`."""
        located: dict[str, Any] = {
            "unlabelled": tuple(entry_in(base_folder, path) for path in self.unlabelled)
        }
        if self.vocabulary is not None:
            located["vocabulary"] = entry_in(base_folder, self.vocabulary)
        if self.architecture is not None and self.architecture.endswith(".json"):
            located["architecture"] = str(entry_in(base_folder, Path(self.architecture)))
        if self.pretrained is not None:
            located["pretrained"] = _model_in(base_folder, self.pretrained)
        return super().located_in(base_folder).model_copy(update=located)


_OF_NEW_MODELS = frozenset(
    {
        *("model", "architecture", "architecture_options", "vocabulary"),
        *("embedding_size", "hidden_size", "num_layers", "num_heads"),
    }
)
"""Keys of the language-model task that describe a model with random weights."""


class TextClassificationConfig(DataSource):
    """The text-classification task: fine-tunes a pretrained model on labelled texts."""

    name: Literal["text-classification"]
    """A pretrained model that learns to tell classes of texts apart; without `data`, by docstrings of the standard library,
    whose packages are the classes."""
    pretrained: Annotated[str, Field(min_length=1)]
    """The model to start from: its name on the Hugging Face hub, or a folder."""
    revision: str = "main"
    """Branch, tag or commit of `pretrained` on the hub."""
    adapter_rank: NonNegativeInt = 8
    """Rank of the adapters (LoRA) that are trained beside the weights of `pretrained`; 0: train all weights."""
    classes: Annotated[tuple[Annotated[str, Field(min_length=1)], ...], Field(min_length=2)]
    """The labels, in the same order at all sites. A site may lack examples of some."""
    text_column: str = "text"
    """Column with the texts."""
    label_column: str = "label"
    """Column with the labels."""
    max_tokens: Annotated[int, Field(ge=8)] = 256
    """Cut longer texts after this many tokens. Models also have a limit of their own."""
    shard_by: Literal["hash", "label", "mostly-label"] = "hash"
    """How texts are split into shards: at random (`hash`), by class (`label`), so that each has only a few classes, or nine
    tenths of them by class (`mostly-label`)."""
    max_examples: PositiveInt | None = None
    """Train on at most this many texts of each shard."""
    max_held_out_examples: PositiveInt | None = None
    """Evaluate on at most this many texts."""
    balances_classes: bool = False
    """Learn to predict as if all classes were equally frequent, whatever their shares are at this site."""

    @property
    def starts_alike(self) -> bool:
        """See `DataSource`."""
        return True

    def suggested(self) -> Mapping[str, Mapping[str, Any]]:
        """See `DataSource`."""
        tables = _for_fine_tuning(self.adapter_rank)
        if (
            self.exchanges_predictions
        ):  # weights cannot be averaged, and a model says nothing before it has learnt
            return {**tables, "codistillation": {"burn_in_steps": 100, "exchange_interval_steps": 100}}
        return tables

    @model_validator(mode="after")
    def _check_classes(self) -> Self:
        plain = [simplified(name) for name in self.classes]
        for name, other in zip(self.classes, plain, strict=True):
            if plain.count(other) > 1:
                raise ConfigError(
                    f"classes lists {name!r} twice, apart from case and spaces: remove one, or rename it"
                )
        return self

    def located_in(self, base_folder: Path) -> Self:
        """This task with absolute paths, where relative ones start from `base_folder`."""
        located = super().located_in(base_folder)
        return located.model_copy(update={"pretrained": _model_in(base_folder, self.pretrained)})


def simplified(name: str) -> str:
    """A column's name or a label without what people and spreadsheets change: case, spaces, composed characters."""
    return " ".join(unicodedata.normalize("NFKC", name).casefold().split())


class ClicksConfig(DataSource):
    """The click-through task: a dense network over integers and hashed categories, as in the paper (Anil et al. 2018)."""

    name: Literal["clicks"]
    """A dense network that predicts clicks; without `data`, it trains on generated clicks of known probability."""
    max_examples: PositiveInt | None = None
    """Train on at most this many examples of each shard."""
    max_held_out_examples: PositiveInt | None = None
    """Evaluate on at most this many examples."""
    malformed_rows: MalformedRows = "error"
    """What to do with malformed rows of `data`: stop (`error`), leave them out (`skip`), or treat columns that are missing
    at the end as missing values (`pad`)."""
    num_generated_examples: PositiveInt = 80_000
    """Without `data`: number of examples to generate, before they are split."""
    generator_seed: NonNegativeInt = 0
    """Without `data`: seeds the examples and the rule that decides clicks; they do not depend on `training.seed`."""
    num_buckets: Annotated[int, Field(ge=2)] = 1000
    """Buckets into which the categories of each column are hashed, including one for missing values."""
    embedding_size: PositiveInt = 8
    """Width of the categories' embeddings."""
    hidden_sizes: tuple[PositiveInt, ...] = (128, 64, 32)
    """Widths of the hidden layers; the paper's are 2560, 1024 and 256."""
    activation: Literal["relu", "gelu", "smelu"] = "relu"
    """Activation of the hidden layers. `gelu` and `smelu` are smooth: predictions change less when a model is retrained."""


class ImagesConfig(DataSource):
    """The images task: a convolutional classifier with batch norm, either small or a ResNet (He et al. 2015)."""

    name: Literal["images"]
    """An image classifier with batch norm; without `data`, it trains on scikit-learn's 1797 digits."""
    max_examples: PositiveInt | None = None
    """Train on at most this many images of each shard."""
    max_held_out_examples: PositiveInt | None = None
    """Evaluate on at most this many images."""
    shard_by: Literal["hash", "label"] = "hash"
    """How images are split into shards: at random (`hash`), or by class (`label`), so that each has only a few classes."""
    classes: tuple[str, ...] = ()
    """Names of the classes, in the same order at all sites; empty: those in the data. Set it if a site may lack some."""
    label_column: str | None = None
    """Label column of `hf:` data sets; none: the only column of classes."""
    image_pixels: PositiveInt | None = None
    """Resize images to squares with this edge length, cropped to their centre; none: all images must have the same size."""
    channels: Literal[1, 3] | None = None
    """1: greyscale, 3: colour; none: greyscale for the digits and MNIST's format, else colour."""
    mean: Annotated[tuple[FiniteFloat, ...], Field(min_length=1)] = (0.5,)
    """Subtracted from pixel values (0 to 1): one number for all channels, or one for each. The same at all sites."""
    std: Annotated[tuple[PositiveFloat, ...], Field(min_length=1)] = (0.5,)
    """What the values are then divided by; given like `mean`."""
    crop_padding: NonNegativeInt = 0
    """Augmentation: add a black margin of this many pixels to training images, then crop them at random; 0: none."""
    flip: bool = False
    """Augmentation: mirror training images left to right, with a probability of one half."""
    model: Literal["cnn", "resnet-18", "resnet-50"] = "cnn"
    """`cnn`: three convolutions. ResNets start as for CIFAR on images of up to 64 pixels, else as for ImageNet."""
    width: PositiveInt | None = None
    """Channels of the model's first stage; none: 32 for the CNN, 64 for ResNets, as published."""


class CustomTaskConfig(DataSource):
    """A task of your own: a class that implements `tasks.base.Task`."""

    name: Literal["custom"]
    """A task of your own."""
    task: str
    """The class, as `package.module:Class`; the site must be able to import it."""
    options: dict[str, Any] = Field(default_factory=dict)
    """A table that only your task reads."""

    @model_validator(mode="after")
    def _check_task(self) -> Self:
        if not re.fullmatch(r"\w+(\.\w+)*:\w+", self.task):
            raise ConfigError(f"task {self.task!r} does not name a class: write package.module:Class")
        return self


def _name_of(task: Any) -> str:
    """The name that selects a task's model; `[task]` without one is the language model."""
    return str(
        task.get("name", "language-model")
        if isinstance(task, dict)
        else getattr(task, "name", "language-model")
    )


TaskConfig: TypeAlias = Annotated[
    Annotated[LanguageModelConfig, Tag("language-model")]
    | Annotated[ClicksConfig, Tag("clicks")]
    | Annotated[ImagesConfig, Tag("images")]
    | Annotated[TextClassificationConfig, Tag("text-classification")]
    | Annotated[CustomTaskConfig, Tag("custom")],
    Discriminator(_name_of),
]


def take_suggestions(tables: Model) -> Model:
    """A validator for models with a `task`: let it choose the keys of their other tables that the user has left out. Raises
    ConfigError if the others do not fit it."""
    for name, defaults in tables.task.suggested().items():  # type: ignore[attr-defined]
        tables.__dict__[name] = with_defaults(getattr(tables, name), defaults)
    if tables.task.exchanges_predictions:  # type: ignore[attr-defined]
        tables.codistillation.require_no_weights()  # type: ignore[attr-defined]
    return tables

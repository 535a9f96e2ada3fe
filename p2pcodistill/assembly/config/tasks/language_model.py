"""The keys of the task `language-model`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, Self

from pydantic import Field, model_validator

from p2pcodistill.assembly.config.tasks.base import DataSource, entry_in, for_fine_tuning, model_in
from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.core.config.strict import (
    NonNegativeInt,
    PositiveInt,
)
from p2pcodistill.errors import ConfigError

KEYS_OF_THE_TEXT = ("data", "shards", "num_shards", "text_column", "token_dtype", "max_data_bytes")
"""They choose the text to train on, which a member of a global model may change within a stage, as for annealing."""


class LanguageModelConfig(DataSource):
    """The language-model task; by default, a byte-level LSTM."""

    may_count_classes = False
    examples_name = "sequences"
    local_keys = frozenset(
        {
            "text_column",
            "group_column",
            "format",
            "token_dtype",
            "unlabelled",
            "unlabelled_batch_size",
            "max_data_bytes",
            "max_held_out_bytes",
        }
    )

    name: Literal["language-model"] = "language-model"
    """A language model; without `data`, it trains on the sources of the Python standard library."""
    model: Literal["lstm", "layer-norm-lstm", "transformer", "hugging-face"] = "lstm"
    """The LSTMs, plain or with the paper's layer normalisation, carry their state from window to window; the others see one
    window at a time."""
    architecture: str | None = None
    """For `hugging-face`: a model type of the `transformers` library, such as `gpt2`, or a `config.json` file."""
    architecture_options: dict[str, Any] = Field(default_factory=dict)
    """Changes to that architecture's configuration, such as `{ n_layer = 4 }`."""
    keeps_vocab_size: bool = False
    """Whether the architecture's `vocab_size` pads the embedding. Otherwise, the number of tokens replaces it."""
    pretrained: str | None = None
    """Fine-tune this causal language model instead: its name on the Hugging Face hub, or a folder."""
    revision: str = "main"
    """Branch, tag or commit of `pretrained` on the hub."""
    adapter_rank: NonNegativeInt = 8
    """Rank of the adapters (LoRA) that are trained beside the weights of `pretrained`; 0: train all weights."""
    vocabulary: Path | None = None
    """A file of word pieces, the same at all sites (see `p2pcodistill vocabulary`); none: predict bytes."""
    tokenizer: str | None = None
    """For a new model, in place of `vocabulary`: a Hugging Face tokenizer, by its name on the hub or as a folder."""
    token_dtype: Literal["uint8", "uint16", "uint32", "int32", "int64"] | None = None
    """The type of the token ids in `.bin` files without a header or an index; none: the type that their content shows."""
    text_column: str = "text"
    """Column with the text in `hf:` data sets, and in tables; in Parquet files, it may hold token ids."""
    group_column: str | None = None
    """Column that says whose row it is, such as a patient's id. Rows of one group are all held out, or none of them."""
    format: TableFormat = TableFormat()
    """How the tables were saved, if they leave it open; see `[task.format]`."""
    unlabelled: tuple[Path, ...] = ()
    """Files or folders of text on which the student only learns to agree with its teachers, not to predict the text. In
    our trial, it gained little, and twice the batch of own text gained more."""
    unlabelled_batch_size: PositiveInt | None = None
    """Documents of `unlabelled` per step and rank; none: `training.batch_size`."""
    max_data_bytes: PositiveInt | None = None
    """Train on at most this much text."""
    max_held_out_bytes: PositiveInt = 32_768
    """Evaluate on at most this much text, or on this many token ids."""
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
    def unused_keys(self) -> frozenset[str]:
        """See `DataSource`."""
        return frozenset(_OF_NO_USE[self.model])

    @property
    def unlabelled_data(self) -> tuple[Path, ...]:
        """See `DataSource`."""
        return self.unlabelled

    @property
    def has_documents(self) -> bool:
        """Whether a token marks the end of a document. Bytes have none."""
        return any(key is not None for key in (self.pretrained, self.vocabulary, self.tokenizer))

    @property
    def starts_alike(self) -> bool:
        """See `DataSource`."""
        return self.pretrained is not None

    def suggested(self) -> Mapping[str, Mapping[str, Any]]:
        """See `DataSource`."""
        if self.pretrained is None:
            return {}
        tables = for_fine_tuning(self.adapter_rank)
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
        if self.tokenizer is not None and self.vocabulary is not None:
            raise ConfigError("tokenizer and vocabulary both say what the tokens are: remove one of them")
        if self.architecture_options and self.architecture is None:
            raise ConfigError("architecture_options need architecture: set it, or remove them")
        if self.keeps_vocab_size and self.architecture is None:
            raise ConfigError("keeps_vocab_size needs architecture: set it, or remove the key")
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
        if self.tokenizer is not None:
            located["tokenizer"] = model_in(base_folder, self.tokenizer)
        if self.pretrained is not None:
            located["pretrained"] = model_in(base_folder, self.pretrained)
        return super().located_in(base_folder).model_copy(update=located)


_OF_NEW_MODELS = frozenset(
    {
        *("model", "architecture", "architecture_options", "vocabulary", "tokenizer"),
        *("embedding_size", "hidden_size", "num_layers", "num_heads"),
    }
)
"""Keys of the language-model task that describe a model with random weights."""
_OF_NO_USE = {
    "lstm": {"num_heads", "window_tokens"},
    "layer-norm-lstm": {"num_heads", "window_tokens"},
    "transformer": {"embedding_size"},
    "hugging-face": {"embedding_size", "hidden_size", "num_layers", "num_heads", "window_tokens"},
}
"""Keys that a kind of language model does not look at."""

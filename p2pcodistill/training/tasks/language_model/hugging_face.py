"""Causal language models that the `transformers` library builds from a configuration, with random weights.

Nothing is downloaded, and no code of a configuration's author is run: the installed library must know the architecture. This
library is optional and only imported when it is needed.

Axes of tensors: B documents (streams), T tokens of a window, V tokens of the vocabulary.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.files.encoding import decode
from p2pcodistill.errors import ConfigError, install_command
from p2pcodistill.training.data.hub import first_line
from p2pcodistill.training.tasks.confinement import refuse_foreign_parts
from p2pcodistill.training.tasks.fine_tuning.network_model import NetworkModel

_MAX_CONFIG_BYTES = 1 << 20


class HuggingFaceModel(NetworkModel):
    """Called as `model(tokens_BT, state)`, like a recurrent model, but the state is always None."""

    keeps_weights_file = False
    """Whether the file of its weights is written beside its folder; see `trainer.model_file.save_model`."""

    def forward(self, tokens_BT: Tensor, state: None = None) -> tuple[Tensor, None]:
        """Return (logits_BTV, None). Each token is predicted from those before it in the window."""
        return self.causal_logits(tokens_BT), None


def make_hugging_face_model(config: LanguageModelConfig, num_tokens: int) -> HuggingFaceModel:
    """Build `config.architecture` for a vocabulary of `num_tokens`, initialised from torch's random state.

    Raises ConfigError if the library is missing, or does not know the architecture or one of its options.
    """
    architecture = str(config.architecture)
    try:
        import transformers
    except ImportError:
        raise ConfigError(
            f"the architecture {architecture!r} needs the transformers library: "
            f"{install_command('language-model')}"
        ) from None
    model_type, options = _read_architecture(architecture)
    options |= config.architecture_options
    refuse_foreign_parts(options, f"the architecture {architecture!r}")
    try:
        known = transformers.AutoConfig.for_model(model_type)
        # Special tokens of another vocabulary mean nothing here, and a padding token would never be learnt.
        options |= {
            "vocab_size": _embedding_rows(config, options.get("vocab_size"), num_tokens),
            "bos_token_id": None,
            "eos_token_id": None,
            "pad_token_id": None,
        }
        described = transformers.AutoConfig.for_model(model_type, **options)
        for key in config.architecture_options:
            if hasattr(described, key) and not hasattr(known, key):  # stored, and never looked at
                raise ConfigError(f"the architecture {architecture!r} has no option {key!r}")
        window = getattr(described, "max_position_embeddings", None)
        if isinstance(window, int) and window < config.window_tokens:
            raise ConfigError(
                f"the architecture {architecture!r} only has {window} positions: lower task.window_tokens "
                f"({config.window_tokens}), or raise max_position_embeddings in task.architecture_options"
            )
        factory: Any = transformers.AutoModelForCausalLM  # not fully typed
        network = factory.from_config(described, trust_remote_code=False)
        has_no_foresight = is_causal(network)
    except ConfigError:
        raise
    except Exception as error:  # options that do not fit can raise anything
        raise ConfigError(
            f"transformers cannot build the architecture {architecture!r}: {first_line(error)}"
        ) from None
    if not has_no_foresight:
        raise ConfigError(
            f"the architecture {architecture!r} is not causal, so it sees the tokens that it should predict: choose "
            "another, or make it causal in task.architecture_options (for many, is_decoder = true)"
        )
    model = HuggingFaceModel(network.float())
    model.keeps_weights_file = True
    return model


def _embedding_rows(config: LanguageModelConfig, stated: Any, num_tokens: int) -> int:
    """Padding to the `stated` size has to be asked for, since it changes the model of a run that has begun."""
    if config.keeps_vocab_size:
        if not isinstance(stated, int) or stated < num_tokens:
            raise ConfigError(
                f"task.keeps_vocab_size needs a vocab_size of at least the {num_tokens} tokens: set one in "
                "task.architecture_options"
            )
        return stated
    if stated not in (None, num_tokens):
        warn(
            f"the architecture's vocab_size ({stated!r}) is replaced by the number of tokens ({num_tokens}): check "
            "task.tokenizer, or pad the embedding of a new run with task.keeps_vocab_size = true at all sites"
        )
    return num_tokens


@torch.no_grad()
def is_causal(network: nn.Module) -> bool:
    """Whether predictions stay the same when later tokens change."""
    network.eval()
    tokens_BT = torch.tensor([[0, 1, 2], [0, 1, 3]])
    logits_BTV = network(input_ids=tokens_BT, use_cache=False).logits
    network.train()
    return torch.allclose(logits_BTV[0, :2], logits_BTV[1, :2], rtol=1e-3, atol=1e-4)


def _read_architecture(architecture: str) -> tuple[str, dict[str, Any]]:
    """The model type and its options, given the name of a model type or the path of a configuration file."""
    if not architecture.endswith(".json"):
        return architecture, {}
    path = Path(architecture)
    try:
        if path.stat().st_size > _MAX_CONFIG_BYTES:
            raise ConfigError(f"{path} is larger than 1 MiB: name a model's config.json")
        table = json.loads(decode(path.read_bytes(), path, error=ConfigError))
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    except ValueError, RecursionError:
        raise ConfigError(f"{path} is not valid JSON: name a model's config.json") from None
    model_type = table.pop("model_type", None) if isinstance(table, dict) else None
    if not isinstance(model_type, str):
        raise ConfigError(f"{path} has no model_type: name a model's config.json")
    table.pop("auto_map", None)  # it points to the author's own code
    return model_type, table

"""The table `[study]` of a run's file: which trainings its lead may ask for, and how their values reach a script."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Annotated, NamedTuple, Self, TypeAlias

from pydantic import Field, model_validator

from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.errors import ConfigError

MAX_RUNS = 200
MAX_PARAMETERS = 16
_NAME = re.compile(r"[A-Za-z]\w{0,31}", re.ASCII)
_WORD = re.compile(r"\w[\w.+-]{0,63}", re.ASCII)
"""No flag, no folder, and nothing that Hydra or a shell would expand."""
_PLACE = re.compile(r"(?<!\$)\{(\w+)\}")
"""`${name}` is Hydra's own."""

Number: TypeAlias = (
    Annotated[int, Field(ge=-(2**63), le=2**63)]
    | Annotated[float, Field(ge=-1e18, le=1e18, allow_inf_nan=False)]
)
Value: TypeAlias = Number | Annotated[str, Field(max_length=64)]


class Parameter(StrictModel):
    """The values that the lead may give one parameter: either `min` and `max`, or `choices`."""

    min: Number | None = None
    max: Number | None = None
    choices: Annotated[tuple[Value, ...], Field(max_length=MAX_RUNS)] = ()

    @property
    def is_whole(self) -> bool:
        """Whether it is a range of whole numbers."""
        return isinstance(self.min, int) and isinstance(self.max, int)

    def allowed(self, value: Value) -> Value | None:
        """`value` in the declared type, or the declared choice that equals it; None if it is not allowed."""
        if self.min is None or self.max is None:
            return next((choice for choice in self.choices if choice == value), None)
        if isinstance(value, str) or not self.min <= value <= self.max or (self.is_whole and value % 1):
            return None
        return int(value) if self.is_whole else float(value)

    def read(self, text: str) -> Value:
        """What a user means by `text`. A number also finds the only choice that spells it differently, as 1 finds 01."""
        if text in self.choices:
            return text
        value = read_value(text)
        alike = [choice for choice in self.choices if read_value(as_argument(choice)) == value]
        return alike[0] if len(alike) == 1 else value

    def __str__(self) -> str:
        if self.min is None or self.max is None:
            return f"one of {', '.join(map(as_argument, self.choices))}"
        return f"a {'whole ' * self.is_whole}number from {as_argument(self.min)} to {as_argument(self.max)}"


class StudyConfig(StrictModel):
    """The lead queues runs with `submit`, and sites train them with `node --follow`. Only the run's file has this table."""

    max_runs: Annotated[int, Field(ge=1, le=MAX_RUNS)]
    """The largest number of runs that a site begins, including failed and repeated ones."""
    parameters: Annotated[dict[str, Parameter], Field(max_length=MAX_PARAMETERS)] = Field(
        default_factory=dict
    )
    """What the lead may set, such as `fold = { min = 0, max = 4 }` or `optimizer = { choices = ["adam", "sgd"] }`. Two whole
    bounds allow only whole numbers."""
    replicates: tuple[str, ...] = ("fold", "seed")
    """The parameters over which `status` and `report` take a mean and a range."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        for name, one in self.parameters.items():
            if not _NAME.fullmatch(name):
                raise ConfigError(f"name the parameter {name[:40]!r} with at most 32 letters, digits and '_'")
            if not (one.min is None) == (one.max is None) == bool(one.choices):
                raise ConfigError(f"give the parameter {name} either min and max, or choices")
            if (one.min or 0) > (one.max or 0):
                raise ConfigError(f"the range of {name} is empty: put the lower bound first")
            if odd := [word for word in one.choices if isinstance(word, str) and not _WORD.fullmatch(word)]:
                raise ConfigError(f"the choice {odd[0]!r} of {name} is no plain word, such as resnet-18")
        unknown = [name for name in self.replicates if name not in self.parameters]
        if unknown and "replicates" in self.model_fields_set:
            raise ConfigError(f"study.replicates lists {unknown[0][:40]!r}, which is no parameter: remove it")
        return self

    def checked(self, values: Mapping[str, Value]) -> dict[str, Value]:
        """The `values` of one run, as they are declared here. Raises ConfigError for anything else."""
        if unknown := [name for name in values if name not in self.parameters]:
            declared = ", ".join(self.parameters) or "none"
            raise ConfigError(f"the study has no parameter {unknown[0][:40]!r}: it declares {declared}")
        checked = {}
        for name, parameter in self.parameters.items():
            if name not in values:
                raise ConfigError(f"{name} has no value: add {name}=VALUE, with {parameter}")
            if (value := parameter.allowed(values[name])) is None:
                raise ConfigError(f"{name} has to be {parameter}, not {values[name]!r:.70}")
            checked[name] = value
        return checked

    def placed(self, arguments: Sequence[str], values: Mapping[str, Value]) -> tuple[str, ...]:
        """A site's own `arguments` with these `values` in their places. Raises ConfigError unless they are allowed."""
        texts = {name: as_argument(value) for name, value in self.checked(values).items()}
        return tuple(_PLACE.sub(lambda found: texts.get(found[1], found[0]), word) for word in arguments)

    def unplaced(self, arguments: Sequence[str]) -> list[str]:
        """The parameters for which a site's `arguments` have no place."""
        used = {name for word in arguments for name in _PLACE.findall(word)}
        return [name for name in self.parameters if name not in used]


class PartOfStudy(NamedTuple):
    """What makes a run one of the `study` of this name. `digest` is that of its entry in the queue. With `[privacy]`, the
    earlier runs have left `num_charged` steps in the study's ledger."""

    study: str
    digest: str
    num_charged: int = 0


def as_argument(value: Value) -> str:
    """`value` for a command, without an exponent: argparse takes -1e-05 for a flag, and YAML takes 1e-05 for text."""
    return f"{Decimal(repr(value)):f}" if isinstance(value, float) else str(value)


def read_value(text: str) -> Value:
    """The number that a user has typed, or else the word."""
    text = text.strip()
    if re.fullmatch(r"[+-]?[0-9]{1,19}", text):
        return int(text)
    is_number = re.fullmatch(r"[+-]?([0-9]{1,30}(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]{1,2})?", text)
    return float(text) if is_number else text


def read_choice(text: str) -> Value:
    """Like `read_value`, but 01 and 1.10 stay words, as they may name something. A rate such as 1e-5 is a number."""
    text, value = text.strip(), read_value(text)
    is_respelt = as_argument(value) != text and "e-" not in text.lower()
    return text if is_respelt and _WORD.fullmatch(text) else value

"""Strict, frozen pydantic models of the files that users write, with a clear one-line error for every mistake in them.

Errors about unknown keys name the nearest valid one. A site's file is `assembly.config.NodeConfig`.
"""

from __future__ import annotations

import contextlib
import difflib
import functools
import json
import re
import tomllib
import typing
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, ClassVar, NamedTuple, TypeAlias

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, Tag, TypeAdapter, ValidationError
from pydantic_core import PydanticCustomError, core_schema, to_json, to_jsonable_python

from p2pcodistill.core.config.windows_paths import ADVICE, windows_paths
from p2pcodistill.core.files.encoding import decode
from p2pcodistill.core.identity import check_site_name, is_site_name
from p2pcodistill.errors import ConfigError, UserError

MAX_CONFIG_FILE_BYTES = 1 << 20
MAX_KEY_PARTS = 32
"""The parser's time and memory grow with the square of a dotted key's parts."""
_LONG_KEY = re.compile(
    rf"""(?:^|[\[{{,])(?:[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+\.){{{MAX_KEY_PARTS}}}""",
    re.MULTILINE,
)
_MAX_SHOWN_CHARS = 80
_POSITION = re.compile(r"\(at line (\d+), column (\d+)\)")
_QUOTED_BACKSLASH = re.compile(r"""(?:[^"'#]|'[^']*'|"[^"\\]*")*"[^"\\]*\\""")
_ODD_QUOTES = frozenset("“”„‟‘’‚‛«»‹›″′´")


class StrictModel(BaseModel):
    """Base of every configuration model: frozen, no unknown keys, no silent conversions."""

    model_config = ConfigDict(
        extra="forbid",
        frozen=True,
        strict=True,
        ser_json_inf_nan="constants",  # not null, which tasks would read as None
    )
    is_typed: ClassVar[bool] = True
    """Whether people write it. A run's own records may name paths of another machine."""

    @classmethod
    def upgraded(cls, table: Mapping[str, Any]) -> Mapping[str, Any]:
        """A `table` that was written for any release, with today's keys."""
        return table


_adapter_of: Callable[[Any], TypeAdapter[Any]] = functools.cache(TypeAdapter)


class LazyType:
    """The type of a key whose real type is only imported when the key has a value; see `late`."""

    type_of: ClassVar[Callable[[Any], Any]]

    @classmethod
    def __get_pydantic_core_schema__(cls, *_: object) -> core_schema.CoreSchema:
        def validate(value: Any, info: core_schema.ValidationInfo) -> Any:
            adapter = _adapter_of(cls.type_of(value))
            return (
                adapter.validate_json(to_json(value))
                if info.mode == "json"
                else adapter.validate_python(value)
            )

        return core_schema.with_info_plain_validator_function(validate)


def late(type_of: Callable[[Any], Any]) -> type[LazyType]:
    """A type that validates a value as `type_of(value)` does. `type_of(None)` allows for all values."""
    return type("LazyType", (LazyType,), {"type_of": staticmethod(type_of)})


def defaults_of(model: BaseModel) -> dict[str, Any]:
    """The defaults of all optional keys of this model, as JSON values."""
    fields = type(model).model_fields.items()
    defaults: dict[str, Any] = to_jsonable_python(
        {
            key: field.get_default(call_default_factory=True)
            for key, field in fields
            if not field.is_required()
        }
    )
    return defaults


def with_defaults[Model: StrictModel](model: Model, defaults: Mapping[str, Any]) -> Model:
    """`model` with these values for the keys that were left out of it. They still count as left out."""
    values = dict(model) | {
        key: value for key, value in defaults.items() if key not in model.model_fields_set
    }
    return type(model).model_construct(_fields_set=set(model.model_fields_set), **values)


def read_by(parse: Callable[[str], str]) -> BeforeValidator:
    """A validator that puts what `parse` returns in place of a string, and refuses strings for which it raises UserError,
    with its message. It ignores other types."""

    def validate(value: object) -> object:
        try:
            return parse(value) if isinstance(value, str) else value
        except UserError as error:
            raise PydanticCustomError("user_error", "{why}", {"why": str(error)}) from None

    return BeforeValidator(validate)


SiteName = Annotated[str, read_by(check_site_name)]
RunName = Annotated[str, read_by(lambda name: check_site_name(name, of="a run"))]
PositiveInt = Annotated[int, Field(ge=1)]
NonNegativeInt = Annotated[int, Field(ge=0)]
PositiveFloat = Annotated[float, Field(gt=0, allow_inf_nan=False)]
NonNegativeFloat = Annotated[float, Field(ge=0, allow_inf_nan=False)]


def load_toml(path: Path) -> dict[str, Any]:
    """Read the TOML file `path`. Raises ConfigError, which names the file."""
    try:
        with path.open("rb") as file:
            raw = file.read(MAX_CONFIG_FILE_BYTES + 1)
    except FileNotFoundError:
        raise ConfigError(f"no such file: {path}") from None
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    if len(raw) > MAX_CONFIG_FILE_BYTES:
        raise ConfigError(
            f"{path} is larger than {MAX_CONFIG_FILE_BYTES >> 20} MiB: it is not a configuration file"
        )
    text = decode(raw, path, error=ConfigError)
    try:
        return _parse_toml(text, source=str(path))
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(
            _odd_character(text, str(error), path) or f"{path} is not valid TOML: {error}"
        ) from None


def _odd_character(text: str, error: str, path: Path) -> str | None:
    """What to say if the parser stumbled over a backslash, or over a character that word processors put in place of a
    plain one."""
    lines, found = text.split("\n"), _POSITION.search(error)
    number, column = (int(found[1]), int(found[2])) if found else (len(lines), 1)
    line = lines[number - 1]
    if _QUOTED_BACKSLASH.match(line) and re.search("Unescaped|hex|Unicode|Illegal|Unterminated", error):
        return (
            f"{path}, line {number} has a backslash in double quotes, where TOML takes it for an escape: {ADVICE}; put "
            "other text into single quotes"
        )
    # An opening quote that is plain, and a closing one that is not, are only an error at the end of the line.
    suspects = line[column - 1 : column] + "".join(
        character for character in line if character in _ODD_QUOTES
    )
    odd = next((character for character in suspects if not character.isascii()), None)
    if odd is None:
        return None
    fix = 'write plain quotes, "..."' if odd in _ODD_QUOTES else "replace or delete it"
    return (
        f"{path}, line {number} has the character {odd!r} ({unicodedata.name(odd, 'without a name')}): {fix}"
    )


def _parse_toml(text: str, *, source: str) -> dict[str, Any]:
    """Parse TOML. Raises TOMLDecodeError, or ConfigError for valid TOML that exceeds the limits of Python's parser."""
    if found := _LONG_KEY.search(text):
        line = text.count("\n", 0, found.start()) + 1
        raise ConfigError(
            f"{source}: the key in line {line} is nested too deeply: the limit is {MAX_KEY_PARTS} parts"
        )
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        raise
    except (RecursionError, ValueError) as error:
        raise _excessive(source, error) from None


def _excessive(source: str, error: RecursionError | ValueError) -> ConfigError:
    match error:
        case RecursionError():
            why = "values are nested too deeply"
        case UnicodeEncodeError():
            why = "it is not Unicode text"
        case _:  # Python limits the length of integers that it converts from text
            why = "it contains a number with too many digits"
    return ConfigError(f"{source}: {why}")


Flags: TypeAlias = Mapping[tuple[str, ...], str]
"""For each key of a table whose value comes from the command line, as its parts: the flag that gave it."""


def flags_of(assignments: Sequence[str]) -> dict[tuple[str, ...], str]:
    """The `Flags` of the `assignments` that `override` has applied."""
    return {tuple(assignment.partition("=")[0].strip().split(".")): "--set" for assignment in assignments}


def parse_model[Model: StrictModel](
    model: type[Model], table: Mapping[str, Any], *, source: str, flags: Flags | None = None
) -> Model:
    """Validate `table` as a `model`. Raises ConfigError: one line that names the key, what to write instead, and where the
    key comes from, which is one of the `flags` or else `source`."""
    parsed = parse_or_list(model, table, source=source, flags=flags)
    if not isinstance(parsed, list):
        return parsed
    more = f" (and {len(parsed) - 1} more)" if len(parsed) > 1 else ""
    raise ConfigError(f"{parsed[0].source}: {parsed[0].text}{more}")


class KeyProblem(NamedTuple):
    """A validation error of one key. `keys` is the path to it, with list indices as text. `source` is where the key was
    set."""

    keys: tuple[str, ...]
    text: str
    source: str


def parse_or_list[Model: StrictModel](
    model: type[Model], table: Mapping[str, Any], *, source: str, flags: Flags | None = None
) -> Model | list[KeyProblem]:
    """The `model` that `table` describes, or the mistakes in its single keys. Raises ConfigError for any other one."""
    try:
        document = json.dumps(model.upgraded(table), default=str, ensure_ascii=False).encode()
    except (RecursionError, ValueError) as error:
        raise _excessive(source, error) from None
    try:
        # Through JSON, so that strict mode accepts arrays for tuples and strings for paths, but converts nothing else.
        parsed = model.model_validate_json(document)
    except ValidationError as error:
        # A misspelt key often causes an error about a missing one, too: report the misspelling first.
        found = sorted(error.errors(include_url=False), key=lambda e: e["type"] != "extra_forbidden")
        if found[0]["type"] == "json_invalid":  # valid, but nested more deeply than pydantic allows
            raise _excessive(source, RecursionError()) from None
        return [
            KeyProblem(keys, _describe(model, one, table), _flag_of(keys, one["type"], flags or {}) or source)
            for one in _join_alternatives(model, found, table)
            for keys in (tuple(_keys_of(model, one["loc"])[0]),)
        ]
    except UserError as error:
        raise ConfigError(f"{source}: {error}") from None
    return [
        KeyProblem(
            keys,
            f'{".".join(keys)}: the path "{_shorten(typed)}" has a backslash, as in Windows: {ADVICE}',
            _flag_of(keys, "", flags or {}) or source,
        )
        for keys, typed in (windows_paths(parsed, Path(source).parent) if model.is_typed else ())
    ] or parsed


def _join_alternatives(model: type[BaseModel], errors: Sequence[Any], table: Mapping[str, Any]) -> list[Any]:
    """For a key that takes several kinds of value, pydantic has an error for each kind, whose name ends the location."""
    joined: list[Any] = []
    for error in errors:
        location = error["loc"][:-1]
        given: Any = table
        with contextlib.suppress(LookupError, TypeError, ValueError):
            for key in _keys_of(model, location)[0]:
                given = given[int(key) if isinstance(given, list) else key]
        is_kind = error["type"] != "missing" and repr(given) == repr(error.get("input"))
        if is_kind and joined and joined[-1]["loc"] == location:
            joined[-1]["msg"] += ", or " + error["msg"].removeprefix("Input should be ")
        else:
            joined.append(error | {"loc": location} if is_kind and location else error)
    return joined


def _flag_of(keys: tuple[str, ...], error_type: str, flags: Flags) -> str | None:
    """The flag that has caused an error at `keys`: it gave that key, a table around it, or a key in an unknown table."""
    if error_type == "union_tag_invalid":
        keys = (*keys, "name")
    for given, flag in reversed([*flags.items()]):
        is_within = error_type == "extra_forbidden" and given[: len(keys)] == keys
        if is_within or keys[: len(given)] == given:
            return flag
    return None


def _by_name(keys: list[str], table: Mapping[str, Any]) -> list[str]:
    """`keys`, with the name of a peer or member in place of its position in the list."""
    if len(keys) > 2 and keys[0] in ("peers", "members") and keys[1].isdecimal():
        name = table[keys[0]][int(keys[1])].get("name")
        if isinstance(name, str) and is_site_name(name):
            return [keys[0], name, *keys[2:]]
    return keys


def _describe(model: type[StrictModel], error: Any, table: Mapping[str, Any]) -> str:
    location = tuple(error["loc"])
    if error["type"] == "union_tag_invalid":  # an unknown `name` of a task
        wrong, names = str(error["ctx"]["tag"]), str(error["ctx"]["expected_tags"])
        return (
            f"{'.'.join(map(str, (*location, 'name')))}: unknown name {_shorten(wrong)!r}: use one of {names}"
        )
    keys, _ = _keys_of(model, location)
    key = ".".join(_by_name(keys, table))
    if error["type"] == "extra_forbidden":
        return f"unknown key {key!r}: {_hint_for_unknown(model, location)}"
    if error["type"] == "missing":
        return f"the key {key!r} is missing"
    message = str(error["msg"]).removeprefix("Value error, ")
    if error["type"] in ("list_type", "tuple_type"):
        message = 'write a list in square brackets, such as ["a", "b"] or [1, 2]'
        if isinstance(error["loc"][-1], int):
            message = "write a list of lists, such as [[1, 2]] or [[1, 2], [3, 4]]"
    given = error.get("input")
    # This package's own messages already show what was given, where it helps.
    is_shown = isinstance(given, str | int | float | bool) and error["type"] != "user_error"
    shown = f", got {_shorten(repr(given))}" if is_shown else ""
    return f"{key}: {message[:1].lower()}{message[1:]}{shown}"


def _hint_for_unknown(model: type[BaseModel], location: Sequence[str | int]) -> str:
    """A key is either misspelt, or stands in the wrong table."""
    wrong, (_, valid) = str(location[-1]).lower(), _keys_of(model, location[:-1])
    homes = ["above the first table"] if len(location) > 1 and wrong in model.model_fields else []
    homes += [
        f"under [{name}]"
        for name, field in model.model_fields.items()
        if (name,) != tuple(location[:1])
        and typing.get_origin(field.annotation) not in (tuple, list, dict)
        and any(wrong in inner.model_fields for inner in _models_in(field.annotation).values())
    ]
    near = difflib.get_close_matches(wrong, valid, n=1, cutoff=0.8 if homes else 0.5)
    belongs = f"it belongs {' or '.join(homes)}"
    if near:
        return f"did you mean {near[0]!r}?" + (f" If not, {belongs}" if homes else "")
    return belongs if homes else f"valid keys are {', '.join(valid)}"


def _shorten(text: str) -> str:
    return text if len(text) <= _MAX_SHOWN_CHARS else f"{text[: _MAX_SHOWN_CHARS - 3]}..."


def _keys_of(model: type[BaseModel], location: Sequence[str | int]) -> tuple[list[str], list[str]]:
    """The keys of `location` as a user writes them, and the valid keys of the (nested) model that it leads to.

    If a table's `name` selects its model, pydantic's location also contains that name, which is not a key.
    """
    keys: list[str] = []
    current: Any = model
    models: dict[str, type[BaseModel]] = {}
    for part in location:
        if part in models and "" not in models:
            current, models = models[str(part)], {}
            continue
        keys.append(str(part))
        if isinstance(part, str) and part in getattr(current, "model_fields", {}):
            models = _models_in(current.model_fields[part].annotation)
            current = models.get("")
    return keys, list(getattr(current, "model_fields", {}))


def _models_in(annotation: Any) -> dict[str, type[BaseModel]]:
    """The models that `annotation` allows, by the tag that selects each ("" if there is none)."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return {"": annotation}
    if isinstance(annotation, type) and issubclass(annotation, LazyType):
        return _models_in(annotation.type_of(None))
    found: dict[str, type[BaseModel]] = {}
    arguments = typing.get_args(annotation)
    tag = next((part.tag for part in arguments if isinstance(part, Tag)), None)
    for argument in arguments:
        for own, model in _models_in(argument).items():
            found.setdefault(tag or own, model)
    return found


def override(table: dict[str, Any], assignments: Sequence[str]) -> dict[str, Any]:
    """Apply the `dotted.key=value` assignments of `--set` to `table`. Values are TOML or, failing that, plain text.

    `table` is not changed, but the result shares its unchanged parts. Raises ConfigError for an assignment without `=`, one
    that leads into something other than a table, and a value that no configuration can hold.
    """
    result = dict(table)
    for assignment in assignments:
        key, equals, text = assignment.partition("=")
        if not equals or not key.strip():
            raise ConfigError(f"--set takes KEY=VALUE, got {assignment!r}")
        try:
            value = _parse_toml(f"value = {text}", source=f"--set {key.strip()}")["value"]
        except tomllib.TOMLDecodeError:
            value = text
        *parents, last = key.strip().split(".")
        current = result
        for parent in parents:
            inner = current.get(parent, {})
            if not isinstance(inner, dict):
                raise ConfigError(f"--set {key}: {parent!r} is not a table")
            current[parent] = dict(inner)
            current = current[parent]
        current[last] = value
    return result

"""Writes what the pages repeat of the code: `make docs`.

These are the tables of keys, flags and functions, and each block of Python that follows a comment such as
`<!-- examples/minimal.py -->` (the file without its docstring) or `<!-- examples/next_token.py forward -->` (one function).
"""

from __future__ import annotations

import argparse
import ast
import functools
import inspect
import itertools
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args, get_origin

import p2pcodistill
from p2pcodistill.assembly import config
from p2pcodistill.assembly.config.tasks.base import DataSource, SharedExamplesConfig
from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.cards.config import CardsConfig
from p2pcodistill.cli import commands as cli
from p2pcodistill.cli.overview import COMMAND_GROUPS
from p2pcodistill.consortium.config import ConsortiumConfig
from p2pcodistill.consortium.study.config import StudyConfig
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.config.site import JobConfig, PeerConfig
from p2pcodistill.core.config.strict import LazyType, StrictModel
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.privacy.config import PrivacyConfig
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.simulation.report import claim_config
from p2pcodistill.simulation.scenario import arms as arm_config
from p2pcodistill.simulation.scenario import faults as fault_config
from p2pcodistill.simulation.scenario import links as link_config
from p2pcodistill.simulation.scenario import model as scenario
from p2pcodistill.simulation.scenario import search as search_config
from p2pcodistill.simulation.scenario import synthetic as synthetic_config
from p2pcodistill.simulation.scenario import tables as scenario_tables
from p2pcodistill.training.config import TASKS

ROOT = Path(__file__).parent.parent
CONFIGURATION = "docs/reference/configuration.md"
COMMANDS = "docs/reference/commands.md"
TABLES: dict[str, dict[str, type[StrictModel]]] = {
    CONFIGURATION: {
        "The site": config.NodeConfig,
        "`[[peers]]`": PeerConfig,
        "`[consortium]`": ConsortiumConfig,
        "`[study]`": StudyConfig,
        "`[group]`": config.GroupConfig,
        "`[job]`": JobConfig,
        "`[task]`": DataSource,
        "`[task.format]`": TableFormat,
        "`[task.shared]`": SharedExamplesConfig,
        "`[training]`": config.TrainingConfig,
        "`[codistillation]`": CodistillationConfig,
        "`[global_model]`": GlobalModelConfig,
        "`[sums]`": SumsConfig,
        "`[cards]`": CardsConfig,
        "`[privacy]`": PrivacyConfig,
        "`[frames]`": FramesConfig,
    },
    "docs/reference/scenarios.md": {
        "Top level": scenario.ScenarioConfig,
        "`[[sites]]`": scenario_tables.SiteConfig,
        "`[data]`": scenario_tables.DataConfig,
        "`[[arms]]`": arm_config.ArmConfig,
        "`[[links]]`": link_config.LinkConfig,
        "`[[faults]]`": fault_config.FaultConfig,
        "`[virtual]`": scenario_tables.VirtualConfig,
        "`[synthetic]`": synthetic_config.SyntheticConfig,
        "`[search]`": search_config.SearchConfig,
        "`[[search.grid]]`": search_config.GridConfig,
        "`[[claims]]`": claim_config.ClaimConfig,
        "`[report]`": scenario_tables.ReportConfig,
    },
}
"""For each page and heading, the model whose keys the table there lists."""
WITH_TABLES = (config.NodeConfig, scenario.ScenarioConfig, search_config.SearchConfig)
"""Models whose nested tables have headings of their own."""
FUNCTIONS = {
    **{
        name: p2pcodistill._HOMES[name]
        for name in (
            "join",
            "load_weights",
            "Codistiller",
            "Shared",
            "PrivateTraining",
            "evaluate_teachers",
            "Strategy",
        )
    },
    **{name: p2pcodistill._HOMES[name] for name in ("site", "compare", "run_site", "load_model")},
    "transformers.codistil": "p2pcodistill.transformers.trainer",
    "lightning.Codistillation": "p2pcodistill.lightning.callback",
}
"""What scripts call, with its module. These are parsed, not imported: that would take torch, transformers and Lightning."""
CORE_CODISTILLER = "p2pcodistill.core.codistill.codistiller"
PYTHON_REFERENCE = "docs/reference/python.md"
_REFERENCE_MARK = "<!-- `make docs` writes what follows from the code. -->\n"
_INCLUDED = re.compile(
    r"^(<!-- (examples/\S+)(?: (\w+))? -->\n```python\n).*?^```$", re.MULTILINE | re.DOTALL
)
HEAD = "| key | default | what it is |\n|---|---|---|\n"
CHOICES_HEAD = "\n| `{}` | what it means |\n|---|---|\n"
_TABLES = re.escape(HEAD) + r"(?:\|.*\n)*(?:\n\| `\w+` \| what it means \|\n(?:\|.*\n)*)*"
_TASK_SECTIONS = re.compile(r"(?:^### `\[task\]` with `name = .*\n(?:(?!#).*\n)*)+", re.MULTILINE)
_CHOICES = re.compile(r"(?:^|(?<=\. ))(`[\w-]+`(?:, `[\w-]+`)*): ")


def pages() -> list[str]:
    """The pages that have generated tables or included examples, as paths in the repository."""
    written = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    including = [page for page in written if _INCLUDED.search(page.read_text(encoding="utf-8"))]
    return sorted({*TABLES, COMMANDS, *(str(page.relative_to(ROOT)) for page in including)})


def with_tables(page: str) -> str:
    """The text of a page, with the tables and examples that the code has now."""
    text = (ROOT / page).read_text(encoding="utf-8")
    text = _INCLUDED.sub(lambda match: f"{match[1]}{_example(match[2], match[3])}\n```", text)
    if page == COMMANDS:
        introduction = text[: text.index(_REFERENCE_MARK)] + _REFERENCE_MARK
        return "".join([introduction, *_sections_of_commands(), *_table_of_functions()])
    if page == CONFIGURATION:
        text = _TASK_SECTIONS.sub(lambda _: "".join(_sections_of_tasks()), text)
    for heading, model in TABLES.get(page, {}).items():
        before = rf"(^#+ {re.escape(heading)}\n(?:(?!#).*\n)*?)"
        written = "".join(_tables_of(model))
        text, found = re.subn(
            before + _TABLES, lambda match, written=written: match[1] + written, text, flags=re.MULTILINE
        )
        assert found == 1, f"{page} has {found} tables of keys under the heading {heading!r}"
    return text


def _sections_of_tasks() -> Iterator[str]:
    for name, model in TASKS.items():
        yield from (f'### `[task]` with `name = "{name}"`\n\n', *_tables_of(model), "\n")


def _once(rows: list[str], link: str, first_in: dict[str, str]) -> Iterator[str]:
    """The `rows` of the table at `link`. If several stand in one earlier table, a single row refers to that table.

    `first_in` maps each row so far to the link of its first table.
    """
    repeated: dict[str, list[str]] = {}
    for row in rows:
        if first_in.setdefault(row, link) != link:
            repeated.setdefault(first_in[row], []).append(row)
    repeated = {earlier: same for earlier, same in repeated.items() if len(same) > 1}
    yield from (row for row in rows if first_in[row] not in repeated)
    for earlier, same in repeated.items():
        names = ", ".join(row.split(" | ")[0].removeprefix("| ") for row in same)
        yield f"| {names} | as for {earlier} |\n"


def _example(path: str, function: str | None) -> str:
    source = (ROOT / path).read_text(encoding="utf-8")
    module = ast.parse(source)
    if function is None:
        return "\n".join(source.splitlines()[module.body[0].end_lineno :]).strip()
    found = _defined(function, module)
    # Whole lines, because the function's node ends before a comment on its last line.
    return "\n".join(source.splitlines()[found.lineno - 1 : found.end_lineno])


def _defined(name: str, scope: ast.Module | ast.ClassDef) -> Any:
    return next((node for node in scope.body if getattr(node, "name", None) == name), None)


def _cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


def _commands_of(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    found = (each.choices for each in parser._actions if isinstance(each, argparse._SubParsersAction))
    return next(found, {})


def _sections_of_commands() -> Iterator[str]:
    """The commands in the groups of `--help`."""
    commands, first_in = _commands_of(cli._parser()), dict[str, str]()
    for title, names in COMMAND_GROUPS.items():
        yield f"\n## {title[0].upper()}{title[1:]}\n"
        for name in names:
            yield from _tables_of_flags(commands[name], first_in)


def _tables_of_flags(parser: argparse.ArgumentParser, first_in: dict[str, str]) -> Iterator[str]:
    """A section for each command, with a row for each argument that its help shows. `first_in` is for `_once`."""
    if commands := _commands_of(parser):
        for command in commands.values():
            yield from _tables_of_flags(command, first_in)
        return
    yield f"\n### `{parser.prog}`\n\n{_cell(parser.description or '')}\n\n| argument | what it is |\n|---|---|\n"
    rows = []
    for action in parser._actions:
        if action.dest != "help" and action.help != argparse.SUPPRESS:
            value = "" if action.nargs == 0 else action.metavar or f"{{{','.join(action.choices or ())}}}"
            shown = " ".join([*action.option_strings, str(value), "..." * (action.nargs == "+")])
            rows.append(f"| `{_cell(shown)}` | {_cell(action.help or '')} |\n")
    yield from _once(rows, f"[`{parser.prog.partition(' ')[2]}`](#{parser.prog.replace(' ', '-')})", first_in)


class Entry(NamedTuple):
    """What the Python reference shows of a function or class."""

    members: list[str] | None
    """None if the entry has no list, so that all members of a class would be shown."""
    has_constructor: bool


def reference_entries() -> dict[str, Entry]:
    """The entries of the Python reference, by their paths."""
    page = (ROOT / PYTHON_REFERENCE).read_text(encoding="utf-8")
    entries = {}
    for path, options in re.findall(r"^::: (\S+)\n((?: .*\n)*)", page, re.MULTILINE):
        listed = re.search(r" members: \[(.*?)\]", options, re.DOTALL)
        members = re.findall(r"\w+", listed[1]) if listed else None
        entries[path] = Entry(members, "merge_init_into_class: false" not in options)
    return entries


def _table_of_functions() -> Iterator[str]:
    """A row for each of `FUNCTIONS`; for the codistiller, which only `join` creates, one for each listed member."""
    yield "\n## Functions\n\n| name | what it does |\n|---|---|\n"
    for name, module in FUNCTIONS.items():
        found = _parsed(name.rpartition(".")[2], module)
        if name != "Codistiller":
            yield _row_of_function(f"p2pcodistill.{name}", found)
            continue
        members = {
            member.name: member
            for member in (*_parsed("CoreCodistiller", CORE_CODISTILLER).body, *found.body)
            if isinstance(member, ast.FunctionDef)
        }
        for key in reference_entries()["p2pcodistill.Codistiller"].members or ():
            if key in members:
                yield _row_of_function(f"codistiller.{key}", members[key])


def _parsed(name: str, module: str) -> ast.FunctionDef | ast.ClassDef:
    """The definition of `name` in the source of `module`."""
    source = (ROOT / module.replace(".", "/")).with_suffix(".py").read_text(encoding="utf-8")
    return _defined(name, ast.parse(source))


def _row_of_function(name: str, found: ast.FunctionDef | ast.ClassDef) -> str:
    """How it is called, and the first paragraph of its docstring."""
    docstring = ast.get_docstring(found)
    assert docstring, f"{name} has no docstring"
    called = (_defined("__init__", found) or found) if isinstance(found, ast.ClassDef) else found
    if isinstance(called, ast.ClassDef) and not (called.decorator_list or called.bases):
        name += "()"  # its annotated attributes are no arguments
    elif isinstance(called, ast.ClassDef):  # a dataclass or a named tuple
        fields = [field for field in called.body if isinstance(field, ast.AnnAssign)]
        shown = [ast.unparse(of.target) + (f"={ast.unparse(of.value)}" if of.value else "") for of in fields]
        name += f"({', '.join(shown)})"
    elif "property" not in map(ast.unparse, called.decorator_list):
        for argument in ast.walk(called.args):
            if isinstance(argument, ast.arg):
                argument.annotation = None
        name += f"({re.sub('^self(, )?', '', ast.unparse(called.args))})"
    name = name.replace("MappingProxyType({})", "{}")
    summary = docstring.partition("\n\n")[0]
    return f"| `{name}` | {_cell(summary)} |\n"


def _tables_of(model: type[StrictModel]) -> Iterator[str]:
    """A row for each key: its default (with the other choices), and the first paragraph of its docstring. If the second one
    explains the choices, as in "`kill`: kill -9 of the node.", a table of these follows."""
    yield HEAD
    explained = {}
    for key, field in model.model_fields.items():
        if (model in WITH_TABLES and _is_table(field.annotation)) or (
            model is not DataSource and issubclass(model, DataSource) and key in DataSource.model_fields
        ):
            continue
        meaning, *more = (" ".join(part.split()) for part in _docstring_of(key, model).split("\n\n"))
        yield f"| `{key}` | {_show_default(field)} | {_cell(meaning)} |\n"
        if more and _CHOICES.match(more[0]):
            explained[key] = _CHOICES.split(more[0])[1:]
    for key, parts in explained.items():
        yield CHOICES_HEAD.format(key)
        for choices, meaning in zip(parts[::2], parts[1::2], strict=True):
            yield f"| {choices} | {meaning.strip().removesuffix('.')} |\n"


def _docstring_of(key: str, model: type[StrictModel]) -> str:
    """Read here: pydantic could do it, but then every node would parse these sources whenever it starts."""
    for owner in model.__mro__:
        if key in inspect.get_annotations(owner):
            for field, after in itertools.pairwise(_statements_of(owner)):
                is_documented = isinstance(field, ast.AnnAssign) and isinstance(after, ast.Expr)
                if is_documented and field.target.id == key:
                    return inspect.cleandoc(ast.literal_eval(after.value))
    raise AssertionError(f"{model.__name__}.{key} has no docstring")


@functools.cache
def _statements_of(model: type) -> list[Any]:
    source = Path(inspect.getfile(model)).read_text(encoding="utf-8")
    return list(_defined(model.__name__, ast.parse(source)).body)


def _is_table(annotation: Any) -> bool:
    """Whether a key holds a table or a list of tables."""
    if isinstance(annotation, type) and issubclass(annotation, StrictModel | LazyType):
        return True
    return any(_is_table(argument) for argument in get_args(annotation))


def _show_default(field: Any) -> str:
    choices = list(_choices_of(field.annotation))
    if field.is_required():
        is_choice = get_origin(field.annotation) is Literal
        return ", ".join(f"`{_show(choice)}`" for choice in choices) if is_choice else "required"
    default = field.get_default(call_default_factory=True)
    others = [f"`{_show(choice)}`" for choice in choices if choice != default]
    return f"**`{_show(default)}`**, {', '.join(others)}" if others else f"`{_show(default)}`"


def _choices_of(annotation: Any) -> Iterator[Any]:
    for argument in get_args(annotation):
        if isinstance(argument, str | int):
            yield argument
        else:
            yield from _choices_of(argument)


def _show(value: Any) -> str:
    if isinstance(value, StrictModel):
        return "{}"
    if isinstance(value, bool) or value is None:
        return {True: "true", False: "false", None: "none"}[value]
    if isinstance(value, float):
        return f"{value:.4g}" if value % 1 else str(value)
    return repr(list(value) if isinstance(value, tuple) else value).replace("'", '"')


if __name__ == "__main__":
    for name in pages():
        (ROOT / name).write_text(with_tables(name), encoding="utf-8")
        print(f"wrote {(ROOT / name).resolve()}", file=sys.stderr)

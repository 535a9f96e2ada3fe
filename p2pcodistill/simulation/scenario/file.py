"""Reads scenario files, which can be variants of other files: `extends = "../private_data.toml"`.

A variant only lists the differences. Its tables are merged into those of the other file, key by key, and its arms into those
of the same name; new arms are appended. All other lists are replaced. With several files,
`extends = ["../private_data.toml", "sizes.toml"]`, later ones override earlier ones; they need not be complete scenarios.
`without_arms = ["pooled-8"]` drops arms of the other file, and the claims that mention them.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.core.config.strict import load_toml, override
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.scenario.groups import in_its_group

_KEY = "extends"
_WITHOUT_KEY = "without_arms"


def load_scenario_table(path: Path) -> dict[str, Any]:
    """The table of the scenario file `path`, merged with those of the files that it extends.

    Raises ConfigError if a file cannot be read, if files extend each other, if `extends` does not name files, or if
    `without_arms` does not name arms of the extended files.
    """
    return _load(in_its_group(path), ())


def scenario_digest(path: Path, overrides: Sequence[str] = (), *, data: Sequence[Path] = ()) -> str:
    """A digest that tells whether a run was made from this scenario file, with these options of the command line.

    It covers the settings in the file and in those that it extends, but not comments or the contents of data and topology
    files. Raises ConfigError as `load_scenario_table` does.
    """
    table = override(load_scenario_table(path), overrides)
    said = [table, [str(given) for given in data]]
    return hashlib.sha256(json.dumps(said, sort_keys=True, default=str).encode()).hexdigest()


def _load(path: Path, variants: tuple[Path, ...]) -> dict[str, Any]:
    table = load_toml(path)
    if _KEY not in table:
        return table
    given = table.pop(_KEY)
    others = given if isinstance(given, list) else [given]
    if not others or not all(isinstance(other, str) and other for other in others):
        raise ConfigError(
            f'{path}: {_KEY} takes the path of a scenario file, such as "../pair.toml", or a list of paths, not {given!r}'
        )
    variants = (*variants, path.resolve())
    merged: dict[str, Any] = {}
    for other in others:
        base = in_its_group(path.parent / other)
        if base.resolve() in variants:
            raise ConfigError(f"{path}: {_KEY} leads back to {base}: remove it from one of the files")
        try:
            merged = lay_over(merged, _load(base, variants))
        except ConfigError as error:
            raise ConfigError(f"{path} extends {other}: {error}") from None
    return lay_over(_without_arms(merged, table.pop(_WITHOUT_KEY, []), path), table)


def _without_arms(base: dict[str, Any], left_out: Any, path: Path) -> dict[str, Any]:
    lists = {key: value for key, value in base.items() if isinstance(value, list)}
    arms, claims = lists.get("arms", []), lists.get("claims", [])
    names = [_name_of(arm) for arm in arms]
    if not isinstance(left_out, list) or not all(name in names for name in left_out):
        raise ConfigError(
            f"{path}: {_WITHOUT_KEY} takes a list of arms of the extended file, which has "
            f"{', '.join(str(name) for name in names)}, not {left_out!r}"
        )
    if not left_out:
        return base
    return {
        **base,
        "arms": [arm for arm, name in zip(arms, names, strict=True) if name not in left_out],
        "claims": [claim for claim in claims if not _names_any(claim, left_out)],
    }


def _names_any(claim: Any, arms: list[str]) -> bool:
    if not isinstance(claim, dict):  # refused later, by the model
        return False
    against = claim.get("against")
    named = [claim.get("arm"), claim.get("towards"), *(against if isinstance(against, list) else ())]
    return any(arm in named for arm in arms)


def lay_over(base: dict[str, Any], variant: dict[str, Any]) -> dict[str, Any]:
    """`base` with the keys of `variant`: tables are merged, arms by name, and everything else is replaced."""
    merged = dict(base)
    for key, value in variant.items():
        below = base.get(key)
        if isinstance(below, dict) and isinstance(value, dict):
            merged[key] = lay_over(below, value)
        elif key == "arms" and isinstance(below, list) and isinstance(value, list):
            merged[key] = _lay_arms_over(below, value)
        else:
            merged[key] = value
    return merged


def _lay_arms_over(base: list[Any], variant: list[Any]) -> list[Any]:
    names = [_name_of(arm) for arm in base]
    merged = list(base)
    for arm in variant:
        name = _name_of(arm)
        if name is not None and name in names:
            index = names.index(name)
            merged[index] = lay_over(merged[index], arm)
        else:  # entries that are not arms are refused later, by the model
            merged.append(arm)
    return merged


def _name_of(arm: Any) -> str | None:
    name = arm.get("name") if isinstance(arm, dict) else None
    return name if isinstance(name, str) else None

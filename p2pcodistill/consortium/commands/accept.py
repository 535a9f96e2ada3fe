"""The command `accept`: a site agrees to the run's file, and writes its own."""

from __future__ import annotations

import argparse
import contextlib
import shlex
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.config.tasks.base import DATA_FRAME
from p2pcodistill.cards.config import fields_of_flag
from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.config import ConsortiumConfig, consortium_in
from p2pcodistill.consortium.last_day import require_not_over
from p2pcodistill.consortium.members import Member, MemberList, fingerprint
from p2pcodistill.consortium.membership import (
    remember,
    require_lead,
    require_newest,
    require_own_part,
    require_place,
)
from p2pcodistill.consortium.request import PREFIX, AdmissionRequest, terms_of
from p2pcodistill.consortium.revocations import Revocations
from p2pcodistill.consortium.run_file import SUFFIX, RunFile
from p2pcodistill.consortium.settings import merge_settings
from p2pcodistill.consortium.site_file import full_address, listen_for, node_command, set_key, write_site_file
from p2pcodistill.consortium.study.membership import why_unplaced
from p2pcodistill.consortium.terms import changed_settings, describe_terms
from p2pcodistill.core.config.site import identity_file_of, run_folder_of
from p2pcodistill.core.config.strict import load_toml, override, parse_model
from p2pcodistill.core.identity import Identity, check_site_name
from p2pcodistill.core.runfolder import is_locked
from p2pcodistill.core.transport.base import check_address
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.tasks.data_summary import overview_of
from p2pcodistill.training.tasks.preflight import rehearse, require_own_data

OWN_FLAGS = (
    "data",
    "data_frame",
    "listen",
    "proxy",
    "pretrained",
    "label_column",
    "text_column",
    "script",
    "arguments",
    "only_relays",
    "only_tests",
    "cross_site",
    "cards",
    "baseline",
    "set",
)
"""Those that describe a new site, besides its name and address."""


def flag_of(key: str) -> str:
    """The flag whose value argparse stores under `key`."""
    return f"--{key.replace('_', '-')}"


def own_table(options: argparse.Namespace) -> dict[str, Any]:
    """What the flags of `accept` or `new` say of the site, except for `--set`. Raises UserError."""
    for key in ("data", "pretrained", "script", "address", "proxy"):
        if (value := getattr(options, key)) == "" or (isinstance(value, list) and "" in value):
            raise ConfigError(f"{flag_of(key)} has an empty value: is a variable of your shell not set?")
    if options.only_relays and (options.data or options.data_frame):
        flag = "--data" if options.data else "--data-frame"
        raise ConfigError(f"with --only-relays, nothing trains here: leave out {flag}")
    if options.data and options.data_frame:
        raise ConfigError("give either --data or --data-frame")
    address = options.address and full_address(options.address)
    is_private = any(assignment.lstrip().startswith("privacy") for assignment in options.set)
    has_task = bool(options.data or options.data_frame)
    fields = fields_of_flag(is_private=is_private, has_task=has_task) if options.cards else []
    tables: dict[str, dict[str, Any]] = {
        "cards": {"fields": fields},
        "consortium": {"address": address},
        "task": {key: getattr(options, key) for key in ("pretrained", "data", "label_column", "text_column")},
        "group": {"script": options.script, "script_arguments": _words_of(options.arguments)},
    }
    if options.data_frame:  # private training needs validation rows of its own
        keys = ("data", "held_out") if is_private else ("data",)
        tables["task"] |= {key: [str(DATA_FRAME)] for key in keys}
    table = {
        "name": check_site_name(options.name),
        "listen": options.listen or listen_for(address),
        "proxy": options.proxy,
        "only_relays": options.only_relays,
        "only_tests": options.only_tests,
        "cross_site": options.cross_site,
        "trains_baseline": options.baseline,
        **{name: {key: value for key, value in inner.items() if value} for name, inner in tables.items()},
    }
    return {key: value for key, value in table.items() if value}


def _words_of(arguments: str | None) -> list[str]:
    try:
        return shlex.split(arguments or "")
    except ValueError as error:
        raise ConfigError(f"--arguments cannot be split into words ({error}): check its quotes") from None


def check_new_site(
    own: dict[str, Any], run_file: RunFile, folder: Path, *, source: str, run_source: str
) -> NodeConfig:
    """The configuration of a site whose file in `folder` will hold `own`; the columns of its tables are shown. Raises
    UserError if it could not train."""
    table = merge_settings(run_file.settings, own, base_folder=folder, source=source, run_source=run_source)
    config = parse_model(NodeConfig, table, source=source)
    check_address(config.listen, listen=True)
    require_own_part(config, run_file)
    if config.group.script is not None and not (folder / config.group.script).is_file():
        raise ConfigError(f"no such script: {folder / config.group.script}")
    if why := why_unplaced(config):
        tell(f"Warning: {why}.")
    if config.uses_task and DATA_FRAME not in config.task.data:
        require_own_data(config, folder)
        task = config.task.located_in(folder)
        columns = overview_of(task)
        fit = rehearse(config, task, run_folder_of(config, folder)) if task.data else []
        for line in (*columns.lines, *columns.warnings, *fit):
            tell(line)
    return config


def agreement_with(run_file: RunFile) -> dict[str, str]:
    """The keys of `[consortium]` by which a site agrees to this file."""
    lead = str(run_file.signed.signer)
    return {"run_file": run_file.run + SUFFIX, "lead": lead, "agreed": run_file.listed.settings}


@dataclass(frozen=True, slots=True)
class _Agreement:
    """What a site is about to agree to. Nothing is written before `record` is called."""

    config: NodeConfig
    identity: Identity
    revocations: Revocations
    changes: list[str]
    record: Callable[[], None]
    has_new_settings: bool = False


def accept(options: argparse.Namespace) -> None:
    """The command. Nothing is written unless all is in order, and has been shown."""
    run_file, path = RunFile.read(options.run_file), Path(f"{check_site_name(options.name)}.toml")
    lead, lead_key = run_file.listed.lead_name, fingerprint(run_file.signed.signer)
    vouchers = [_digits(fingerprint(key)) for key in run_file.signed.vouchers]
    if options.lead_key is not None and _digits(options.lead_key) not in vouchers:
        raise ConfigError(
            f"{options.run_file} is forged, or of another run: it is signed by the key {lead_key}"
        )
    is_new = not path.exists()
    agreement = (_first if is_new else _again)(options, run_file, path)
    config, identity, changes = agreement.config, agreement.identity, agreement.changes
    own = _entry_of(config, identity)
    require_not_over(config)
    _tell_table(
        f"{config.name} {'would agree' if options.dry_run else 'agrees'} to:",
        describe_terms(replace(run_file, listed=agreement.revocations.applied_to(run_file.listed)), config),
    )
    _tell_table("Changed since it last agreed:", (("", change) for change in changes))
    tell()
    if objection := agreement.revocations.objection_to(run_file.listed, run_file.statement.serial):
        tell(f"Warning: {objection}.")
    if options.dry_run:
        tell(
            f"Nothing was written. To agree, run this again without --dry-run. The file is signed by the key {lead_key}."
        )
        return
    assert config.consortium is not None, "it has just been checked"
    agreement.revocations.keep(config.consortium.run_file)
    agreement.record()
    if run_file.listed.handovers:
        remember(run_file.signed, config.consortium.run_file)
    if is_new:
        tell(
            f"Wrote {path} and the secret key {identity_file_of(config, Path()).name}. Both stay on this machine."
        )
    if options.lead_key is None and is_new:
        tell(
            f"Ask {lead}, for example by phone, whether its key is {lead_key}. This site's is "
            f"{fingerprint(identity.public)}."
        )
    if own.address is None and not any(member.address for member in run_file.listed.members):
        tell(
            f"No member can be reached yet: once {lead} has admitted one with an address, accept its file again."
        )
    if agreement.has_new_settings and is_locked(run_folder_of(config, Path())):
        tell("Its node is running with the old settings: stop it.")
    start = node_command(path, config)
    if own in run_file.listed.members:
        tell(f"{config.name} is a member. To train: {start}")
    else:
        tell(
            f"Send {lead} the line that begins with {PREFIX}. You can start at once, and wait to be admitted: {start}"
        )
        print(AdmissionRequest(own, terms_of(run_file)).sign(identity))


def _first(options: argparse.Namespace, run_file: RunFile, path: Path) -> _Agreement:
    table = override(own_table(options), options.set)
    table["consortium"] = agreement_with(run_file) | table.get("consortium", {})
    config = check_new_site(
        table, run_file, Path(), source="the command line", run_source=str(options.run_file)
    )
    key_path, copy = identity_file_of(config, Path()), Path(run_file.run + SUFFIX)
    identity = Identity.load(key_path) if key_path.exists() else Identity.generate()
    there = RunFile.read(copy) if copy.exists() else None
    if there is not None and terms_of(there) != terms_of(run_file):
        raise ConfigError(
            f"{copy} in this folder is of another run, or has other settings: accept in another folder"
        )
    revocations = require_newest(config, Path(), run_file, options.run_file)
    require_place(config, identity, revocations.applied_to(run_file.listed), run_file.statement.serial)

    def record() -> None:
        if there != run_file:
            run_file.write(copy)
        if not key_path.exists():
            identity.save(key_path)
        write_site_file(path, table, run=run_file.run, follows=config.study is not None)

    return _Agreement(config, identity, revocations, [], record)


def _again(options: argparse.Namespace, run_file: RunFile, path: Path) -> _Agreement:
    table = load_toml(path)
    if (before := consortium_in(table, path)) is None:
        raise ConfigError(f"{path} exists already, and belongs to no lead's run: accept in another folder")
    require_lead(run_file, before, options.run_file)
    if given := [flag_of(key) for key in OWN_FLAGS if getattr(options, key)]:
        raise ConfigError(
            f"{path} exists already: leave out {', '.join(given)}, and change that file if you need to"
        )
    keys = {"consortium.agreed": run_file.listed.settings, "consortium.lead": str(run_file.signed.signer)}
    if options.address and (address := full_address(options.address)) != before.address:
        keys |= {"consortium.address": address, "listen": listen_for(address)}
    table = override(table, [f'{key}="{value}"' for key, value in keys.items()])
    config = check_new_site(table, run_file, Path(), source=str(path), run_source=str(options.run_file))
    revocations = require_newest(config, Path(), run_file, options.run_file)
    listed = revocations.applied_to(run_file.listed)
    old = None
    with contextlib.suppress(ConfigError):  # a copy that is lost or damaged is replaced
        old = RunFile.read(before.run_file, may_be_edited=True)
    if before.pinned not in (None, run_file.listed.digest):
        _require_pinned(options, run_file, old, before, path, revocations)
        keys["consortium.pinned"] = run_file.listed.digest
    identity = Identity.load(identity_file_of(config, Path()))
    require_place(config, identity, listed, run_file.statement.serial)
    has_new_settings, changes = before.agreed != run_file.listed.settings, []
    if has_new_settings:
        changes = ["the settings; the file with the former ones has been replaced"]
        if old is not None and old.listed.settings == before.agreed:
            changes = changed_settings(old.settings, run_file.settings)
    changes += _changed_members(old.listed, listed) if old else []

    def record() -> None:
        for key, value in keys.items():
            set_key(path, key, value)
        run_file.write(before.run_file)

    return _Agreement(config, identity, revocations, changes, record, has_new_settings)


def _require_pinned(
    options: argparse.Namespace,
    run_file: RunFile,
    old: RunFile | None,
    before: ConsortiumConfig,
    path: Path,
    revocations: Revocations,
) -> None:
    """Raise ConfigError if `run_file` has members that are not pinned. Whom it revokes is out all the same."""
    pinned = old.listed.members if old is not None and old.listed.digest == before.pinned else ()
    if {member.entry for member in run_file.listed.members} <= {member.entry for member in pinned}:
        return
    unpin = f"p2pcodistill members {shlex.quote(str(path))} --unpin"
    why = f"{options.run_file} has other members than are pinned: `{unpin}` allows it"
    gone = old.listed.without(run_file.listed) if old is not None and old.run == run_file.run else []
    if gone and not options.dry_run:
        revocations.keep(before.run_file)
        remember(run_file.signed, before.run_file)
        why += f". That it revokes {', '.join(gone)} counts from now on"
    raise ConfigError(why)


def _changed_members(before: MemberList, after: MemberList) -> list[str]:
    changes = [f"+ member {after.find(name)}" for name in after.without(before)]
    changes += [f"- member {name}" for name in before.without(after)]
    if before.keys != after.keys:
        changes.append(f"the lead is {after.lead_name}, with the key {fingerprint(after.keys[-1])}")
    return changes


def _entry_of(config: NodeConfig, identity: Identity) -> Member:
    address = config.consortium and config.consortium.address
    table = {"name": config.name, "public_identity": str(identity.public), "address": address}
    return parse_model(
        Member,
        table | {"only_relays": config.only_relays, "only_tests": config.only_tests},
        source="--address",
    )


def _digits(text: str) -> str:
    return "".join(filter(str.isalnum, text.lower()))


def _tell_table(title: str, rows: Iterable[tuple[str, str]]) -> None:
    for number, (heading, text) in enumerate(rows):
        if not number:
            tell(title)
        tell(f"  {heading:<9} {text}")

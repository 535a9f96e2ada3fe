"""`--check`: everything that would keep a site from starting, found without starting it."""

from __future__ import annotations

import contextlib
import copy
import difflib
import functools
import os
import socket
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.assembly.script import ignored_in_words
from p2pcodistill.cli.hooks import hooks_of
from p2pcodistill.cli.site_file import completed
from p2pcodistill.core.config.site import PeerConfig, identity_file_of, run_folder_of
from p2pcodistill.core.config.strict import Flags, parse_or_list
from p2pcodistill.core.files.private import is_to_close
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.node.plan import UNKNOWN_MODEL
from p2pcodistill.core.node.workers.program import require_program
from p2pcodistill.core.runfolder import RunPaths, is_bound, is_locked, require_access
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.transport.base import check_address, split_address
from p2pcodistill.core.transport.sockets import explain_bind_error
from p2pcodistill.core.words import named, run_named
from p2pcodistill.errors import AddressError, ConfigError, RunFolderError, UserError

_MAX_LISTED = 50


def require_all(
    table: Mapping[str, Any], base_folder: Path, *, source: str, flags: Flags | None = None
) -> NodeConfig:
    """The configuration of a site that can start, as far as that shows without loading its model. Otherwise raises
    UserError, which lists all that is wrong. A node that is running already is no mistake: this may be a check before its
    restart."""
    faults: dict[str, UserError] = {}
    config, doubtful = _parse_what_can_be(table, source, flags, faults)

    def passes(check: Callable[[], object]) -> bool:
        try:
            check()
        except UserError as error:
            faults.setdefault(str(error), error)
            return False
        return True

    if config is not None:
        site = config
        if passes(lambda: completed(site, base_folder)):
            config = completed(site, base_folder)
        for check in _checks(config, base_folder, doubtful):
            passes(check)
    if config is not None and not faults:
        return config
    if len(faults) == 1:
        raise next(iter(faults.values()))
    listed = "".join(
        f"\n  {number}. {fault}" for number, fault in enumerate(list(faults)[:_MAX_LISTED], start=1)
    )
    raise ConfigError(f"{len(faults)} things keep this site from starting:{listed}")


def _parse_what_can_be(
    table: Mapping[str, Any], source: str, flags: Flags | None, faults: dict[str, UserError]
) -> tuple[NodeConfig | None, set[str]]:
    """The configuration without its wrong keys, if that is one, and the tables and top-level keys that had any."""
    doubtful: set[str] = set()
    try:
        parsed = parse_or_list(NodeConfig, table, source=source, flags=flags)
        if not isinstance(parsed, list):
            return parsed, doubtful
    except ConfigError as error:
        faults[str(error)] = error
        return None, doubtful
    table = copy.deepcopy(table)
    for keys, text, blamed in parsed:
        faults[f"{blamed}: {text}"] = ConfigError(f"{blamed}: {text}")
        doubtful.update(keys[:1], difflib.get_close_matches("".join(keys[:1]), NodeConfig.model_fields, n=1))
        _remove(table, keys)
    with contextlib.suppress(ConfigError):  # it may only follow from what was removed
        parsed = parse_or_list(NodeConfig, table, source=source)
    return None if isinstance(parsed, list) else parsed, doubtful


def _remove(table: Any, keys: Sequence[str]) -> None:
    """Remove the innermost key on this way."""
    holder, last = None, None
    for key in keys:
        if isinstance(table, dict) and key in table:
            holder, last, table = table, key, table[key]
        elif isinstance(table, list) and key.isdecimal():
            table = table[int(key)] if int(key) < len(table) else None
        else:
            return
    if holder is not None:
        del holder[last]


def _checks(
    config: NodeConfig, base_folder: Path, doubtful: Collection[str]
) -> Iterator[Callable[[], object]]:
    """Functions that each raise UserError for one mistake. What depends on `doubtful` tables and keys is left out."""
    run_folder = run_folder_of(config, base_folder)
    if "identity" not in doubtful:
        yield lambda: Identity.load(identity_file_of(config, base_folder))
    if "topology" not in doubtful:
        yield lambda: build_topology(config.topology, config.roster.placed, base_folder=base_folder)
    for peer in config.peers:
        yield functools.partial(_require_address, peer)
    for listen in filter(None, (config.listen, config.job.listen)):
        if is_locked(run_folder):
            yield functools.partial(check_address, listen, listen=True)
        elif "listen" not in doubtful:
            yield functools.partial(_require_free_port, listen)
    for hooks in hooks_of(config):
        yield from hooks.requirements(config, base_folder, doubtful)
    yield lambda: require_program(config.group, RunPaths(run_folder).group_spec, base_folder)
    yield lambda: _require_folder(run_folder)
    if not doubtful:
        yield lambda: SitePlan(config, base_folder=base_folder).check_run_folder()


def _require_address(peer: PeerConfig) -> None:
    try:
        if peer.address is not None:
            check_address(peer.address, listen=False)
    except AddressError as error:
        raise AddressError(f"the address of {named(peer.name)}: {error}") from None


def check_site(config: NodeConfig, plan: SitePlan, base_folder: Path) -> Iterator[str]:
    """What there is to know of a site that has passed `require_all`, a line each. Raises UserError or OSError if its workers
    could not start."""
    all_hooks = hooks_of(config)[::-1]  # the task comes first
    yield from (line for hooks in all_hooks for line in hooks.delays(config))
    found = [hooks.findings(config, plan, base_folder) for hooks in all_hooks]
    in_order = next((each.in_order for each in found if each.in_order), "its settings and key are in order.")
    yield f"{config.name} can start: {in_order}"
    if is_locked(plan.run_folder):
        yield "its node is running now: stop it first, or restart it for changes to take effect"
    yield from (line for each in found for line in each.of_site)
    is_known = is_bound(plan.run_folder)
    held = "whose run it continues" if is_known else "with a new run"
    yield f"run folder: {plan.run_folder}, {'with a folder for each run of the study' if config.study else held}"
    yield from (line for each in found for line in each.of_run)
    if config.job.listen is not None:
        yield f"launches nothing, and waits for a job at {config.job.listen}; --job-key writes the key that this needs"
    if config.uses_task and plan.task.exchanges_predictions:
        yield "only predictions on the shared examples leave this site, and no weights"
    if config.only_relays:
        yield f"trains nothing, and passes on the connections between {', '.join(plan.neighbours)}, which it cannot read"
    elif config.only_tests:
        yield f"trains nothing, and tests the models of those with cross_site among {', '.join(plan.neighbours)}"
    else:
        yield f"learns from: {', '.join(plan.teachers) or 'nobody'}; teaches: {', '.join(plan.students) or 'nobody'}"
    yield from plan.graph_notes
    if config.cross_site and config.trains:
        yield "its final weights go to all members with cross_site or only_tests"
    if blind := ", ".join(plan.detours.relays):
        yield f"relays that see only sizes and times: {blind}"
    if reading := [name for name in plan.relays if name not in plan.detours.relays]:
        yield f"relays that train, and can read the checkpoints that they pass on: {', '.join(reading)}"
    if plan.proxy is not None:
        yield f"dials through the proxy {plan.proxy}"
    warnings = plan.burn_in_warning, ignored_in_words(config)
    yield from (f"warning: {why}" for why in warnings if why)
    if unknown := [peer.name for peer in config.peers if peer.identity is None]:
        yield f"public identities still to be filled in: {', '.join(unknown)}"
    if mute := [name for name in plan.relays if plan.endpoints[name].address is None]:
        yield f"relays without an address, to which this site cannot connect: {', '.join(mute)}"
    yield from plan.out_of_reach.values()


def what_must_agree(config: NodeConfig, plan: SitePlan) -> str:
    """The line that has to be the same at every site."""
    what = "shared examples" if plan.task.exchanges_predictions else "model"
    model = "" if plan.model_digest == UNKNOWN_MODEL else f", {what} {plan.model_digest.hex()[:12]}"
    if config.global_model is not None and config.global_model.has_outer_optimizer:
        model += f", outer optimizer {config.global_model.outer_optimizer}"
    if plan.script_digest is not None:
        model += f"; and unless they differ on purpose, script {plan.script_digest}"
    members = plan.topology_digest.hex()[:12]
    return (
        f"the same at every site: {run_named(config.run, article='')}, members and topology {members}{model}"
    )


def _require_folder(path: Path) -> None:
    """Raise RunFolderError unless this user can use the run folder `path`, or create it."""
    if path.exists():
        require_access(path)
        with contextlib.suppress(OSError):  # the start names that
            is_to_close(path)
        return
    parent = next(folder for folder in path.parents if folder.exists())
    if not parent.is_dir() or not os.access(parent, os.W_OK | os.X_OK):
        raise RunFolderError(
            f"cannot create the run folder {path}: this user may not write to {parent}; give it the right to, or choose "
            "another run_folder"
        )


def _require_free_port(listen: str) -> None:
    """Raise AddressError if nobody can listen there now."""
    host, port = split_address(check_address(listen, listen=True))
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as libzmq does
        try:
            probe.bind(("" if host == "*" else host, port))
            probe.listen(1)
        except OSError as error:
            raise AddressError(explain_bind_error(listen, error)) from None

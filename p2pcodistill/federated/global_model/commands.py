"""The command `checkpoints`: lists the checkpoints of the global model at a site, exports one, or erases some."""

from __future__ import annotations

import argparse
import json
import shutil
import time
from collections.abc import Container, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from p2pcodistill.assembly.features import each_feature
from p2pcodistill.cli.hooks import CommandHooks, Findings
from p2pcodistill.cli.output import tell
from p2pcodistill.cli.parsing import Commands
from p2pcodistill.core.words import aligned_lines
from p2pcodistill.errors import ConfigError, escaped

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig
    from p2pcodistill.assembly.plan import SitePlan
    from p2pcodistill.core.runfolder import RunPaths
    from p2pcodistill.federated.global_model.checkpoints.store import Checkpoint

_EPILOG = """\
examples:
  p2pcodistill checkpoints runs/trial-berlin
  p2pcodistill checkpoints runs/trial-berlin --export 3fa9 --out tuesday

To go back to a checkpoint, see 'p2pcodistill continue --help'.
"""


def add_commands(commands: Commands) -> None:
    """Add this command to those of the command line."""
    parser = commands.add_parser(
        "checkpoints",
        description="List, export or delete the checkpoints of the global model that a site has saved. You can list and "
        "export them while the run continues.",
        epilog=_EPILOG,
    )
    parser.add_argument("run", metavar="RUN", type=Path, help="a site's run folder")
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--json", action="store_true", help="print a JSON list instead of a table")
    action.add_argument(
        "--export",
        metavar="DIGEST",
        help="export the checkpoint with this digest as a model; a prefix of the digest is enough",
    )
    action.add_argument(
        "--erase",
        choices=("revoked", "abandoned", "set-aside"),
        help="revoked or abandoned: delete the checkpoints that are listed as such; set-aside: delete the folders "
        "training/set-aside and earlier-results; revoked also deletes these folders, and the weights saved "
        "from interrupted or repeated trainings",
    )
    parser.add_argument("--out", metavar="FOLDER", type=Path, help="a new folder for the exported model")
    parser.set_defaults(call=_checkpoints)


class GlobalModelHooks(CommandHooks):
    """What `[global_model]` adds to `node --check`."""

    def findings(self, config: NodeConfig, plan: SitePlan, base_folder: Path) -> Findings:
        """The budget of tokens, if it has one."""
        if config.global_model is None or not (budget := config.global_model.num_tokens):
            return Findings()
        is_overruled = config.uses_task and "num_steps" in config.training.model_fields_set
        unused = "; training.num_steps is not used" if is_overruled else ""
        told = f"length: {budget:,} tokens of all members together, and nobody waits for a slow or absent site{unused}"
        return Findings(of_run=[told])


def _checkpoints(options: argparse.Namespace) -> int:
    from p2pcodistill.core.runfolder import (
        EARLIER_FOLDER,
        INTERRUPTED_MODEL_FILE,
        REPLACED_MODEL_FILE,
        RunPaths,
    )
    from p2pcodistill.federated.global_model.checkpoints.retention import always_kept, unabandoned
    from p2pcodistill.federated.global_model.checkpoints.store import CheckpointStore
    from p2pcodistill.federated.global_model.rules import recorded_rollback

    run = RunPaths(options.run)
    if not (run.training.is_dir() or run.checkpoints.is_dir()):
        raise ConfigError(f"{run.path} is no run folder of a site: name one, such as runs/trial-berlin")
    if (options.export is None) != (options.out is None):
        raise ConfigError("--export and --out go together: give both")
    store = CheckpointStore(run.checkpoints)
    if options.export is not None:
        if options.out.exists():
            raise ConfigError(f"--out {options.out} exists: name a new folder")
        print(_export(run, store.find(options.export.strip().lower()).digest, options.out))
        return 0
    listed = store.listed()
    present, withdrawals = recorded_rollback(run.path)
    rollback = max([present.rollback, *(each.manifest.position.rollback for each in listed)])
    history = unabandoned(listed, rollback, present.checkpoint)
    marked: dict[str, Container[str | None]] = {
        "start": {present.checkpoint or store.initial},
        "kept": always_kept(listed),
        "abandoned": {each.digest for each in listed if each not in history} - {store.initial, store.chosen},
        "revoked": {each.digest for each in listed if each.manifest.owed_to(withdrawals)},
    }
    remarks = {each.digest: [word for word in marked if each.digest in marked[word]] for each in listed}
    if options.erase is None:
        (_print_json if options.json else _print_table)(listed, remarks)
        return 0
    if options.erase == "revoked" and not withdrawals:
        raise ConfigError(
            f"{run.path} knows of no revocation, so nothing is erased: run the site's node first"
        )
    if present.checkpoint and not store.has(present.checkpoint):
        raise ConfigError(
            f"{run.path} still lacks its start, so nothing is erased: let the site's node fetch that"
        )
    erased = [digest for digest in remarks if options.erase in remarks[digest]]
    for digest in erased:
        store.remove(digest)
    aside = [
        each
        for each in (run.aside, run.path / EARLIER_FOLDER)
        if options.erase != "abandoned" and each.exists()
    ]
    for folder in (*aside, *store.folder.glob("*.part")):
        shutil.rmtree(folder)
    for file in map(run.path.joinpath, (INTERRUPTED_MODEL_FILE, REPLACED_MODEL_FILE)):
        if options.erase == "revoked" and file.exists():
            file.unlink()
            aside.append(file)
    tell(
        f"Erased {len(erased)} checkpoint(s){''.join(f' and {each}' for each in aside)}. Exports and what a script or a job "
        f"has saved are yours to delete. The present model stays, and moves to {EARLIER_FOLDER}/ once the run has a new one."
    )
    return 0


def _export(run: RunPaths, digest: str, folder: Path) -> Path:
    """A model that no feature knows becomes one safetensors file."""
    from safetensors.torch import save_file

    from p2pcodistill.core.files.private import FOLDER_MODE
    from p2pcodistill.core.runfolder import RunPaths
    from p2pcodistill.federated.global_model.checkpoints.store import CheckpointStore
    from p2pcodistill.federated.global_model.checkpoints.tensors import read_tensors

    for each in each_feature():
        if each.command_hooks and (path := each.command_hooks().export(run, digest, folder)):
            return path
    tensors, path = read_tensors(CheckpointStore(run.checkpoints), digest), RunPaths(folder).model
    folder.mkdir(FOLDER_MODE, parents=True)
    save_file({name: each for name, each in tensors.items() if not name.startswith("p2pcodistill.")}, path)
    return path


def _print_json(listed: Sequence[Checkpoint], remarks: Mapping[str, list[str]]) -> None:
    described = [
        {
            "digest": each.digest,
            "time_unix_s": each.time_unix_s,
            **each.manifest.position._asdict(),
            "num_tokens": each.manifest.num_tokens,
            "members": {name: version._asdict() for name, version in each.manifest.members.items()},
            **each.notes.model_dump(),
            "num_bytes": each.manifest.num_bytes,
            "remarks": remarks[each.digest],
        }
        for each in listed
    ]
    print(json.dumps(described, indent=2))


def _print_table(listed: Sequence[Checkpoint], remarks: Mapping[str, list[str]]) -> None:
    if not listed:
        print("no checkpoints yet: a site writes them while it trains a global model")
        return
    rows = [("digest", "written", "stage", "tokens", "val loss", "members' steps", "remarks")]
    for each in listed:
        manifest = each.manifest
        mark = "" if each.notes.is_exact else "~"
        rows.append(
            (
                each.digest,
                time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(each.time_unix_s)),
                str(manifest.position.stage),
                f"{manifest.num_tokens:,}" if manifest.num_tokens else "-",
                "-" if each.notes.val_loss is None else f"{mark}{each.notes.val_loss:.4f}",
                ", ".join(f"{name} {version.step}" for name, version in manifest.members.items()),
                ", ".join(remarks[each.digest]),
            )
        )
    for line in aligned_lines(rows):
        print(escaped(line))
    size_gb = sum(each.manifest.num_bytes for each in listed) / 1e9
    print(
        f"{size_gb:.3g} GB in all. ~: the loss of the site's own weights at that moment. kept: never thinned out."
    )

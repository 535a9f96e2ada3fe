"""The command `privacy`: creates the ledger of a run, and prints the statement for a data protection officer."""

from __future__ import annotations

import argparse
import datetime
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING

from p2pcodistill.cli.hooks import CommandHooks, Findings, hooks_of
from p2pcodistill.cli.parsing import Commands, add_set
from p2pcodistill.core.words import run_named
from p2pcodistill.errors import ConfigError, escaped

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig
    from p2pcodistill.assembly.plan import SitePlan
    from p2pcodistill.federated.privacy.config import PrivacySpec
    from p2pcodistill.federated.privacy.ledger import Balance

_WIDTH = 100


def add_commands(commands: Commands) -> None:
    """Add the command to the parser."""
    parser = commands.add_parser(
        "privacy",
        description="For a site that trains with differential privacy (the table [privacy]): create the ledger that "
        "records the privacy budget spent, without which the site does not train. Then print what leaves the "
        "site, the guarantee, the budget spent so far, and what is not covered. Before the first training "
        "step, it also checks that no single example influences how the others are preprocessed. Run it again "
        "at any time for an up-to-date statement.",
    )
    parser.add_argument("file", metavar="FILE", type=Path, help="the site's configuration file (TOML)")
    add_set(parser, "override a key of the file, as for node")
    parser.set_defaults(call=_privacy)


class PrivacyHooks(CommandHooks):
    """What `[privacy]` adds to `node --check`."""

    def findings(self, config: NodeConfig, plan: SitePlan, base_folder: Path) -> Findings:
        """What the ledger has spent."""
        from p2pcodistill.federated.privacy.accounting import import_opacus
        from p2pcodistill.federated.privacy.ledger import require_ledger

        if plan.privacy is None:
            return Findings()
        import_opacus()
        return Findings(of_run=[f"privacy: {require_ledger(plan.privacy).spent.in_words}"])


def _privacy(options: argparse.Namespace) -> int:
    from p2pcodistill.cli.site_file import read_site_file
    from p2pcodistill.core.config.site import identity_file_of, run_folder_of
    from p2pcodistill.federated.privacy.ledger import all_ledgers, read_ledger
    from p2pcodistill.federated.privacy.rules import privacy_spec_of
    from p2pcodistill.federated.privacy.statement import describe
    from p2pcodistill.federated.privacy.traces import other_runs

    base_folder, source = options.file.parent, str(options.file)
    config = read_site_file(options.file, options.set)
    spec = privacy_spec_of(config, identity_file_of(config, base_folder))
    if spec is None:
        raise ConfigError(
            f"{source} has no table [privacy], so nothing is guaranteed of what {config.name} sends: see "
            "docs/how-to/differential-privacy.md"
        )
    if not (spec.ledger.exists() and read_ledger(spec.ledger).num_charged):
        # The workers check this as well, but by then, the run folder holds on to the task's settings.
        for hooks in hooks_of(config):
            hooks.require_private_data(config, base_folder)
    run_folder = run_folder_of(config, base_folder)
    balance = _open_ledger(spec, run_folder)
    logged = [*other_runs(run_folder, config.name, config.run)]
    sections = [*describe(config, balance, all_ledgers(spec.ledger), logged)]
    print(
        f"Privacy statement of {config.name} for {run_named(config.run)}, {datetime.date.today().isoformat()}"
    )
    for heading, paragraphs in sections:
        print(f"\n{heading}")
        for paragraph in paragraphs:
            indent = " " * (4 if paragraph.startswith("- ") else 2)
            print(textwrap.fill(escaped(paragraph), _WIDTH, initial_indent="  ", subsequent_indent=indent))
    print(f"\nLedger: {escaped(str(spec.ledger))}")
    return 0


def _open_ledger(spec: PrivacySpec, run_folder: Path) -> Balance:
    """The run's ledger. It is made if the run has not begun, and follows the site's file until then."""
    from p2pcodistill.core.runfolder import guards_privacy
    from p2pcodistill.federated.privacy.accounting import noise_multiplier_for
    from p2pcodistill.federated.privacy.ledger import read_current, require_plan, write_ledger
    from p2pcodistill.federated.privacy.traces import logged_spending

    if spec.ledger.exists():
        balance = read_current(spec.ledger, run_folder)
        if balance.num_charged or balance.header.plan == spec.plan:
            require_plan(balance, spec)
            return balance
    elif guards_privacy(run_folder) or logged_spending(run_folder):
        raise ConfigError(
            f"this run has begun in {run_folder}, but there is no ledger {spec.ledger}, and a new one would hide what has "
            "been sent: move the ledger back if it was moved, or begin a run with another name"
        )
    return write_ledger(spec, noise_multiplier_for(spec.plan))

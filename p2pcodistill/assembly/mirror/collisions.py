"""Foresees that a study's run would save over a file of an earlier run. The guard would only stop it after training."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.files import is_log
from p2pcodistill.assembly.mirror.originals import MAX_COPIED_FILE_BYTES, Originals, entries

_SETTINGS = (".yaml", ".yml", ".toml", ".json")
_OF_TRANSFORMERS = re.compile(r"(/checkpoint-\d+)?/(adapter_)?model(-\d+-of-\d+)?\.safetensors$")


def foreseen_collision(originals: Originals, run_folder: Path, varying: Collection[str]) -> Path | None:
    """Another run's file whose whole path the script, its arguments, its settings and the environment spell out.

    Logs do not count. A path that ends with one of the `varying` words, such as `fold`, or is joined from one, is taken
    to differ between runs."""

    def varies(text: str) -> bool:
        return any(re.search(rf"(?i)(?<![a-z]){re.escape(word)}(?![a-z])", text) for word in varying)

    texts = [originals.text, *(os.environ[name] for name in os.environ.keys() - {"PWD", "OLDPWD"})]
    for path in entries(originals.started_in):
        with suppress(OSError):
            if path.suffix in _SETTINGS and path.stat().st_size <= MAX_COPIED_FILE_BYTES:
                texts.append(path.read_text(encoding="utf-8", errors="replace"))
    literals = {each.strip().rstrip("/") for each in re.split(r"""["'=\n]|: |\}/""", "\n".join(texts))}
    # A bare number may be anything.
    names = {each.lstrip("/") for each in literals if re.search("[A-Za-z]", each) and not varies(each)}
    starts = {
        os.path.realpath(Path(each).expanduser()) for each in literals if re.fullmatch("~?/[^\0]+", each)
    }

    def is_spelt_out(path: Path) -> bool:
        return str(path) in starts or any(
            str(path.relative_to(folder)) in names and is_spelt_out(folder) for folder in path.parents
        )

    journal = originals.journal
    for name, writer in [*journal.writers().items()]:
        file, chosen = Path(name), Path(_OF_TRANSFORMERS.sub("", name))
        if not writer or varies("/".join(chosen.parts[-2:])) or not is_spelt_out(chosen):
            continue
        with suppress(OSError):  # it is gone
            is_result = file.is_file() and file.stat().st_size and not (is_log(file) or journal.is_log(file))
            if is_result and journal.author_of(file) and not originals.is_open_to(run_folder, file):
                return file
    return None

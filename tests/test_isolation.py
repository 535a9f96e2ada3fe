"""Neither the user's settings nor the kind of CPU reach a test."""

import json
import subprocess
import sys
from pathlib import Path

TESTS = Path(__file__).parent


def test_a_run_has_its_own_settings_and_removes_its_folders(tmp_path: Path) -> None:
    (temporary := tmp_path / "My Files").mkdir()
    users = {"HOME": str(tmp_path), "TMPDIR": str(temporary), "WORLD_SIZE": "8", "LC_ALL": "POSIX"}
    # Not from the start: in that locale, Python 3.11 cannot read the path of a clone with an umlaut from its .pth file.
    code = (
        f"import json, os; os.environ.update({users!r})\n"
        "from helpers.isolation import Isolation\n"
        "Isolation(); print(json.dumps([os.umask(0), dict(os.environ)]))"
    )
    said = subprocess.check_output([sys.executable, "-c", code], cwd=TESTS, umask=2)
    umask, seen = json.loads(said)
    assert umask == 0o022 and users.items().isdisjoint(seen.items())
    assert " " not in seen["TMPDIR"]
    assert not Path(seen["TMPDIR"]).exists() and not Path(seen["HOME"]).exists()


def test_a_process_of_a_test_finds_no_native_bfloat16(tmp_path: Path) -> None:
    (package := tmp_path / "torch").mkdir()
    (package / "__init__.py").touch()
    (package / "cpu.py").write_text("def get_capabilities(): return {'amx_bf16': True, 'avx2': True}")
    code = "import torch.cpu; print(*(name for name, has in torch.cpu.get_capabilities().items() if has))"
    assert subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True) == "avx2\n"

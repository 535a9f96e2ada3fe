"""README and docs match the code: links work, examples run, and keys and commands exist."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
from helpers import forking

from p2pcodistill.assembly import config
from p2pcodistill.cli import commands as cli
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.simulation.scenario.loading import load_scenario
from tools import tables

ROOT = Path(__file__).parent.parent
DOCS = sorted((ROOT / "docs").rglob("*.md"))
PAGES = [ROOT / "README.md", *DOCS]
LINKED_PAGES = [
    *PAGES,
    *(
        ROOT / name
        for name in ("CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "tests/histories/README.md")
    ),
    *(
        page
        for folder in ("benchmarks", "nodes", "simulations", "topologies")
        for page in (ROOT / folder).rglob("*.md")
    ),
]


@pytest.mark.parametrize("page", tables.pages())
def test_tables_and_included_examples_are_those_of_the_code(page: str) -> None:
    assert (ROOT / page).read_text() == tables.with_tables(page), "run `make docs`"


def test_an_included_function_keeps_the_comment_on_its_last_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    function = "def train():\n    begin()  # 1\n    close()  # 2\n"
    (tmp_path / "examples").mkdir()
    (tmp_path / "examples/loop.py").write_text(f"{function}\n\ntrain()\n")
    (tmp_path / "page.md").write_text("<!-- examples/loop.py train -->\n```python\n```\n")
    monkeypatch.setattr(tables, "ROOT", tmp_path)
    assert f"```python\n{function}```" in tables.with_tables("page.md")


def blocks(page: Path, language: str) -> list[str]:
    """The fenced code blocks of a page in this language."""
    return re.findall(rf"^```{language}\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL)


def examples(language: str) -> list[Any]:
    return [
        pytest.param(page, block, id=f"{page.stem}-{index}")
        for page in PAGES
        for index, block in enumerate(blocks(page, language))
    ]


def scripts(*names: str) -> list[Any]:
    """Files in examples/ that run like the blocks of a page."""
    return [
        pytest.param(file, file.read_text(), id=name) for name in names if (file := ROOT / "examples" / name)
    ]


TESTED_ELSEWHERE = {
    "callbacks",
    "consortium",
    "differential-privacy",
    "notebooks",
    "pretraining",
    "study",
    "testing",
}
"""Pages whose Python needs a node or other files. The tests of tutorials, privacy, notebooks, testing and results run it."""
ALONE = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}


def environment_of(page: Path, code: str) -> dict[str, str]:
    """That of a single rank. The README's code gets a new interpreter, as from a user, and all other code a fork."""
    if page.stem == "README":
        return os.environ | ALONE | {"PYTHONPATH": ""}
    if re.search("transformers|lightning|peft|accelerate", code):
        return os.environ | ALONE | forking.environment("transformers")
    return os.environ | ALONE | forking.environment()


@pytest.mark.parametrize(
    ("page", "code"),
    [
        *(example for example in examples("python") if example.values[0].stem not in TESTED_ELSEWHERE),
        *scripts("ddp.py", "fsdp.py", "restarts.py", "next_token.py", "shared_examples.py", "evaluator.py"),
    ],
)
def test_python_examples_run_as_printed(page: Path, code: str, tmp_path: Path) -> None:
    """With fewer steps; a second time if the first run leaves something to resume from."""
    if page.suffix == ".py":  # to tell our warnings from those of other libraries
        code = f"import logging\nlogging.basicConfig(format='%(name)s: %(message)s')\n{code}"
    code = code.replace("1000", "3").replace("250", "2").replace("default=400", "default=3")
    (tmp_path / "train.py").write_text(code)
    for _ in range(2):
        run = subprocess.run(
            [sys.executable, "train.py"],
            cwd=tmp_path,
            env=environment_of(page, code),
            capture_output=True,
            text=True,
        )
        assert run.returncode == 0, run.stderr
        assert ("it trains alone" in run.stderr) == ("p2pcodistill.join(" in code)
        assert re.findall(r"(?m)^p2pcodistill[\w.]*: (?!no p2pcodistill node).*", run.stderr) == []
        if {path.name for path in tmp_path.iterdir()} <= {"train.py", "model.pt"}:
            break


@pytest.mark.parametrize(("page", "text"), [*examples("toml"), *scripts("imagenet.toml")])
def test_toml_examples_are_valid(page: Path, text: str, tmp_path: Path) -> None:
    """Complete scenarios and parts of the demo's in `scenarios.md` and `simulating.md`, parts of a site's file elsewhere."""
    if page.stem in ("scenarios", "simulating"):
        is_whole = "name" in tomllib.loads(text)
        shutil.copytree(ROOT / "simulations", tmp_path, dirs_exist_ok=True)
        (tmp_path / "example.toml").write_text(text if is_whole else f'extends = "pair.toml"\n{text}')
        load_scenario(tmp_path / "example.toml")
    else:
        peers = [{"name": name} for name in ("lagos", "lima", "tokyo")]
        parse_model(
            config.NodeConfig, {"name": "berlin", "peers": peers} | tomllib.loads(text), source=page.name
        )


def test_the_defaults_of_fine_tuning_are_those_of_the_code() -> None:
    page = ROOT / "docs/reference/configuration.md"
    (text,) = (block for block in blocks(page, "toml") if "averaging_share" in block)
    task = {"name": "text-classification", "pretrained": "some/model", "classes": ["a", "b"]}
    assert (
        tomllib.loads(text)
        == parse_model(config.NodeConfig, {"name": "a", "task": task}, source="").task.suggested()
    )


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(line.strip(), id=f"{page.stem}-{line.split('#')[0].strip()[:60]}")
        for page in PAGES
        for block in blocks(page, "sh")
        for line in block.replace("\\\n", " ").splitlines()
        if line.startswith("p2pcodistill ")
    ],
)
def test_commands_are_understood(command: str) -> None:
    cli._parser().parse_args(shlex.split(command.partition(" > ")[0], comments=True)[1:])


def anchors(page: Path) -> list[str]:
    """The anchors that GitHub generates for the headings."""
    text = re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    titles = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return [re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles]


@pytest.mark.parametrize("page", LINKED_PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_to_files_and_headings_that_exist(page: Path) -> None:
    text = re.sub(r"^```.*?^```$|`[^`\n]+`", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    broken = []
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        if link.startswith(("https://", "http://")):
            continue
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


def test_the_pages_that_messages_and_comments_name_exist() -> None:
    folders = ("p2pcodistill", "examples", "nodes", "simulations")
    suffixes = (".py", ".toml", ".yaml", ".service", ".sbatch")
    files = [file for folder in folders for file in (ROOT / folder).rglob("*") if file.suffix in suffixes]
    named = {page for file in files for page in re.findall(r"docs/[\w/-]+\.md", file.read_text())}
    assert named and [page for page in named if not (ROOT / page).is_file()] == []


def test_the_readme_has_at_most_900_words() -> None:
    assert len((ROOT / "README.md").read_text().split()) <= 900


def test_the_first_pages_quote_the_stored_results() -> None:
    text = (ROOT / "README.md").read_text() + (ROOT / "docs/explanations/choosing.md").read_text()
    measured = (ROOT / "benchmarks/RESULTS.md").read_text()
    sections = dict(zip(anchors(ROOT / "benchmarks/RESULTS.md"), re.split(r"\n#+ ", measured), strict=True))
    num_figures = 0
    for line in text.splitlines():
        if linked := re.findall(r"benchmarks/RESULTS.md#([\w-]+)\)", line):
            tables_of_line = "".join(sections[anchor] for anchor in linked)
            figures = re.findall(r"\d+\.\d+%?|\d+%", line)
            assert [each for each in figures if f"| {each} " not in tables_of_line] == [], line
            num_figures += len(figures)
    assert num_figures
    shares = re.search(
        r"helped (\d+%) of the sites and harmed (\d+%) in short runs\. .* helped (\d+%) and harmed (\d+%)",
        text,
    )
    averaged = re.findall(r"^\| `--average --wait` \| (\d+%) \| (\d+%) \|", measured, re.MULTILINE)
    assert shares and [*shares.groups()] == [each for row in averaged for each in row]


def test_each_promise_to_the_officer_names_tests_that_exist() -> None:
    page = (ROOT / "docs/reference/promises.md").read_text()
    promises = page.partition("| promise | test |\n|---|---|\n")[2].partition("\n\n")[0].splitlines()
    assert promises
    for promise in promises:
        named = re.findall(r"`(tests/[\w/]+\.py)::(\w+)`", promise)
        assert named, promise
        for path, name in named:
            assert f"def {name}(" in (ROOT / path).read_text(), f"{path} has no {name}"


def test_the_readme_leads_to_every_page() -> None:
    """By itself, or by a page to which it leads."""
    reached, ahead = set[Path](), [ROOT / "README.md"]
    while ahead:
        page = ahead.pop()
        if page not in reached:
            reached.add(page)
            links = re.findall(r"\]\(([^)#:\s]+\.md)", page.read_text())
            ahead += [(page.parent / link).resolve() for link in links]
    assert [page.name for page in DOCS if page.resolve() not in reached] == []


def test_the_index_and_the_navigation_list_every_page() -> None:
    names = [page.relative_to(ROOT / "docs").as_posix() for page in DOCS if page.name != "index.md"]
    for listing in ("docs/index.md", "mkdocs.yml"):
        assert [name for name in names if name not in (ROOT / listing).read_text()] == [], listing


def test_the_messages_that_troubleshooting_explains_are_those_of_the_code() -> None:
    source = "".join(path.read_text() for path in (ROOT / "p2pcodistill").rglob("*.py"))
    source = re.sub(r"[\"']\n\s*f?[\"']", "", source)  # messages that span lines
    rows = re.findall(r"^\| (`.*?) \|", (ROOT / "docs/how-to/troubleshooting.md").read_text(), re.MULTILINE)
    messages = [message for row in rows for message in re.findall(r"`([^`]+)`", row)]
    assert [message for message in messages if message not in source] == []


def test_what_the_architecture_page_names_exists_and_every_package_is_there() -> None:
    text = (ROOT / "docs/explanations/architecture.md").read_text()
    package = ROOT / "p2pcodistill"
    named = re.findall(r"`([\w./-]+(?:/|\.(?:py|md|toml)))`", text)
    assert [name for name in named if not (package / name).exists()] == []
    assert [
        path.parent.name for path in package.glob("*/__init__.py") if f"{path.parent.name}/" not in named
    ] == []

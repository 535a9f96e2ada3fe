"""Configuration: strict models, one-line errors that name the key, overrides, peers on the command line."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.core.config.site import parse_peer
from p2pcodistill.core.config.strict import MAX_CONFIG_FILE_BYTES, load_toml, override, parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.errors import ConfigError, UserError

PUBLIC = str(Identity.from_secrets(b"s" * 32, b"c" * 32).public)


def parse(table):
    return parse_model(NodeConfig, table, source="site.toml")


def test_a_minimal_file_has_the_documented_defaults():
    config = parse({"name": "berlin"})
    assert config.topology == "full"
    assert config.codistillation.exchange_interval_steps == 50
    assert config.codistillation.loss == "soft-cross-entropy"
    assert config.training.learning_rate_schedule == "cosine"
    assert (config.codistillation.teacher_precision, config.codistillation.published_average_decay) == (
        "float32",
        0,
    )
    assert (config.frames.delta, config.frames.keyframe) == ("adaptive", "fp16")


def test_order_and_initialisation_can_have_seeds_of_their_own():
    def of(site="berlin", **training):
        own = TrainingConfig(**training).of_site(site)
        assert own.order_seed is None
        return own.seed, own.seed if own.initialisation_seed is None else own.initialisation_seed

    plain, other = of(seed=1), of(seed=2)
    assert len({*plain, *other, *of("tokyo", seed=1)}) == 3
    assert of(seed=1, order_seed=2) == (other[0], plain[1]), (
        "initialisation of the first, order of the second"
    )
    assert of(seed=1, order_seed=1) == plain
    assert of(seed=1, order_seed=2, initialisation_seed=7) == (other[0], 7)


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ({}, "the key 'name' is missing"),
        ({"name": "b", "trainig": {}}, "unknown key 'trainig': did you mean 'training'"),
        (
            {"name": "b", "training": {"num_step": 3}},
            "unknown key 'training.num_step': did you mean 'num_steps'",
        ),
        ({"name": "b", "training": {"num_steps": "3"}}, "training.num_steps: .* got '3'"),
        ({"name": "b", "training": {"num_steps": -1}}, "training.num_steps: .* greater than or equal to 0"),
        (
            {"name": "b", "training": {"num_steps": 0}},
            "num_steps = 0 is for a pretrained classifier.*: raise it",
        ),
        ({"name": "b", "training": {"learning_rate": float("inf")}}, "training.learning_rate"),
        ({"name": "b", "codistillation": {"gate_margin": -0.5}}, "codistillation.gate_margin: .* equal to 0"),
        ({"name": "b", "codistillation": {"gate_margin": float("inf")}}, "codistillation.gate_margin"),
        ({"name": "b", "codistillation": {"max_staleness_steps": 0}}, "codistillation.max_staleness_steps"),
        ({"name": "b", "codistillation": {"max_staleness_step": 9}}, "did you mean 'max_staleness_steps'"),
        ({"name": "b", "codistillation": {"max_age_s": 0.0}}, "codistillation.max_age_s: .* greater than 0"),
        ({"name": "b", "codistillation": {"age_half_life_s": -1.0}}, "codistillation.age_half_life_s"),
        (
            {"name": "b", "codistillation": {"loss": "mse"}},
            "codistillation.loss: .*'squared-error', got 'mse'",
        ),
        (
            {"name": "b", "codistillation": {"published_average_decay": 1.0}},
            "published_average_decay: .* less than 1",
        ),
        (
            {"name": "b", "codistillation": {"teacher_precision": "int4"}},
            "teacher_precision: .*'int8', got 'int4'",
        ),
        ({"name": "b", "frames": {"delta": "2-bit"}}, "frames.delta: .*'off', got '2-bit'"),
        (
            {"name": "b", "frames": {"delta_budget_bytes": 0}},
            "frames.delta_budget_bytes: .* equal to 1",
        ),
        ({"name": "b", "frame": {}}, "unknown key 'frame': did you mean 'frames'"),
        (
            {"name": "b", "task": {"name": "vision"}},
            "task.name: unknown name 'vision': use one of 'language-model'",
        ),
        (
            {"name": "b", "task": {"shards": [3], "num_shards": 2}},
            "shard 3 .*num_shards = 2",
        ),
        ({"name": "b", "peers": [{"name": "t", "publc_identity": "x"}]}, "did you mean 'public_identity'"),
        ({"name": "b/c"}, "name: 'b/c' cannot name a site"),
        ({"name": "b", "run": "größe"}, "run: 'größe' cannot name a run: .* ASCII letters"),
        (
            {"name": "b", "codistillation": {"averaging_share": True}},
            r"codistillation\.averaging_share: .* number, or 'auto', got True$",
        ),
        ({"name": "b", "codistillation": {"averaging_share": "Auto"}}, "share: .* or 'auto', got 'Auto'$"),
        ({"name": "b", "codistillation": {"averaging_share": 2}}, "share: .* to 1, or 'auto', got 2$"),
        ({"name": "b", "codistillation": {"weight": {"a": 1}}}, "weight: .* or 'fitted'$"),
        (
            {"name": "b", "averaging_share": "auto"},
            r"'averaging_share': it belongs under \[codistillation\]$",
        ),
        ({"name": "b", "training": {"averaging_share": 1}}, r"it belongs under \[codistillation\]$"),
        ({"name": "b", "group": {"topology": "ring"}}, "'group.topology': it belongs above the first table"),
        ({"name": "b", "training": {"num_steps": -(10**4000)}}, r"training.num_steps: .* got -10{75}\.\.\.$"),
        ({"name": "b", "training": {"num_steps": 10**5000}}, "too many digits"),
        ({"name": "\udcff"}, "not Unicode"),
        (
            {"name": "b", "peers": [{"name": "t", "public_identity": 3}]},
            r"peers\.t\.public_identity: .* got 3",
        ),
        (
            {"name": "b", "peers": [{"name": "t", "public_identity": "PASTE HERE"}]},
            r"peers\.t\.public_identity: .*'p2p1-'.*'PASTE HERE'$",
        ),
        (
            {"name": "b", "peers": [{"name": "t", "public_identity": PUBLIC[:-1]}]},
            r"peers\.t\.public_identity: .*mistyped",
        ),
    ],
)
def test_every_mistake_is_one_line_that_names_the_key(table, message):
    with pytest.raises(ConfigError, match=message) as caught:
        parse(table)
    assert "\n" not in str(caught.value)
    assert str(caught.value).startswith("site.toml: ")


def test_members_are_sorted_by_default_and_checked_when_given():
    peers = [{"name": name} for name in ("tokyo", "lima")]
    assert parse({"name": "oslo", "peers": peers}).ordered_members == ("lima", "oslo", "tokyo")
    chosen = parse({"name": "oslo", "peers": peers, "members": ["tokyo", "oslo", "lima"]})
    assert chosen.ordered_members == ("tokyo", "oslo", "lima")
    with pytest.raises(ConfigError, match=r"^members \("):
        _ = parse({"name": "oslo", "peers": peers, "members": ["tokyo", "oslo"]}).ordered_members
    with pytest.raises(ConfigError, match="own name"):
        _ = parse({"name": "lima", "peers": peers}).ordered_members
    with pytest.raises(ConfigError, match="listed twice"):
        _ = parse({"name": "oslo", "peers": peers + peers[:1]}).ordered_members


def test_files_that_cannot_be_read_are_named(tmp_path):
    broken = tmp_path / "broken.toml"
    broken.write_text("name = \n")
    with pytest.raises(ConfigError, match=r"broken\.toml is not valid TOML.*line 1"):
        load_toml(broken)
    with pytest.raises(ConfigError, match=r"no such file: .*missing\.toml"):
        load_toml(tmp_path / "missing.toml")
    with pytest.raises(ConfigError, match="cannot read"):
        load_toml(tmp_path)
    (tmp_path / "binary.toml").write_bytes(b"name = '\xff'")
    with pytest.raises(ConfigError, match=r"binary\.toml, line 1, is not UTF-8"):
        load_toml(tmp_path / "binary.toml")
    with pytest.raises(ConfigError, match=r"cannot read .*broken\.toml/below\.toml: Not a directory"):
        load_toml(broken / "below.toml")
    with pytest.raises(ConfigError, match="File name too long"):
        load_toml(tmp_path / ("x" * 300))
    (tmp_path / "large.toml").write_bytes(b"#" * (MAX_CONFIG_FILE_BYTES + 1))
    with pytest.raises(ConfigError, match="larger than 1 MiB"):
        load_toml(tmp_path / "large.toml")


def test_files_are_read_as_windows_saves_them(tmp_path):
    path = tmp_path / "site.toml"
    for encoding in ("utf-8-sig", "utf-16"):
        path.write_text('name = "berlin"\r\nrun = "ü"\r\n', encoding=encoding)
        assert load_toml(path) == {"name": "berlin", "run": "ü"}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (
            "name = „berlin“",
            r"line 2 .*'„' \(DOUBLE LOW-9 QUOTATION MARK\).*plain quotes",
        ),
        (
            'name = "berlin”',
            r"line 2 .*'”' \(RIGHT DOUBLE QUOTATION MARK\).*plain quotes",
        ),
        ('name\u00a0= "b"', r"line 2 .*'\\xa0' \(NO-BREAK SPACE\).*delete"),
    ],
)
def test_characters_of_word_processors_are_named(tmp_path, line, message):
    (tmp_path / "site.toml").write_text(f'run = "„ü“"\n{line}\n')
    with pytest.raises(ConfigError, match=message):
        load_toml(tmp_path / "site.toml")


def test_a_key_in_capitals_is_a_misspelling():
    with pytest.raises(ConfigError, match=r"'TOPOLOGY'.*'topology'"):
        parse({"name": "b", "TOPOLOGY": "ring"})


EXCESSIVE = [
    ("task=" + "1" * 5000, "a number with too many digits"),
    ("task=0x" + "f" * 5000, "a number with too many digits"),
    ("task=" + "[" * 3000 + "]" * 3000, "nested too deeply"),
    ("task=" + "[" * 300 + "]" * 300, "nested too deeply"),
    ("task=" + "[" * 3000, "nested too deeply"),
    (".".join(["task"] * 3000) + "=1", "nested too deeply"),
]


@pytest.mark.parametrize(("assignment", "message"), EXCESSIVE)
def test_values_beyond_what_python_takes_are_one_line(tmp_path, assignment, message):
    path = tmp_path / "excessive.toml"
    path.write_text(f'name = "b"\n{assignment}\n')
    with pytest.raises(ConfigError, match=message) as caught:
        parse_model(NodeConfig, load_toml(path), source=str(path))
    assert str(caught.value).startswith(f"{path}: ") and "\n" not in str(caught.value)
    with pytest.raises(ConfigError, match=message) as caught:
        parse_model(NodeConfig, override({"name": "b"}, [assignment]), source="site.toml")
    assert str(caught.value).startswith(("site.toml: ", "--set task: ")) and "\n" not in str(caught.value)


def test_overrides_take_toml_values_or_plain_text():
    table = {"name": "b", "training": {"num_steps": 5, "seed": 1}}
    changed = override(table, ["training.num_steps=7", "codistillation.loss=kl", 'task.data=["x"]'])
    assert changed["training"] == {"num_steps": 7, "seed": 1}
    assert changed["codistillation"] == {"loss": "kl"}
    assert changed["task"] == {"data": ["x"]}
    assert table == {"name": "b", "training": {"num_steps": 5, "seed": 1}}


@pytest.mark.parametrize(
    ("assignment", "message"), [("num_steps", "KEY=VALUE"), ("name.x=1", "'name' is not a table")]
)
def test_overrides_that_make_no_sense(assignment, message):
    with pytest.raises(ConfigError, match=message):
        override({"name": "b"}, [assignment])


def test_peers_of_the_command_line():
    peer = parse_peer(f"tokyo=tcp://tokyo.example:5600#{PUBLIC}")
    assert (peer.name, peer.address) == ("tokyo", "tcp://tokyo.example:5600")
    assert str(peer.identity) == PUBLIC
    assert parse_peer(f"tokyo=#{PUBLIC}").address is None


@pytest.mark.parametrize(
    "address",
    [
        " tcp://tokyo.example:5600",
        "TCP://tokyo.example:5600",
        "tcp://tokyo.example:5600/",
        "tcp://tokyo.example:5600.",
        "tcp://tokyo.example.:5600",
        "<tcp://tokyo.example:5600>",
        "tcp://tokyo.\n> example:5600",
    ],
)
def test_addresses_may_come_out_of_an_email(address):
    expected = "tcp://tokyo.example:5600"
    assert parse_peer(f"tokyo={address}#{PUBLIC}").address == expected
    config = parse_model(NodeConfig, {"name": "berlin", "listen": address}, source="berlin.toml")
    assert config.listen == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("tokyo", "write NAME=tcp"),
        ("to/kyo=#x", "'to/kyo' cannot name a site"),
        ("tokyo=#x", "--peers tokyo: .*'p2p1-'"),
        (f"tokyo=\udcff#{PUBLIC}", "--peers tokyo: it is not Unicode text"),
    ],
)
def test_peers_that_make_no_sense(text, message):
    with pytest.raises(UserError, match=message):
        parse_peer(text)


@given(st.text(max_size=120))
def test_arbitrary_peers_are_refused_by_a_user_error(text):
    with pytest.raises(UserError):
        parse_peer(text)


FINE_TUNING = {"name": "text-classification", "pretrained": "some/model", "classes": ["a", "b"]}


def test_a_task_suggests_what_the_user_leaves_out():
    plain = parse({"name": "berlin"})
    adapters = parse({"name": "berlin", "task": FINE_TUNING})
    assert adapters.codistillation.burn_in_steps == 0 < adapters.codistillation.averaging_share
    assert adapters.training.num_steps < plain.training.num_steps
    whole = parse({"name": "berlin", "task": FINE_TUNING | {"adapter_rank": 0}})
    assert whole.training.learning_rate < adapters.training.learning_rate < plain.training.learning_rate
    # Also if that is the usual default.
    usual = {"num_steps": plain.training.num_steps, "learning_rate": plain.training.learning_rate}
    chosen = parse({"name": "berlin", "task": FINE_TUNING, "training": usual}).training
    assert (chosen.num_steps, chosen.learning_rate) == tuple(usual.values())
    assert chosen.warmup_steps == adapters.training.warmup_steps
    language = parse({"name": "berlin", "task": {"pretrained": "some/model"}}).task
    assert language.window_tokens > plain.task.window_tokens


def test_a_configuration_with_suggestions_is_the_same_when_read_again():
    config = parse({"name": "berlin", "task": FINE_TUNING})
    assert parse(config.model_dump(mode="json", exclude_none=True)) == config


def test_new_parts_of_pretrained_models_start_alike():
    training = TrainingConfig(seed=3)
    one, other = (training.of_site(site, starts_alike=True) for site in ("berlin", "tokyo"))
    assert one.initialisation_seed == other.initialisation_seed == 3
    assert one.seed != other.seed


@pytest.mark.parametrize(
    ("task", "message"),
    [
        (
            {"pretrained": "some/model", "num_layers": 3},
            "num_layers .* pretrained",
        ),
        ({"adapter_rank": 4}, "adapter_rank needs pretrained"),
        (FINE_TUNING | {"classes": ["a", "A "]}, "classes lists 'a' twice"),
        (FINE_TUNING | {"classes": ["a"]}, "task.classes"),
    ],
)
def test_fine_tuning_that_makes_no_sense(task, message):
    with pytest.raises(ConfigError, match=message):
        parse({"name": "berlin", "task": task})


@pytest.mark.parametrize(
    "line",
    [
        r'group.script = "C:\Users\ada\train.py"',
        r'group.script = "scripts\train.py"',
        r"group.script = 'C:\Users\ada\train.py'",
        r'group.script = "C:\\Users\\ada\\train.py"',
        r'run_folder = "runs\berlin"',
        r'run_folder = "runs\essen"',
        r'run_folder = "runs\"',
        r'topology = "graphs\ring.gml"',
        r'group = { script = "a.py", script_arguments = ["--data", "data\new.csv"] }',
        r'task = { name = "table", data = ["a.csv", "data\rows"] }',
    ],
)
@pytest.mark.parametrize("end", ["", "\r\n"])
def test_a_path_of_windows_gets_a_message_about_backslashes(tmp_path, line, end):
    (file := tmp_path / "site.toml").write_text(f'name = "berlin"\n{line}{end}')
    with pytest.raises(ConfigError, match=r"has a backslash.*forward slashes") as caught:
        parse_model(NodeConfig, load_toml(file), source=str(file))
    assert str(caught.value).isprintable()


def test_escapes_in_other_text_and_odd_names_that_exist_are_left_alone(tmp_path):
    (tmp_path / "old\\runs").mkdir()
    arguments = ["\t", "Q:\n{question}\nA:", "Be brief.\nUse German.", r"\d+\.csv"]
    table = {
        "name": "b",
        "run_folder": "old\\runs/b",
        "group": {"script": "a.py", "script_arguments": arguments},
    }
    assert [
        *parse_model(NodeConfig, table, source=str(tmp_path / "b.toml")).group.script_arguments
    ] == arguments

"""`p2pcodistill topology`: its figures match numbers calculated by hand, and invalid arguments cause one-line errors."""

import argparse
import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from helpers.wording import Naming

from p2pcodistill.cli import commands as cli
from p2pcodistill.cli.link_time import transfer_s
from p2pcodistill.cli.topology import Assumptions, figures
from p2pcodistill.core.topology.build import build_topology, default_members
from p2pcodistill.core.topology.density import CODEC_BITS
from p2pcodistill.core.topology.graph import LinkAttributes

WIDE_AREA = str(Path(__file__).parents[2] / "topologies" / "three-continents.json")


@pytest.fixture
def show(capsys):
    """Run `p2pcodistill topology` with these arguments. Returns status, output and errors."""

    def run(*arguments):
        status = cli.main(["topology", *map(str, arguments)])
        captured = capsys.readouterr()
        return status, captured.out, captured.err

    return run


def rows(output):
    """All lines but the first, as {name: value}."""
    return dict(line.strip().split("  ", 1) for line in output.splitlines()[1:] if "  " in line.strip())


def test_a_ring_of_eight(show):
    status, output, _ = show("ring:8", "--parameters", 100e6, "--codec", "fp16", "--exchange-interval-s", 60)
    assert status == 0 and output.splitlines()[0] == "ring:8"
    shown = {name: value.strip() for name, value in rows(output).items()}
    assert (
        shown
        == {
            "sites": "8",
            "edges, teacher -> student": "16",
            "teachers per site": "2",
            "students per site": "2",
            "diameter": "4 hops",
            "spectral gap": "0.195",
            "knowledge reaches everyone": "after 4 exchanges, mean 2.3",  # (1 + 1 + 2 + 2 + 3 + 3 + 4) / 7
            "which takes": "4 min, at 60 s per exchange",
            "checkpoint size": "200 MB: 100 M parameters at 16 bits",
            "upload per site and exchange": "400 MB",
            "download per site and exchange": "400 MB",
            "fp32 ring all-reduce": "420 GB each way in these 600 steps, 1,050 times as much",  # 2 * 7 / 8 * 400 MB * 600
            "teachers' forward passes": "+33% of a training step, as they take turns; with a fixed weight, so much for each",
            "copies of teachers in memory": "2",
        }
    )


def test_a_schedule_costs_compute_for_one_teacher_and_bytes_for_all(show):
    shown = rows(show("one-peer-exponential", "-n", 16, "--bits", 1, "--parameters", 8e6)[1])
    told = {name: value.strip() for name, value in shown.items()}
    assert told["schedule"] == "repeats after 4 exchanges"
    assert (told["teachers at a time"], told["teachers per site"]) == ("1", "4")
    assert told["spectral gap per exchange"] == Naming("1.000", "exact")
    assert told["knowledge reaches everyone"].startswith("after 4 exchanges")
    assert told["download per site and exchange"] == "4 MB"
    assert told["teachers' forward passes"].startswith("+33% of a training step")
    assert told["copies of teachers in memory"] == "4"


def test_figures_of_a_wide_area_file():
    assumptions = Assumptions(num_parameters=100e6, bits=0.8, exchange_interval_s=5.0)  # 10 MB per checkpoint
    facts = figures(build_topology(WIDE_AREA, default_members(WIDE_AREA)), assumptions)
    assert facts["checkpoint_bytes"] == 10e6
    # 8 s at 10 Mbit/s, and one and a half round trips for the announcement and the request.
    assert facts["slowest_link"] == {
        "from": "mumbai",
        "to": "berlin",
        "checkpoint_s": pytest.approx(8.18),
    }
    assert facts["upload_bytes"] == {"least": 10e6, "mean": 20e6, "most": 30e6}
    # From montreal to mumbai via virginia, oregon, tokyo and singapore: 5 s per site, and per link 80 Mbit plus its delay.
    links_s = [80 / 1000 + 0.008, 80 / 1000 + 0.033, 80 / 50 + 0.050, 80 / 500 + 0.035, 80 / 200 + 0.030]
    assert facts["spread_s"] - (5 * 5 + sum(links_s)) == pytest.approx(1.25, abs=0.5), "slow starts"
    assert facts["spread_exchanges"] == 5


@pytest.mark.parametrize(
    ("link", "num_bytes", "packet_bytes", "measured_mbit"),
    [
        (LinkAttributes(1000, 75), 88e6, 9000, 540),
        (LinkAttributes(1000, 75, 0.001), 88e6, 9000, 250),
        (LinkAttributes(20, 100), 8e6, 1500, 15.3),
    ],
)
def test_the_time_on_a_link_is_near_what_real_packets_took(link, num_bytes, packet_bytes, measured_mbit):
    assert 8e-6 * num_bytes / transfer_s(link, num_bytes, packet_bytes) == pytest.approx(
        measured_mbit, rel=0.25
    )


def test_distant_sites_need_a_longer_interval(show):
    near, far = (
        json.loads(show("pair", "--link-mbit", 1000, "--round-trip-ms", ms, "--json")[1])["job"][
            "shortest_intervals"
        ][0]
        for ms in (0, 150)
    )
    assert far["interval_s"] > near["interval_s"] + 0.3
    assert show("pair", "--round-trip-ms", "nan")[0] != 0


def test_a_link_that_is_slower_than_the_interval_is_told(show):
    assert show(WIDE_AREA)[1] == Naming("exchange interval", "lags")
    assert "longer than" not in show(WIDE_AREA, "--exchange-interval-s", 600)[1]


def test_knowledge_that_cannot_reach_everyone(show, tmp_path):
    (tmp_path / "g.edgelist").write_text("teacher student\n")
    output = show(tmp_path / "g.edgelist")[1]
    assert "never: teacher learns nothing of student" in output and "none: some sites cannot learn" in output
    facts = json.loads(show(tmp_path / "g.edgelist", "--json")[1])
    assert (facts["diameter_hops"], facts["spread_exchanges"], facts["spread_s"]) == (None, None, None)
    assert facts["cut_off"] == {"origin": "student", "never_reached": "teacher"}


def test_json_has_all_figures(show):
    status, output, _ = show("star", "--members", "hub,a,b,c,d", "--json", "--bits", 2, "--parameters", 4e6)
    facts = json.loads(output)
    assert status == 0 and facts["topology"] == "star"
    assert (facts["num_sites"], facts["num_edges"], facts["diameter_hops"]) == (5, 8, 2)
    assert facts["students"] == {"least": 1, "mean": 1.6, "most": 4}
    assert facts["upload_bytes"]["most"] == 4e6 and facts["teacher_compute_ratio"]["most"] == pytest.approx(
        1 / 3
    )
    assert facts["spread_s"] == 10.0 and facts["slowest_link"] is None


@pytest.mark.parametrize("spec", ["random-matching", "full", "line", "hypercube"])
def test_two_sites_and_one(show, spec):
    assert show(spec, "-n", 2)[0] == show(spec, "-n", 1)[0] == 0


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["ring"], "-n 8"),
        (["ring:8", "-n", "7"], "'ring:8' is for 8 sites, but this run has 7"),
        (["rign:8"], "did you mean 'ring'?"),
        (["ring", "-n", "0"], "-n must be between 1 and 10,000, not 0"),
        (["ring", "--members", "a,b c"], "'b c' cannot name a site"),
        (["ring", "--members", "a,b,a"], "'a' is listed twice"),
        (["ring:8", "--parameters", "-3"], "--parameters must be greater than 0, not -3"),
        (["ring:8", "--bits", "nan"], "--bits must be greater than 0, not nan"),
        (["ring:8", "--step-s", "0"], "--step-s must be greater than 0"),
        (["ring:8", "--exchange-interval-s", "inf"], "--exchange-interval-s must be greater than 0"),
        (["ring:8", "--exchange-interval-steps", "0"], "--exchange-interval-steps must be greater than 0"),
        (["ring:8", "--draw", "ring.bmp"], "--draw ring.bmp: the file must end in .png, .svg, .pdf"),
        (["ring:8", "--draw", "no-folder/ring.png"], "no-folder/ring.png: No such file"),
        (["gone.json"], "no topology file gone.json"),
    ],
)
def test_what_makes_no_sense_is_one_line(show, tmp_path, monkeypatch, arguments, message):
    monkeypatch.chdir(tmp_path)
    status, output, errors = show(*arguments)
    assert (status, output, errors.count("\n")) == (2, "", 1)
    assert message in errors


def test_adapters_are_small_but_the_first_checkpoint_counts(show):
    _, output, _ = show("pair", "--parameters", 82e6, "--trained", 3e5, "--exchanges", 2, "--json")
    facts = json.loads(output)
    assert facts["checkpoint_bytes"] == pytest.approx(3e5 / 8 * (13.8 + 4.0) / 2)
    assert facts["teacher_compute_ratio"]["mean"] == 0.5
    sizes = [json.loads(show("pair", "--exchanges", n, "--json")[1])["checkpoint_bytes"] for n in (1, 5, 40)]
    assert sizes == pytest.approx([100e6 / 8 * bits for bits in (13.8, 3.19, 0.87)], rel=0.01)


def test_the_help_offers_the_codecs_that_there_are():
    commands = next(a for a in cli._parser()._actions if isinstance(a, argparse._SubParsersAction))
    codec = next(a for a in commands.choices["topology"]._actions if a.dest == "codec")
    assert list(codec.choices) == list(CODEC_BITS)


def test_a_reader_may_stop_reading(tmp_path):
    command = f"{shlex.quote(sys.executable)} -m p2pcodistill topology ring:8 | true; echo ${{PIPESTATUS[0]}}"
    result = subprocess.run(["bash", "-c", command], capture_output=True, text=True, cwd=tmp_path)
    assert result.stdout.strip() in ("0", "141") and result.stderr == ""


def test_a_star_has_its_hub_in_the_table_and_the_picture(show, tmp_path):
    output = show("star", "--members", "zurich,leuven,tartu", "--draw", tmp_path / "star.svg")[1]
    assert rows(output)["hub"].strip() == "zurich" and "hub: zurich" in (tmp_path / "star.svg").read_text()
    assert "hub" not in show("-n", 3)[1], "the default is the full graph"


def test_the_hub_of_a_global_model_passes_on_all_frames(show):
    told = rows(show("star:5", "--global-model", "--bits", 1, "--parameters", 8e6)[1])
    assert told["upload per site and exchange"] == Naming("1 MB to 16 MB", "mean 4 MB", "bound")
    assert "spectral gap" not in told
    assert "schedule" not in rows(show("one-peer-exponential:8", "--global-model")[1])


def test_averaging_has_the_spectral_gap_of_its_own_coefficients(show):
    gaps = [json.loads(show("star:5", "--json", *mode)[1])["spectral_gap"] for mode in ((), ("--average",))]
    assert gaps == pytest.approx([0.2, 0.5])


def test_sizes_that_depend_on_the_training_come_with_a_bound(show):
    assert rows(show("ring:8", "--average")[1])["upper bound"] == Naming("800 MB", "estimates")


def test_a_number_of_sites_takes_the_names_of_a_file_and_what_was_merged_is_said(show, tmp_path):
    (tmp_path / "g.edgelist").write_text("b a\nc a\na a\n")
    status, output, errors = show(tmp_path / "g.edgelist", "-n", 3, "--json")
    assert (status, json.loads(output)["hub"], errors.count("self-loop")) == (0, "a", 1)


def test_a_global_model_says_that_it_ignores_the_weights_of_a_file(show, tmp_path):
    (path := tmp_path / "mixing.csv").write_text("0.7,0.3,0\n0.3,0.5,0.2\n0,0.2,0.8\n")
    assert show(path, "--global-model")[2].count("a global model ignores the weights") == 1
    assert "ignores" not in show(path)[2]

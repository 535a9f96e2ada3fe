"""Networks in the two formats of SNDlib."""

import pytest

from p2pcodistill.core.topology.files import read_graph_file
from p2pcodistill.errors import TopologyError

NATIVE = """?SNDlib native format; type: network; version: 1.0
META (
  unit = MBITPERSEC
)
NODES (
  ash ( 1.0 2.0 )
  elm  # without a place
  oak ( 3.0 -4.0 )
)
LINKS (
  L1 ( ash elm ) 0.00 0.00 0.00 7.00 ( 40.00 1.00 )
  L2 ( elm ash ) 0.00 0.00 0.00 7.00 ( )
  L3 ( oak elm ) 0.00 0.00 0.00 7.00 ( )
)
DEMANDS (
  D1 ( ash oak ) 1 5.00 UNLIMITED
)
"""
XML = """<?xml version="1.0" encoding="ISO-8859-1"?>
<network xmlns="http://sndlib.zib.de/network" version="1.0"><networkStructure>
<nodes><node id="ash"/><node id="elm"/><node id="oak"/></nodes>
<links>
<link id="L1"><source>ash</source><target>elm</target></link>
<link id="L2"><source>elm</source><target>ash</target></link>
<link id="L3"><source>oak</source><target>elm</target></link>
</links></networkStructure>
<demands><demand id="D1"><source>ash</source><target>oak</target></demand></demands></network>
"""
FILES = pytest.mark.parametrize(("name", "text"), [("g.txt", NATIVE), ("g.xml", XML)], ids=["native", "xml"])


@FILES
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_links_go_both_ways_and_demands_are_none(tmp_path, name, text, encoding):
    (tmp_path / name).write_text(text, encoding=encoding)
    graph = read_graph_file(tmp_path / name)
    assert graph.nodes == ("ash", "elm", "oak")
    assert {f"{a} {b}" for a, b, _ in graph.edges} == {"ash elm", "elm ash", "oak elm", "elm oak"}
    assert graph.notes == (f"{tmp_path / name}: merged 1 parallel link",)


@FILES
def test_a_file_that_is_cut_off_or_misspelt_is_refused(tmp_path, name, text):
    (tmp_path / name).write_text(text[: text.index("L3")])
    with pytest.raises(TopologyError, match="is not a valid"):
        read_graph_file(tmp_path / name)
    (tmp_path / name).write_text(text.replace("oak", "oaks", 1))
    with pytest.raises(TopologyError, match="'oak', which is the id of no node"):
        read_graph_file(tmp_path / name)


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("g.txt", NATIVE.partition("LINKS")[0], "lacks nodes or links"),
        ("g.txt", NATIVE.replace("( oak elm )", "( oak )"), "line 13"),
        ("g.xml", "<html/>", "neither GraphML nor a network of SNDlib"),
    ],
)
def test_other_files_say_what_they_lack(tmp_path, name, text, message):
    (tmp_path / name).write_text(text)
    with pytest.raises(TopologyError, match=message):
        read_graph_file(tmp_path / name)

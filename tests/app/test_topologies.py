from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import rolecall as rc
from rolecall.app.topologies import describe_graph, edges_of, neighbours
from rolecall.core.errors import ConfigError
from rolecall.learn import MLP

MEMBERS = [f"client{index}/gossip" for index in range(1, 11)]
ALL = ["complete", "ring", "line", "star", "star(client4)", "grid", "regular(4)", "small-world(4, 0.2)", "random(0.5)"]


def reachable(graph: dict[str, list[str]], start: str) -> set[str]:
    found, to_visit = {start}, [start]
    while to_visit:
        new = [other for other in graph[to_visit.pop()] if other not in found]
        found.update(new)
        to_visit.extend(new)
    return found


@pytest.mark.parametrize("spec", ALL)
def test_a_graph_is_undirected_connected_and_in_natural_order(spec: str) -> None:
    graph = neighbours(spec, MEMBERS, seed=3)
    assert list(graph) == MEMBERS
    assert reachable(graph, MEMBERS[0]) == set(MEMBERS)
    for member, others in graph.items():
        assert member not in others
        assert others == [name for name in MEMBERS if name in others]
        assert all(member in graph[other] for other in others)


@pytest.mark.parametrize("spec", ALL)
def test_the_order_of_the_members_does_not_matter(spec: str) -> None:
    assert neighbours(spec, MEMBERS[::-1], seed=3) == neighbours(spec, MEMBERS, seed=3)


@pytest.mark.parametrize("spec", [spec for spec in ALL if "client4" not in spec])
def test_a_member_alone_has_no_neighbours(spec: str) -> None:
    assert neighbours(spec, ["a/b"], seed=1) == {"a/b": []}
    assert neighbours(spec, [], seed=1) == {}


def test_shapes() -> None:
    assert neighbours("ring", ["a", "b", "c", "d"])["a"] == ["b", "d"]
    assert neighbours("ring", ["a", "b"]) == {"a": ["b"], "b": ["a"]}
    assert neighbours("line", ["a", "b", "c"]) == {"a": ["b"], "b": ["a", "c"], "c": ["b"]}
    assert neighbours("star", ["b", "a", "c"]) == {"a": ["b", "c"], "b": ["a"], "c": ["a"]}
    assert neighbours("star(c)", ["a/x", "b/x", "c/x"])["c/x"] == ["a/x", "b/x"]
    assert neighbours("complete", ["a", "b", "c"])["b"] == ["a", "c"]
    assert neighbours("grid", list("abcdef")) == {
        "a": ["b", "d"],
        "b": ["a", "c", "e"],
        "c": ["b", "f"],
        "d": ["a", "e"],
        "e": ["b", "d", "f"],
        "f": ["c", "e"],
    }


@given(st.integers(2, 40))
def test_a_grid_holds_any_number(size: int) -> None:
    graph = neighbours("grid", [f"n{index}" for index in range(size)])
    assert reachable(graph, "n0") == set(graph)
    assert max(len(others) for others in graph.values()) <= 4


@given(st.integers(1, 12), st.integers(0, 9))
def test_a_regular_graph_gives_everybody_as_many(half: int, seed: int) -> None:
    members = [f"n{index}" for index in range(2 * half + 3)]
    graph = neighbours("regular(2)", members, seed)
    assert {len(others) for others in graph.values()} == {2}


def test_seeds_give_different_graphs_and_each_seed_the_same() -> None:
    graphs = [neighbours("regular(4)", MEMBERS, seed) for seed in range(8)]
    assert len({str(graph) for graph in graphs}) > 4
    assert graphs[3] == neighbours("regular(4)", MEMBERS, 3)


@pytest.mark.integration
def test_another_process_with_other_hashes_draws_the_same_graph() -> None:
    specs = ["regular(4)", "small-world(4, 0.3)", "random(0.4)"]
    code = f"from rolecall.app.topologies import neighbours\nprint([neighbours(s, {MEMBERS}, 5) for s in {specs}])"
    for hashes in ("1", "2"):
        done = subprocess.run(
            [sys.executable, "-c", code], env={"PYTHONHASHSEED": hashes}, capture_output=True, text=True, check=True
        )
        assert done.stdout.strip() == str([neighbours(spec, MEMBERS, 5) for spec in specs])


def test_the_lists_are_the_callers_own() -> None:
    neighbours("ring", MEMBERS)[MEMBERS[0]].clear()
    assert len(neighbours("ring", MEMBERS)[MEMBERS[0]]) == 2


@pytest.mark.parametrize(
    ("spec", "says"),
    [
        ("rng", "Did you mean 'ring'"),
        ("ring(3)", "written ring"),
        ("regular", r"written regular\(K\)"),
        ("regular(4", "closing parenthesis"),
        ("regular(four)", "'four', expected an integer"),
        ("regular(0)", "at least one neighbour"),
        ("random(2)", "expected a number from 0 to 1"),
        ("random(nan)", "expected a number from 0 to 1"),
        ("random(0.01)", "sampled graphs connected all 10"),
        ("small-world(3, 0.1)", "Use an even number"),
        ("small-world(4)", r"written small-world\(K, P\)"),
        ("star(client11)", "its centre is not among the members. Did you mean"),
        ("file(/nowhere/edges.txt)", "cannot be read"),
    ],
)
def test_a_topology_that_cannot_be_made_says_why(spec: str, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        neighbours(spec, MEMBERS)


def test_an_odd_product_names_a_way_out() -> None:
    with pytest.raises(ConfigError, match=r"one of the two numbers must be even. Use regular\(4\)"):
        neighbours("regular(3)", MEMBERS[:5])


def test_a_group_too_small_for_a_regular_graph_is_complete() -> None:
    for size in range(1, 6):
        assert neighbours("regular(4)", MEMBERS[:size]) == neighbours("complete", MEMBERS[:size])


def test_a_specification_is_checked_without_members() -> None:
    assert neighbours("regular(400)", []) == {}
    with pytest.raises(ConfigError, match=r"no such topology. Available: complete, .*regular\(K\)"):
        neighbours("torus", [])


def test_edges_from_a_file(tmp_path: Path) -> None:
    file = tmp_path / "edges.txt"
    file.write_text("# the plant\nclient1 client2\nclient2/gossip client3  # a slow one\n\n")
    graph = neighbours(f"file({file})", MEMBERS[:4])
    assert graph == {
        MEMBERS[0]: [MEMBERS[1]],
        MEMBERS[1]: [MEMBERS[0], MEMBERS[2]],
        MEMBERS[2]: [MEMBERS[1]],
        MEMBERS[3]: [],
    }


@pytest.mark.parametrize("topology", ["complete", "ring", "star", "regular(3)", "random(0.4)"])
def test_what_was_drawn_can_be_read_again(topology: str) -> None:
    for size in (0, 1, 2, 10):
        graph = neighbours(topology, MEMBERS[:size], 5)
        assert neighbours(edges_of(graph), MEMBERS[:size]) == graph


def test_a_wrong_line_in_a_file_is_named(tmp_path: Path) -> None:
    file = tmp_path / "edges.txt"
    file.write_text("client1 client2\nclient1\n")
    with pytest.raises(ConfigError, match=r"edges.txt:2: found 1 names, expected two"):
        neighbours(f"file({file})", MEMBERS)


def test_a_node_with_two_members_must_be_told_apart(tmp_path: Path) -> None:
    file = tmp_path / "edges.txt"
    file.write_text("a b\n")
    with pytest.raises(ConfigError, match="'a' could be a/x or a/y"):
        neighbours(f"file({file})", ["a/x", "a/y", "b/x"])


NODES = [f"node{number}/worker" for number in range(1, 5)]
KITE = {  # a triangle with a tail, which no shift of the numbers maps to itself
    NODES[0]: [NODES[1], NODES[2]],
    NODES[1]: [NODES[0], NODES[2]],
    NODES[2]: [NODES[0], NODES[1], NODES[3]],
    NODES[3]: [NODES[2]],
}
PAIRS = [(0, 1), (1, 2), (2, 0), (2, 3)]


def lines(form):
    return "".join(form.format(a=a, b=b, one=f"node{a + 1}", other=f"node{b + 1}") + "\n" for a, b in PAIRS)


@pytest.mark.parametrize(
    "content",
    [
        *map(lines, ["{a} {b}", "{a},{b}", "{a}\t{b}", "{a};{b};", "{a}-{b}", "{a} {b} {{}}", "{a:.18e} {b:.18e}"]),
        *map(lines, ['"{one}", "{other}"', "{one} -> {other}", "{one} -- {other}", "{one}|{other}/worker"]),
        *(first + lines("{a} {b}") for first in ["4\n", "4 4\n", "Quelle Ziel\n", "node1,node2\n", "\ufeff4\r\n"]),
        "Plant network, 2024\n,,\nSource,Target\n" + lines("{one},{other}"),
        "4\n1 2\n0 2\n0 1 3\n2\n",
        lines("{one} {other}").replace("\n", "\r"),
        lines("{one} {other}").encode("utf-16"),
        ("# Köln\n" + lines("{one} {other}")).encode("cp1252"),
    ],
)
def test_a_graph_file_is_read_as_it_is_meant(tmp_path, content):
    file = tmp_path / "plant, east (2).txt"
    file.write_bytes(content if isinstance(content, bytes) else content.encode())
    assert neighbours(f"file({file})", NODES) == KITE


@pytest.mark.parametrize(
    ("content", "says"),
    [
        ("node1 node2\n\nnode2 nod3\n", r":3: 'nod3' is not a member of the graph. Did you mean 'node3'"),
        ("n1 n2\nnode2 node3\n", r":1: 'n1' is not a member"),
        ("O 1\n1 2\n", r":1: 'O' is not a member"),
        ("0 1\nsource target\n1 2\n", r":2: 'source' is not a member"),
        ("1 2\n2 3\n3 4\n", r":3: there is no member number 4 among 4. Number them from 0 to 3"),
        ("0 1\n-1 2\n", r":2: '-1' is not a member"),
        ("16\n0 1\n", r":1: the graph is for 16 members, and there are 4"),
        ("0 1 0.5\n", r":1: found 3 names, expected two. .*without a weight"),
        ("4\n1 3\n0 2\n1 3\n0 2\n", r":2: the lines could be edges, or the neighbours of each member"),
    ],
)
def test_no_line_of_a_graph_file_is_skipped(tmp_path, content, says):
    (tmp_path / "edges.txt").write_text(content)
    with pytest.raises(ConfigError, match=f"edges.txt{says}"):
        neighbours(f"file({tmp_path / 'edges.txt'})", NODES)


def test_a_changed_file_is_read_again_and_isolated_members_are_reported(tmp_path, caplog):
    file = tmp_path / "edges.txt"
    file.write_text(lines("{a} {b}"))
    assert neighbours(f"file({file})", NODES) == KITE
    assert not caplog.text
    file.write_text("0 1\n")
    assert neighbours(f"file({file})", NODES)[NODES[2]] == []
    assert "2 of 4 members have no neighbour, such as node3/worker" in caplog.text


def test_numbers_are_names_where_nodes_have_such_names():
    assert neighbours("pairs(1 2)", ["1/a", "2/a", "3/a"])["1/a"] == ["2/a"]
    with pytest.raises(ConfigError, match="'0' is not a member"):
        neighbours("pairs(0 1)", ["1/a", "2/a", "3/a"])


def test_edges_without_a_file():
    import networkx

    for graph in PAIRS, networkx.from_edgelist(PAIRS), KITE, "pairs(node1, node2; 1 2; 2 0; 2 3)", "edges(1, 2; 2; 3)":
        assert neighbours(describe_graph(graph), NODES) == KITE
    with pytest.raises(ConfigError, match="not a list of edges"):
        describe_graph([(0, 1, 0.5)])


@pytest.mark.parametrize(
    ("topology", "says"),
    [
        ("pairs(0 1; node2 node9)", "edge 2: 'node9' is not a member"),
        ("edges(1 99;;)", "'99' is not a number from 0 to 3"),
        ("edges(node1 node2)", r"'node1' is not a number .* write pairs\("),
        ("edges(1;2;3;0;1)", "5 rows for 4 members"),
        ("edges(0 1; 0 2; 0 3)", r"its own neighbour.* write pairs\("),
    ],
)
def test_no_edge_in_a_topology_is_skipped(topology, says):
    with pytest.raises(ConfigError, match=says):
        neighbours(topology, NODES)


def test_a_builder_takes_edges_and_refuses_wrong_ones(tmp_path):
    from rolecall.app.structure import Relationships
    from rolecall.architectures import dpsgd, gossip

    (tmp_path / "kite.edges").write_text("4\n" + lines("{a} {b}"))
    for graph in PAIRS, tmp_path / "kite.edges":
        app = rc.expand(dpsgd.app(MLP, "digits", nodes=4, topology=graph))
        found = {node: Relationships(app).resolved(node)["neighbours"] for node in NODES}
        assert {node: list(target.patterns) for node, target in found.items()} == KITE
    with pytest.raises(ConfigError, match="edge 4: there is no member number 3 among 3"):
        rc.expand(gossip.app(MLP, "digits", nodes=3, topology=PAIRS))

"""Each part of a connection is written by one module, which its declaration names."""

from __future__ import annotations

import re

from tests.project.sources import ROOT

REQUESTS = ROOT / "server/requests"
OWNER = re.compile(r"^cdef struct (\w+):\n    # Owner: (\w+)\.", re.MULTILINE)
WRITERS = r"(?:put_\w+|buffer_(?:free|reset|init|reserve)|vector_(?:raise|merge|load|lower|free))"


def owners() -> dict[str, str]:
    """The owning module of each part, by its name in `Connection`."""
    header = (REQUESTS / "connections/connection.pxd").read_text(encoding="utf-8")
    by_type = dict(OWNER.findall(header))
    body = header.partition("cdef struct Connection:")[2].partition("\n\n")[0]
    members = re.findall(r"^    (\w+) (\w+)", body, re.MULTILINE)
    assert {kind for kind, _ in members} - by_type.keys() == {"Buffer", "Parser", "size_t", "uint64_t"}
    return {name: by_type[kind] for kind, name in members if kind in by_type}


def written_parts(line: str, parts: list[str]) -> set[str]:
    code = line.partition("#")[0]
    part = rf"(?:\bc|\.connection|\.first|\])\.({'|'.join(parts)})\.\w"
    # Everything before the last assignment operator outside parentheses is a target.
    assignment = re.match(r"([^(]*[^=!<>(])(?:[-+|&]?=)(?!=)", code)
    targets = assignment[1] if assignment and not code.lstrip().startswith("cdef ") else ""
    targets = re.sub(r"\[[^]]*\]", "[]", targets)
    return {*re.findall(part, targets), *re.findall(rf"{WRITERS}\(&[\w.]*?{part}", code)}


def test_writes_are_recognized():
    parts = ["read", "held"]
    assert written_parts("c.read.credit -= 1", parts) == {"read"}
    assert written_parts("x, slot.connection.held.start = 0, c.read.credit", parts) == {"held"}
    assert written_parts("failed |= put_bytes(&c.held.spans, &span, size)", parts) == {"held"}
    assert written_parts("if c.read.credit == 0 and c.held.start >= 1:", parts) == set()


def test_only_its_owner_writes_a_part():
    owner = owners()
    foreign = [
        f"{path.name}:{number} writes {part}, of {owner[part]}"
        for path in sorted(REQUESTS.rglob("*.p[xy][dx]"))
        if path.name != "connection.pyx"  # constructs and frees all parts
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        for part in written_parts(line, list(owner))
        if path.stem != owner[part]
    ]
    assert not foreign


def test_only_the_connection_shortens_its_output():
    shortens = re.compile(r"\.output(\.size)? [-+]?= |buffer_(free|reset|init)\(&[\w.]*\.output\)")
    paths = [path for path in REQUESTS.rglob("*.p[xy][dx]") if shortens.search(path.read_text(encoding="utf-8"))]
    assert {path.stem for path in paths} == {"connection"}

"""Code outside the types' folders asks the table of kinds, instead of comparing kinds."""

import re

import pytest

from everwrite.types.table import EVENT_NAMES, KIND_NAMES, REDIS_NAMES
from tests.project.sources import sources
from tests.support import ROOT

FILES_MAX = 20
# Strings are part of the merge core, so code may ask whether a key is one.
CONSTANT = r"(?:Kind\.)?KIND_(?!NONE|STRING|LAST|NAMES|NUMBERS)[A-Z]"
NAME = "|".join(sorted({*KIND_NAMES, *EVENT_NAMES, *REDIS_NAMES} - {"", "none", "string"}))
COMPARISON = re.compile(
    rf"(?:[=!<>]=|(?<![<>])[<>]|\bin \((?:[\w.]+, )*) ?{CONSTANT}|{CONSTANT}\w* [=!<>]="
    rf'|(?:kind|type)\w*(?:\(.*?\))? (?:[=!]=|(?:not )?in) [({{\[]?(?:b?"\w+", )*b?"(?:{NAME})"'
    r"|(?:isinstance\([\w.]+, \(?|case )(?:List|Set|Hash|SortedSet|Stream|Document)\b"
)


@pytest.mark.slow
def test_few_files_compare_kinds():
    paths = {path.relative_to(ROOT): path for path in sources(".py", ".pyx", ".pxd")}
    found = [
        str(name)
        for name, path in paths.items()
        if "types" not in name.parts and COMPARISON.search(path.read_text(encoding="utf-8"))
    ]
    assert len(found) <= FILES_MAX, "use `TRAITS`, `DataType`, `types_with` or a `Form`:\n" + "\n".join(found)


def test_no_range_of_kinds_ends_at_a_part():
    # A new type gets the number after these two.
    bound = re.compile(r"(?:(?<!<)<|>)=? (?:Kind\.)?KIND_(?:ENDED|HIDDEN)|range\(.*KIND_(?:ENDED|HIDDEN)")
    assert not [path.name for path in sources(".pyx", ".pxd") if bound.search(path.read_text(encoding="utf-8"))]


@pytest.mark.parametrize(
    "line",
    [
        "if kind == KIND_JSON:",
        "if part.kind not in (KIND_STRING, Kind.KIND_MAP):",
        'if store.kind(key) != "sorted set":',
        'if event.type in ("string", "zset"):',
        "if isinstance(entry.value, Hash):",
    ],
)
def test_every_form_of_comparison_is_seen(line):
    assert COMPARISON.search(line)

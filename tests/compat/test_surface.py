"""The current public surface is a superset of that of every release."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pkgutil import resolve_name
from typing import Any

import pytest

from everwrite.server.common.settings.node_config import NodeConfig
from tests.compat.releases import RELEASES
from tests.compat.surface import FOLDER, SECTIONS, Entries, accepts_same_calls, cli_commands, describe, parameters

SNAPSHOTS = sorted(FOLDER.glob("surface-*.json"))
# Released defaults that have changed on purpose, as the changelog says: their text in a snapshot, then and now.
NEW_DEFAULTS = {
    "script_time_limit_ms=300": "script_time_limit_ms=0",
    '"EVERWRITE_SCRIPT_TIME_LIMIT_MS", "default": "300"': '"EVERWRITE_SCRIPT_TIME_LIMIT_MS", "default": "0"',
    '268435456", "keyword block_cache_bytes=268435456': (
        f'268435456", "keyword block_cache_bytes={NodeConfig().block_cache_bytes}'
    ),
    "log_keep_bytes=1073741824": "log_keep_bytes=None",
    '_LOG_KEEP_BYTES", "default": "1073741824"': '_LOG_KEEP_BYTES", "default": "what peers lack"',
    # Shares of the memory of the machines that recorded the snapshots.
    "index_bytes=6319037440": f"index_bytes={NodeConfig().index_bytes}",
    "keyword memtable_bytes=268435456": f"keyword memtable_bytes={NodeConfig().memtable_bytes}",
    "keyword cache_bytes=67108864": f"keyword cache_bytes={NodeConfig().cache_bytes}",
    "block_cache_bytes=3159192064": f"block_cache_bytes={NodeConfig().block_cache_bytes}",
    "block_cache_bytes=3159518720": f"block_cache_bytes={NodeConfig().block_cache_bytes}",
    '_BLOCK_CACHE_BYTES", "default": "268435456"': '_BLOCK_CACHE_BYTES", "default": "1/8 of memory"',
}


@pytest.fixture(params=SNAPSHOTS, ids=lambda path: path.stem)
def released(request: pytest.FixtureRequest) -> dict[str, Entries]:
    text = request.param.read_text(encoding="ascii")
    for old, new in NEW_DEFAULTS.items():
        text = text.replace(old, new)
    return json.loads(text)


def differences(path: str, old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    """The incompatible changes of one entry. Lists may grow, parameters may become optional; the rest is equal."""
    for field, was in old.items():
        now = new.get(field)
        if field == "parameters":
            compatible = now is not None and accepts_same_calls(was, now)
        elif field == "arity":
            # A negative arity is a minimum.
            compatible = was == now or (now is not None and 0 < -now <= abs(was))
        elif field == "required":
            compatible = was or not now
        else:
            compatible = set(was) <= set(now or ()) if isinstance(was, list) else was == now
        if not compatible:
            yield f"{path}: {field} was {was}, is {now}"


def python_differences(path: str, old: dict[str, Any]) -> Iterator[str]:
    """The incompatible changes of one name, looked up by its released import path."""
    module, _, qualified = path.partition(":")
    owner, _, name = qualified.rpartition(".")
    try:
        value = resolve_name(path)
        new = describe(resolve_name(f"{module}:{owner}"), name)
        new["bases"] = [base for base in old.get("bases", ()) if issubclass(value, resolve_name(base))]
        if "same_as" in old and resolve_name(old["same_as"]) is value:
            new["same_as"] = old["same_as"]
    except (ImportError, AttributeError) as error:
        yield f"{path}: {error}"
    else:
        yield from differences(path, old, new)


def test_every_release_has_a_snapshot() -> None:
    assert [path.stem.removesuffix(".0") for path in SNAPSHOTS] == [f"surface-{each}" for each in RELEASES]


def test_python_api_is_compatible(released: dict[str, Entries]) -> None:
    problems = [line for path, old in released["python"].items() for line in python_differences(path, old)]
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize("section", SECTIONS)
def test_interface_is_compatible(released: dict[str, Entries], section: str) -> None:
    current = SECTIONS[section]()
    problems: list[str] = []
    for path, old in released[section].items():
        problems += differences(path, old, current[path]) if path in current else [f"{path}: missing"]
    assert not problems, "\n".join(problems)


def test_released_commands_have_no_new_required_parameters(released: dict[str, Entries]) -> None:
    added = [path for path, entry in cli_commands().items() if entry.get("required") and path not in released["cli"]]
    assert [path for path in added if path.rpartition(" ")[0] in released["cli"]] == []


@pytest.mark.parametrize(
    ("changed", "compatible"),
    [
        (lambda a, b=1, *, c=2: None, True),
        (lambda a, b=1, d=0, *, e=0, c=2, **more: None, True),
        (lambda a=0, b=1, c=2: None, True),
        (lambda a, b=1: None, False),
        (lambda renamed, b=1, *, c=2: None, False),
        (lambda a, b=9, *, c=2: None, False),
        (lambda a, b, *, c=2: None, False),
        (lambda a, d=0, b=1, *, c=2: None, False),
        (lambda a, *, b=1, c=2: None, False),
        (lambda a, /, b=1, *, c=2: None, False),
        (lambda a, b=1, *, c=2, required: None, False),
    ],
)
def test_signature_comparison(changed: Any, compatible: bool) -> None:
    assert accepts_same_calls(parameters(lambda a, b=1, *, c=2: None), parameters(changed)) is compatible

"""The rules of the repository that no linter knows."""

from __future__ import annotations

import ast
import importlib
import inspect
import re
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from types import ModuleType

import pytest

import everwrite
from tests.project.sources import module_of, sources
from tests.support import ROOT, lines_of

TEXT_SUFFIXES = {"", ".cfg", ".in", ".md", ".pxd", ".py", ".pyi", ".pyx", ".toml", ".txt", ".typed", ".yaml", ".yml"}
IGNORED = [line for line in lines_of(ROOT / ".gitignore") if line]
OUR_DOTFILES = {".ci", ".github", ".gitignore"}
CODE_SUFFIXES = {".pxd", ".py", ".pyi", ".pyx"}
# Spelled in two parts, so that this file passes its own rules.
MACHINE_PATHS = re.compile(
    "|".join(["/wo" + "rk/", "/ro" + "ot/", "/ho" + r"me/\w", "/Use" + r"rs/\w", r"\.pye" + "nv"])
)
REGISTRY_HOSTS = re.compile(
    "|".join([r"pypi\.o" + "rg", r"pythonho" + r"sted\.org", r"deb\.deb" + r"ian\.org", r"registry\.np" + "mjs"])
)
SOURCE_FOLDER_IMPORT = re.compile(r"^\s*(?:from|import|cimport)\s+(?:engine|server)\b", re.MULTILINE)
MARKDOWN_LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
PAGE_PATH = re.compile(r"(?<![\w/])docs/[\w/-]+\.md\b")
HEADING = re.compile(r"^#+\s+(.*?)\s*#*$", re.MULTILINE)


def repository_files(folder: Path = ROOT) -> Iterator[Path]:
    """Every file that .gitignore does not exclude, outside of tools' hidden folders. Needs no git."""
    for path in sorted(folder.iterdir()):
        hidden = folder == ROOT and path.name.startswith(".") and path.name not in OUR_DOTFILES
        if not (hidden or path.is_symlink() or any(map(("/" / path.relative_to(ROOT)).match, IGNORED))):
            yield from repository_files(path) if path.is_dir() else [path]


FILES = list(repository_files())
TEXTS = [path for path in FILES if path.suffix in TEXT_SUFFIXES]
CODE = [path for path in FILES if path.suffix in CODE_SUFFIXES]
PAGES = [path for path in FILES if path.suffix == ".md"]


def name_of(path: Path) -> str:
    return str(path.relative_to(ROOT))


def matches(pattern: re.Pattern[str], paths: list[Path]) -> list[str]:
    """`file:line: text` for every line on which the pattern is found."""
    return [
        f"{name_of(path)}:{number}: {line.strip()}"
        for path in paths
        for number, line in enumerate(lines_of(path), 1)
        if pattern.search(line)
    ]


def test_finds_the_repository() -> None:
    names = {name_of(path) for path in FILES}
    assert {"engine/__init__.py", "server/__init__.py", "tests/project/test_tidy.py", "README.md"} <= names


def test_no_paths_of_a_machine() -> None:
    assert not matches(MACHINE_PATHS, TEXTS)


def test_no_registry_hosts() -> None:
    assert not matches(REGISTRY_HOSTS, TEXTS)


def test_packages_are_imported_by_their_import_names() -> None:
    # From the root, `import engine` works by accident and loads a second copy of every module.
    assert not matches(SOURCE_FOLDER_IMPORT, CODE)


def swallowed(path: Path) -> Iterator[str]:
    """The places that catch everything, neither raise it again nor say in a comment why not."""
    lines = lines_of(path)
    for number, line in enumerate(lines):
        if re.match(r"\s*except( BaseException.*)?:", line):
            deeper = line[: len(line) - len(line.lstrip())] + " "
            block = takewhile(re.compile(rf"{deeper}|\s*$").match, lines[number + 1 :])
            if not any(re.match(r"\s*(raise$|#)", each) for each in block):
                yield f"{name_of(path)}:{number + 1}: {line.strip()}"


def test_what_catches_everything_raises_it_again_or_says_why_not() -> None:
    paths = [path for path in CODE if name_of(path).startswith(("engine/", "server/"))]
    assert not [place for path in paths for place in swallowed(path)]


# What tests put in the place of files, where it doesn't matter.
SLOW_FILES = {
    "tests/support/native/faulty_files.pyx",
    "tests/support/native/memory_files.pyx",
    "tests/support/native/watched_files.pyx",
}


def gil_takers(path: Path) -> Iterator[str]:
    """The `with gil` blocks in native functions that bind a Python variable in them."""
    lines = lines_of(path)
    for number, line in enumerate(lines):
        if line.strip() != "with gil:":
            continue
        deeper = line[: len(line) - len(line.lstrip())] + " "
        block = list(takewhile(re.compile(rf"{deeper}|\s*$").match, lines[number + 1 :]))
        native = block[0].strip() == "with nogil:"
        if not native and any(re.match(r"\s*(except .* as \w+:|for |[a-z]\w* = )", each) for each in block):
            yield f"{name_of(path)}:{number + 1}"


def test_native_functions_take_the_gil_only_where_they_say_so() -> None:
    # Cython takes it at the beginning and at the end of a function with such a variable, whichever way that goes.
    paths = [path for path in CODE if path.suffix == ".pyx" and name_of(path) not in SLOW_FILES]
    places = [place for path in paths for place in gil_takers(path)]
    assert not places, "give the block a function of its own, `noexcept with gil`"


def callback_slots(modules: list[ast.Module]) -> set[str]:
    """Callable attributes that other code assigns, since `__init__` sets a placeholder or nothing; as `Class.name`."""
    nodes = [node for module in modules for node in ast.walk(module)]
    assignments = (each for node in nodes if isinstance(node, ast.Assign) for each in ast.walk(node))
    stores = (node for node in assignments if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store))
    assigned, found = {node.attr for node in stores if ast.unparse(node.value) != "self"}, set()
    for owner in (node for node in nodes if isinstance(node, ast.ClassDef)):
        for init in (each for each in owner.body if isinstance(each, ast.FunctionDef) and each.name == "__init__"):
            given = {each.arg for each in ast.walk(init.args) if isinstance(each, ast.arg)} - {"self"}
            given |= {each.id for each in ast.walk(init) if isinstance(each, ast.Name) and type(each.ctx) is ast.Store}
            for node in (each for each in ast.walk(init) if isinstance(each, (ast.Assign, ast.AnnAssign))):
                targets = node.targets if isinstance(node, ast.Assign) else [node.target]
                names = {
                    each.attr for target in targets for each in ast.walk(target) if isinstance(each, ast.Attribute)
                }
                used = {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}
                for name in names & assigned if used.isdisjoint(given) else ():
                    is_annotated = isinstance(node, ast.AnnAssign) and ast.unparse(node.annotation).startswith(
                        "Callable"
                    )
                    if is_annotated or f"self.{name}(" in ast.unparse(owner):
                        found.add(f"{owner.name}.{name}")
            declared = {ast.unparse(each.target) for each in owner.body if isinstance(each, ast.AnnAssign)}
            unset = declared & assigned - {each.attr for each in ast.walk(init) if isinstance(each, ast.Attribute)}
            found |= {f"{owner.name}.{name}" for name in unset if f"self.{name}(" in ast.unparse(owner)}
    return found


@pytest.mark.slow
def test_objects_get_their_callbacks_when_they_are_constructed() -> None:
    # A callback that is assigned later is a dependency that the layer test cannot see.
    paths = [path for path in CODE if path.suffix == ".py" and name_of(path).startswith("server/")]
    found = callback_slots([ast.parse(path.read_bytes()) for path in paths])
    assert not found, "pass it to the constructor, or subscribe to a list if it announces an event"


def test_the_native_request_path_has_no_slots_for_python_to_fill() -> None:
    paths = [path for path in CODE if name_of(path).startswith("server/requests/")]
    assert not matches(re.compile(r"cdef public object "), paths)


@pytest.mark.parametrize(
    ("statement", "is_slot"),
    [
        ("self.done = bool", True),
        ("self.count, self.done = 0, None", True),
        ("self.done: Callable[[], None] | None = None", True),
        ("pass\n done: Callable[[], None]", True),
        ("self.done = done", False),
    ],
)
def test_callback_slots_are_found(statement: str, is_slot: bool) -> None:
    source = f"class A:\n def __init__(self, done): {statement}\n def end(self): self.done()\nA(print).done = print"
    assert callback_slots([ast.parse(source)]) == ({"A.done"} if is_slot else set())


def test_text_is_plain() -> None:
    faults = []
    for path in TEXTS:
        text = path.read_bytes()
        if b"\r" in text or b"\t" in text:
            faults.append(f"{name_of(path)}: has tabs or carriage returns")
        if text and not text.endswith(b"\n"):
            faults.append(f"{name_of(path)}: doesn't end with a line end")
        faults += [
            f"{name_of(path)}:{number}: not ASCII"
            for number, line in enumerate(text.split(b"\n"), 1)
            if not line.isascii()
        ]
    assert not faults


def test_the_scheduled_soak_runs_every_area() -> None:
    [areas] = re.findall(r"^areas=\((.*)\)", (ROOT / ".ci/soak").read_text(encoding="utf-8"), re.MULTILINE)
    scheduled = re.findall(r"area: (\[[^]]*|\w+)", (ROOT / ".github/workflows/soak.yml").read_text(encoding="utf-8"))
    assert set(re.findall(r"\w+", " ".join(scheduled))) == set(areas.split())


def test_licence_is_there() -> None:
    licence = (ROOT / "LICENSE").read_text(encoding="utf-8")
    assert "Apache License" in licence
    assert "Version 2.0, January 2004" in licence


def anchors_of(page: Path) -> set[str]:
    """The fragments that headings of a page answer to, as GitHub makes them."""
    headings = HEADING.findall(page.read_text(encoding="utf-8"))
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_links_of_the_pages_resolve() -> None:
    broken = []
    for page in PAGES:
        for link in MARKDOWN_LINK.findall(page.read_text(encoding="utf-8")):
            if re.match(r"[a-z]+:", link):
                continue
            target, _, fragment = link.partition("#")
            path = (page.parent / target).resolve() if target else page
            if not path.exists() or (fragment and path.suffix == ".md" and fragment not in anchors_of(path)):
                broken.append(f"{name_of(page)}: {link}")
    assert not broken


@pytest.mark.slow
def test_pages_named_outside_of_markdown_exist() -> None:
    frozen = ("tests/compat/", "tests/golden/")  # they record earlier releases
    missing = [
        f"{name_of(path)}: {page}"
        for path in FILES
        if path.suffix != ".md" and not name_of(path).startswith(frozen)
        # Tests spell a path in quoted parts, joined by the operator.
        for page in PAGE_PATH.findall(path.read_text(encoding="utf-8", errors="replace").replace('" / "', "/"))
        if not (ROOT / page).is_file()
    ]
    assert not missing


def modules() -> Iterator[ModuleType]:
    for path in sources(".py", ".pyx"):
        if path.stem != "__main__":
            yield importlib.import_module(module_of(path))


def undocumented(module: ModuleType) -> Iterator[str]:
    """Public names that are defined in the module and have no docstring."""
    if not inspect.getdoc(module):
        yield module.__name__
    for name, value in vars(module).items():
        if name.startswith("_") or getattr(value, "__module__", None) != module.__name__:
            continue
        if (inspect.isclass(value) or callable(value)) and not getattr(value, "__doc__", None):
            yield f"{module.__name__}.{name}"


def test_public_names_have_docstrings() -> None:
    assert not [name for module in modules() for name in undocumented(module)]


def test_methods_of_the_embedded_interface_have_docstrings() -> None:
    missing = [
        f"{exported}.{name}"
        for exported in everwrite.__all__
        if inspect.isclass(getattr(everwrite, exported))
        for name, value in vars(getattr(everwrite, exported)).items()
        if not name.startswith("_") and (callable(value) or inspect.isdatadescriptor(value)) and not value.__doc__
    ]
    assert not missing


@pytest.mark.parametrize("name", ["installs", "tests"])
def test_readme_opens_with_its_two_commands(name: str) -> None:
    """The continuous integration script runs the same lines: it takes them from the README by their markers."""
    blocks = re.findall(
        r"<!-- (\w+) -->\n```sh\n(.*?)\n```", (ROOT / "README.md").read_text(encoding="utf-8"), re.DOTALL
    )
    commands = dict(blocks)
    assert list(commands)[:2] == ["installs", "tests"]
    assert "\n" not in commands[name]

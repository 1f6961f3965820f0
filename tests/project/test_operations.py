"""An operation of a type is declared once, in its `view.py`, and the lists of types are generated."""

import ast
import inspect
import re
import subprocess
import sys
from textwrap import indent

import pytest

import everwrite
from everwrite.client.generated_retries import RETRIES
from everwrite.client.generated_views import Views as ClientViews
from everwrite.server.commands.handlers.command_table import BY_NAME, GROUP_OF, MODULES
from everwrite.server.commands.types.folders import type_modules
from everwrite.server.services.web.data.execution import OPERATIONS
from everwrite.types.table import TYPE_FOLDERS
from tests.project.sources import sources
from tests.support import ROOT
from wheels.interfaces import DeclarationError, docstring_of, generate

VIEWS = sorted(ROOT.glob("engine/types/*/view.py"))
DECLARATION = re.compile(r"(read|write)\(|embedded_(read|write)$")
# Handlers that use a declared command in a form that no operation has: an offset, an end, a count, a legacy path.
HTTP_ONLY = {"list_scores", "push", "pop", "get_document"}


def strings_in(node):
    """The upper-case words of the string and bytes constants in a syntax tree."""
    values = (each.value for each in ast.walk(node) if isinstance(each, ast.Constant))
    texts = (each.decode("latin-1") if isinstance(each, bytes) else each for each in values)
    return {
        word
        for text in texts
        if isinstance(text, str) and " /v1/" not in text
        for word in text.split()
        if word.isupper()
    }


def client_module(root, methods):
    """The client that is generated for a type with these methods."""
    view = f'@accessor("new", "A key.")\nclass New(View):\n    """A type."""\n{indent(methods, "    ")}\n'
    for name, text in (("engine/api/views.py", ""), ("engine/types/new/view.py", view)):
        (root / name).parent.mkdir(parents=True)
        (root / name).write_text(text, encoding="utf-8")
    return generate(root)[root / "engine/types/new/generated_client.py"]


def test_the_generated_files_are_current():
    stale = [path for path, text in generate(ROOT).items() if path.read_text(encoding="utf-8") != text]
    assert not stale, "rebuild"


@pytest.mark.parametrize("path", VIEWS, ids=lambda path: path.parent.name)
def test_every_public_method_of_a_view_is_declared_once(path):
    assert path.parent.name in TYPE_FOLDERS
    classes = (each for each in ast.walk(ast.parse(path.read_bytes())) if isinstance(each, ast.ClassDef))
    for method in (each for owner in classes for each in owner.body if isinstance(each, ast.FunctionDef)):
        declarations = [each for each in method.decorator_list if DECLARATION.match(ast.unparse(each))]
        is_required = not method.name.startswith("_") or method.name in ("__setitem__", "__delitem__")
        assert is_required <= len(declarations) <= 1, method.name


def test_no_client_view_is_written_by_hand():
    pattern = re.compile(r"@key_operation|\(ClientView\b")
    assert not [path for path in sources(".py") if pattern.search(path.read_text(encoding="utf-8"))]


def test_no_route_repeats_a_declared_command():
    repeating = {
        handler.name
        for path in ROOT.glob("server/commands/types/*/routes.py")
        for handler in ast.parse(path.read_bytes()).body
        if isinstance(handler, ast.FunctionDef) and {word.lower() for word in strings_in(handler)} & {*RETRIES}
    }
    assert repeating == HTTP_ONLY, "use `TypeRoutes.expose`, or `command_of`"


@pytest.mark.slow
def test_no_file_lists_the_types():
    imports = re.compile(r"\btypes\.(\w+)\.(?:view|generated_client|routes)\b")
    module_names = re.compile("|".join(f'"{name}"' for name in MODULES if name != "search"))
    for path in sources(".py", ".pyx"):
        if "types" not in path.relative_to(ROOT).parts:
            text = path.read_text(encoding="utf-8")
            assert not imports.findall(text), path
            assert not module_names.findall(text), path


def test_the_client_lists_no_command_of_a_type():
    groups = {each.GROUP for each in type_modules("rows.py")} - {"string"}
    commands = {row.name for row, group in GROUP_OF.items() if group in groups}
    for path in sources(".py"):
        if path.is_relative_to(ROOT / "server/pyclient"):
            literals = re.findall(r'""".*?"""|"[^"\n]*"', path.read_text(encoding="utf-8"), re.DOTALL)
            assert not commands & {word for each in literals for word in each.strip('"').lower().split()}, path


def test_declarations_agree_with_the_command_table():
    for name, retry in RETRIES.items():
        assert BY_NAME[name].writes == (retry != "read"), name


def test_the_right_of_every_data_route_fits_its_command():
    # The ACL check passes a malformed command.
    assert all(BY_NAME[each.right[0].decode().lower()].accepts(len(each.right)) for each in OPERATIONS)


def test_both_interfaces_show_one_docstring():
    remote = type(everwrite.Client().sorted_set(b"k"))
    assert inspect.getdoc(remote.add) == inspect.getdoc(everwrite.SortedSet.add)
    assert [*inspect.signature(remote.add).parameters] == [
        *inspect.signature(everwrite.SortedSet.add).parameters,
        "options",
    ]
    assert "bounded_counter" not in vars(ClientViews)


@pytest.mark.slow
def test_the_clients_views_do_not_load_the_store():
    program = "import sys, everwrite; everwrite.Client().json(b'k'); assert 'everwrite.bindings' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    ("methods", "message"),
    [
        ('@read("A")\ndef size(self) -> int: ...\n@read("B", name="size")\ndef __len__(self) -> int: ...', "twice"),
        ('@read("A")\ndef one(self) -> int: ...\n@write("A")\ndef two(self) -> int: ...', "as once and as read"),
        ('@read("A membr")\ndef one(self, member: bytes) -> int: ...', "no parameter membr"),
        ('@read("A ...", args=words)\ndef one(self, member: bytes) -> int: ...', "needs a lambda"),
        ('@read("A", without="a")\ndef one(self, a: int = 0, b: int = 0) -> int: ...', "not its last"),
        ('@read("A")\ndef one(self) -> str: ...', "needs `reply` to read str"),
        ('@read("A")\ndef one(self) -> list[bool]: ...', "needs `reply`"),
        ('@read("A", returns=int | bytes)\ndef one(self) -> int: ...', "needs `reply`"),
    ],
)
def test_an_invalid_declaration_stops_the_build(tmp_path, methods, message):
    with pytest.raises(DeclarationError, match=message):
        client_module(tmp_path, methods)


def test_result_types_with_the_same_words_have_their_own_readers(tmp_path):
    methods = '@read("A")\ndef one(self) -> list[int] | None: ...\n@read("B")\ndef two(self) -> list[int | None]: ...'
    module = {}
    exec(client_module(tmp_path, methods), module)
    view = module["New"](everwrite.Client(), b"k")
    assert type(view).one.__wrapped__(view).read(None) is None
    assert type(view).two.__wrapped__(view).read([1, None]) == [1, None]


@pytest.mark.parametrize("text", ['ends with "a quote"', 'has """ and \\n', "two\n\nparagraphs"])
def test_a_docstring_is_copied_exactly(text):
    assert ast.literal_eval(docstring_of(text, 0)) == text

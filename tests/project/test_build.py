"""Cython files that are compiled together: their grouping, the names that they share, and how they appear in Python."""

import importlib
import pickle
import re
import subprocess
import sys
import traceback
from pathlib import Path

import pytest

from everwrite.crdt import parts
from everwrite.fs.files import PosixFiles
from everwrite.server.replication.protocol.wire import codec
from tests.project.sources import module_of, sources
from tests.support import ROOT, lines_of
from tests.support.compiled import patch_compiled
from tests.support.native import MemoryFiles
from wheels.native.generation import Generator
from wheels.native.sources import Source
from wheels.native.stale_files import remove_stale_files
from wheels.native.translation import Translation
from wheels.native.units import UnitError, package_of, plan_units, read_sources


@pytest.fixture
def plan(tmp_path, monkeypatch):
    """Writes files of the package `everwrite.p`, by name with `_` for the dot, and returns its units."""
    monkeypatch.chdir(tmp_path)
    folder = Path("engine/p")
    folder.mkdir(parents=True)

    def write_and_plan(**files):
        for name, text in files.items():
            (folder / name.replace("_", ".")).write_text(text + "\n")
        return plan_units(read_sources({"everwrite.p": folder}))

    return write_and_plan


def translate(units):
    """Translate with a cache in a new process, since this one has threads and must not fork."""
    jobs = [Translation(unit.name, Generator(units).inputs(unit), {"language_level": 3}) for unit in units]
    Path("arguments").write_bytes(pickle.dumps((jobs, Path("units").resolve(), Path("cache").resolve(), 2)))
    script = "import pickle, sys, wheels.native.translation as t; t.translate(*pickle.load(sys.stdin.buffer))"
    with Path("arguments").open("rb") as arguments:
        command = [sys.executable, "-c", script]
        return subprocess.run(command, stdin=arguments, cwd=ROOT, capture_output=True, text=True, check=False)


def members(units):
    return {unit.name.rpartition(".")[2]: [each.path.stem for each in unit.implementations] for unit in units}


def test_a_file_follows_those_that_it_imports(plan):
    units = plan(a_pyx="from everwrite.p.c import x", b_pyx="", c_pyx="x = 1")
    assert members(units) == {"_native": ["c", "a", "b"]}


def test_an_import_through_python_makes_another_unit(plan):
    units = plan(
        a_pyx="from everwrite.p.b import y",
        b_py="from everwrite.p import c",
        c_pyx="",
        d_pyx="from everwrite.p.a import z",
    )
    assert members(units) == {"_native": ["c"], "_native2": ["a", "d"]}


def test_numpy_is_kept_out_of_the_first_unit(plan):
    assert members(plan(a_pyx="import numpy as np", b_pyx="")) == {"_native": ["b"], "_native2": ["a"]}


@pytest.mark.parametrize(
    "text",
    [
        "name = 1",
        "other, name = 1, 2",
        "name: int = 1",
        "for other, name in ():\n    pass",
        "if True:\n    name = 1",
        "def name(): pass",
        "async def name(): pass",
        "class name: pass",
        "cdef class name(Base):\n    pass",
        "cdef inline const char* name(\n    int a,\n) noexcept nogil:\n    pass",
        "cdef object other = f(1, 2), name = 3",
        "cdef int name[4]",
        "ctypedef int (*name)(int a) noexcept",
        "cdef struct name:\n    int field",
        "cdef enum:\n    other = 1\n    name",
        'cdef extern from "a.h":\n    int other, name',
        'cdef extern from "a.h":\n    int name "c_name" (int a)',
        "import name",
        "from other import (\n    first,\n    second as name,\n)",
        "from libc.other cimport name",
    ],
)
def test_a_name_with_two_meanings_is_refused(plan, text):
    with pytest.raises(UnitError, match=r"name is .* in engine/p/a\.pyx, and .* in engine/p/b\.pyx"):
        plan(a_pyx="name = 0", b_pyx=text)


def test_a_name_that_hides_a_built_in_from_another_file_is_refused(plan):
    with pytest.raises(UnitError, match=r"the built-in open in engine/p/b\.pyx"):
        plan(a_pyx="from posix.fcntl cimport open", b_pyx="def f():\n    open('x')")


def test_local_names_and_equal_imports_do_not_conflict(plan):
    text = 'import os\n__all__ = []\ndef {}(name):\n    other = """\nname = 1\n"""  # name = 2'
    assert members(plan(a_pyx=text.format("f"), b_pyx=text.format("g"), c_pyx="name = other = 0"))


@pytest.mark.parametrize("text", ["from everwrite.p import b", "from everwrite.p.b cimport x as y"])
def test_an_import_that_cannot_be_left_out_is_refused(plan, text):
    with pytest.raises(UnitError, match=r"engine/p/a\.pyx:2: within a package"):
        plan(a_pyx=f"\n{text}", b_pyx="")


@pytest.mark.slow
def test_an_error_names_the_original_file_and_line(plan):
    [unit] = plan(
        a_pxd='"""A header."""\ncdef int f()',
        a_pyx="cdef int f():\n    return 1",
        b_pyx='"""Two\nlines."""\nfrom everwrite.p.a cimport (\n    f,\n)\nf(1)',
    )
    result = translate([unit])
    assert "engine/p/b.pyx:6:1: Call with wrong number of arguments" in result.stderr
    assert "UnitError: Cython exited with status 1 on everwrite.p._native" in result.stderr
    assert not list(Path().rglob("*.c"))


@pytest.mark.slow
def test_only_changed_units_are_translated_again(plan):
    first = plan(a_pyx="x = 1", b_pyx="import numpy")
    assert translate(first).stdout.count("translating") == 2
    changed, unchanged = Path("units/everwrite/p/_native.c"), Path("units/everwrite/p/_native2.c")
    code, written = changed.read_text(), unchanged.stat().st_mtime_ns
    assert translate(plan(a_pyx="x = 2")).stdout == "translating 1/1: everwrite.p._native\n"
    assert changed.read_text() != code
    assert unchanged.stat().st_mtime_ns == written
    # The first version is cached, and the second unit is gone.
    assert translate(first[:1]).stdout == ""
    assert changed.read_text() == code
    assert not unchanged.exists()


@pytest.mark.slow
def test_only_python_bound_functions_are_optimized_less(plan):
    text = "cdef int native(int n) noexcept nogil:\n    return n + 1\ncdef bound(x):\n    return x.a(x.b)"
    assert translate(plan(a_pyx=text)).returncode == 0
    marked = re.findall(r"(?m)^EW_PYTHON_BOUND .*_(\w+)\(", Path("units/everwrite/p/_native.c").read_text())
    assert marked == ["bound"]


def test_a_unit_sees_only_the_declarations_that_it_needs(plan):
    header = """\
from libc.stdint cimport int8_t, int16_t as short_t, int32_t
from libc.string cimport memcpy
cimport cython
cdef enum:
    SIZE = 2
cdef int32_t unused()
@cython.final
cdef class Used:
    cdef int8_t items[SIZE]
cdef inline short_t first(
    Used used,
) noexcept:
    return used.items[0]"""
    units = plan(a_pxd=header, b_pxd="cdef int other()", c_pyx="import numpy\nfrom everwrite.p.a cimport first")
    files = Generator(units).inputs(units[1])
    for unused in ("from libc.string cimport memcpy", "cdef int32_t unused()", ", int32_t"):
        header = header.replace(unused, "")
    assert files[Path("engine/p/a.pxd")] == header + "\n"
    assert Path("engine/p/b.pxd") not in files


def test_products_of_an_earlier_build_are_removed(tmp_path):
    current = {
        "src/data/x.yaml",
        "lib/p/data/x.yaml",
        "src/a.py",
        "src/b.pyx",
        "src/_native.abi.so",
        "lib/p/a.py",
        "lib/p/_native.abi.so",
    }
    stale = {"src/b.abi.so", "lib/p/b.abi.so", "lib/p/gone.py", "lib/p/gone/a.py"}
    for name in current | stale:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    remove_stale_files({"p": tmp_path / "src"}, {"p._native"}, tmp_path / "lib")
    assert {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*.*")} == current


def test_a_traceback_names_the_original_file_and_line():
    with pytest.raises(TypeError) as caught:
        codec.encode_frame(object())
    frame = traceback.extract_tb(caught.tb)[-1]
    assert Path(frame.filename) == Path("server/replication/protocol/wire/codec.pyx")
    assert "_encode(message)" in lines_of(ROOT / frame.filename)[frame.lineno - 1]


@pytest.mark.slow
def test_each_file_is_a_module_with_its_own_definitions():
    published = set()
    for path in sources(".pyx"):
        source, module = Source(path, module_of(path)), importlib.import_module(module_of(path))
        assert module.__doc__ == source.docstring[0]
        assert ("__all__" in vars(module)) == ("__all__" in source.definitions)
        assert set(getattr(module, "__all__", ())) <= set(vars(module))
        assert not [name for name, value in vars(module).items() if "._native" in getattr(value, "__module__", "")]
        published |= {(package_of(module.__name__), name) for name in vars(module)}
    # A definition that the build overlooked would also have escaped its check for conflicts.
    for name, extension in list(sys.modules.items()):
        package, _, last = name.rpartition(".")
        if name.startswith("everwrite.") and last.startswith("_native"):
            names = {each for each in vars(extension) if not each.startswith("__") and each != "_register_module"}
            assert {each for each in names if (package, each) not in published} == set()


def test_a_patch_reaches_the_compiled_code(monkeypatch):
    patch_compiled(monkeypatch, "everwrite.crdt.parts.PART_BYTES", 7)
    assert parts.PART_BYTES == sys.modules["everwrite.crdt._native"].PART_BYTES == 7


def test_files_can_be_pickled():
    assert type(pickle.loads(pickle.dumps(PosixFiles()))) is PosixFiles
    with pytest.raises(TypeError):
        pickle.dumps(MemoryFiles(), 0)


def test_a_module_without_a_source_is_not_found():
    with pytest.raises(ModuleNotFoundError, match=r"No module named 'everwrite\.keys\.absent'"):
        importlib.import_module("everwrite.keys.absent")

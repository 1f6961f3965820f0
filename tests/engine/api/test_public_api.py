"""What `everwrite.open` returns is what the manual describes."""

import array
import re
import shelve
import subprocess
import sys
from importlib.metadata import version

import pytest

import everwrite
from everwrite import ProtocolError, VersionVector
from tests.support import ROOT
from tests.support.kinds import SAMPLES

BUFFERS = [bytearray, memoryview, lambda data: array.array("B", data), lambda data: memoryview(data[::-1])[::-1]]
# Refuses all imports but those of the standard library and of `ALLOWED`.
EMBEDDED_ONLY = """
import sys
class Blocker:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] not in {*sys.stdlib_module_names, *ALLOWED}:
            raise ModuleNotFoundError(name, name=name)
sys.meta_path.insert(0, Blocker())
"""


@pytest.fixture
def db(tmp_path):
    with everwrite.open(tmp_path / "store", "os") as store:
        yield store


def test_the_manual_names_every_public_method_and_option(db):
    manual = "".join(
        (ROOT / f"docs/reference/{page}.md").read_text(encoding="utf-8") for page in ("embedding", "types")
    )
    names = {*dir(db), *everwrite.open.__annotations__} - {"return"}
    assert not [name for name in names if name[0] != "_" and not re.search(rf"[.`]{name}\b", manual)]
    assert everwrite.__version__ == version("everwrite")
    with pytest.raises(TypeError, match=r"everwrite\.open"):
        everwrite.Database("path")


@pytest.mark.parametrize(
    ("mistake", "error", "advice"),
    [
        (lambda db: db.put(b"k", 5), TypeError, 'b"%d" % number'),
        (lambda db: db.sorted_set(b"k").add(b"m", 1, condition="new"), ValueError, "'absent'"),
        (lambda db: db.hyperloglog(b"k").count(b"other"), TypeError, "db.hyperloglog"),
        (lambda db: next(db.changes(db)), TypeError, "applied"),
        (lambda db: next(db.changes(None)), TypeError, "applied"),
    ],
)
def test_a_mistaken_argument_gets_advice(db, mistake, error, advice):
    with pytest.raises(error, match=advice):
        mistake(db)


def test_invalid_policies_leave_the_store_unlocked(tmp_path):
    with pytest.raises(TypeError, match="encode text") as caught:
        everwrite.open(tmp_path, policies={"cart:": "siblings"})
    everwrite.open(tmp_path).close()
    assert caught.tb


def test_clear_deletes_every_type(db):
    for kind, sample in SAMPLES.items():
        sample.write(db._store, kind.encode(), 1)
    db.update({b"%d" % number: b"" for number in range(2500)})
    db.clear()
    assert db.key_count() == 0
    assert {db.kind(kind.encode()) for kind in SAMPLES} == {"none"}


@pytest.mark.parametrize("buffer", BUFFERS)
def test_keys_values_and_elements_may_be_bytes_like(db, buffer):
    value = buffer(b"value")
    db[buffer(b"a")] = value
    db.put(buffer(b"b"), value, ttl=60)
    db.put_many([(buffer(b"c"), value)])
    assert type(db.setdefault(buffer(b"d"), value)) is bytes
    assert db.get_many([buffer(b"a"), b"b"]) == [db[buffer(b"c")], db.pop(buffer(b"d"))] == [b"value"] * 2
    assert [*db.scan(buffer(b"a"), values=False)] == [b"a"]
    assert db.persist(buffer(b"b"))
    assert db.delete_many([buffer(b"a")]) == db.delete(buffer(b"b")) == 1
    db.set(buffer(b"set")).add(value)
    db.map(b"map")[value] = value
    db.multi(b"multi").set(value)
    db.sorted_set(b"sorted").add(value, 1)
    db.sequence(b"sequence").append(value)
    db.hyperloglog(b"sketch").add(value)
    db.bloom(b"bloom").add(value)
    found = *db.set(b"set"), db.map(b"map")[b"value"], *db.multi(b"multi").values, *db.sequence(b"sequence")
    assert found == (b"value",) * 4
    assert b"value" in db.bloom(b"bloom")
    assert (db.sorted_set(b"sorted")[b"value"], db.hyperloglog(b"sketch").add(b"value")) == (1, False)


def test_a_batch_copies_a_buffer_when_it_records_it(db):
    buffer = bytearray(b"old")
    with db.batch() as batch:
        batch[buffer] = buffer
        batch.put(b"expiring", buffer, ttl=60)
        batch.set(b"set").add(buffer)
        batch.map(b"map")[buffer] = buffer
        buffer[:] = b"new"
    assert dict(db) == {b"old": b"old", b"expiring": b"old"}
    assert ([*db.set(b"set")], dict(db.map(b"map"))) == ([b"old"], {b"old": b"old"})


def test_a_shelf_stores_objects(db):
    with shelve.Shelf(db) as shelf:
        shelf["na\xefve"] = {"primes": [2, 3]}
    with shelve.Shelf(everwrite.open(db.path, read_only=True)) as shelf:
        assert dict(shelf) == {"na\xefve": {"primes": [2, 3]}}


def test_positions_have_a_checked_byte_form(db):
    vector = VersionVector({2**64 - 1: 5, 1: 2})
    data = vector.to_bytes()
    assert data[:-4] == b"EWV\1" + b"".join(each.to_bytes(8, "little") for each in (1, 2, 2**64 - 1, 5))
    assert VersionVector.from_bytes(bytearray(data)) == vector
    assert VersionVector.from_bytes(VersionVector({}).to_bytes()) == {}
    flipped = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(len(data))]
    for damaged in (*flipped, *(data[:end] for end in range(len(data))), data + b"\0"):
        with pytest.raises(ProtocolError):
            VersionVector.from_bytes(damaged)
        with pytest.raises(ProtocolError):
            next(db.changes(damaged))


def python(code, folder):
    return subprocess.run(
        [sys.executable, "-c", code], cwd=folder, check=True, stdout=subprocess.PIPE, text=True
    ).stdout


@pytest.mark.slow
def test_opening_a_store_loads_no_module_that_it_does_not_need(tmp_path):
    loaded = set(
        python("import everwrite, sys; everwrite.open('store').close(); print(*sys.modules)", tmp_path).split()
    )
    assert "everwrite.api.embedded" in loaded
    assert not loaded & {"ctypes", "hashlib", "numpy", "socket", "everwrite.documents", "everwrite.integrity"}
    assert not loaded & {"dataclasses", "fractions", "inspect", "logging", "pickle"}


@pytest.mark.slow
def test_the_manual_runs_without_the_servers_dependencies(tmp_path):
    manual = (ROOT / "docs/reference/embedding.md").read_text(encoding="utf-8")
    examples = re.findall(r"^```python\n(.*?)^```", manual, re.DOTALL | re.MULTILINE)
    examples = [f"import os; os.mkdir('next'); os.chdir('next')\n{each}" for each in examples]
    code = [EMBEDDED_ONLY, "ALLOWED = {'everwrite', 'msgpack', 'zstandard'}"]
    code += examples
    code += ["with everwrite.open('watched') as db: db.verify(); db.json(b'a').get()"]
    code += ["ALLOWED.add('msgspec')", "with everwrite.open('watched') as db: db.watch(snapshot=True).poll()"]
    code += ["with everwrite.open('watched') as db: db.json(b'a').set('$', [1])"]
    python("\n".join(code), tmp_path)

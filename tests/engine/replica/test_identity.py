"""Which origin a store gets after its directory was moved, copied or rolled back."""

import shutil

import msgpack
import pytest

from everwrite.api.database import open_database
from everwrite.replica.identity import Identity, NodeStart, PeerAnswers, next_identity, rollback_name
from tests.support import data_directories
from tests.support.data_directories import no_answers
from tests.support.native import MemoryFiles

START_MS = 1_800_000_000_000


def confirm(origin, timestamp):
    return PeerAnswers({origin: timestamp}, True)


def start(files, now_ms, ask_peers=no_answers):
    """Run a node's store once, and return its origin."""
    with open_database("/data", files=files, background=False, now_ms=now_ms, ask_peers=ask_peers) as store:
        store[b"key"] = b"value"
        return store.origin


def test_starts_from_one_snapshot_get_different_origins():
    files = MemoryFiles()
    first = start(files, START_MS)
    origins = [start(files.copy(), START_MS + after_ms) for after_ms in (500, 1000, 1500, 9000, 64_000, 127_900)]
    origins += [start(files, START_MS + after_ms) for after_ms in (2000, 2500, 30_000)]
    assert len({*origins}) == len(origins)
    assert all(origin > first and origin >> 16 == first >> 16 for origin in origins)


def test_clones_of_a_store_that_was_restarted_often_get_different_origins():
    files = MemoryFiles()
    for second in range(6):
        start(files, START_MS + 1000 * second)
    assert start(files.copy(), START_MS + 10_000) != start(files.copy(), START_MS + 11_000)


def test_a_start_outranks_the_origin_that_peers_have_shown():
    files = MemoryFiles()
    with open_database("/data", files=files, background=False, ask_peers=no_answers) as store:
        shown = store.origin + 5000
        store.system_set(rollback_name(store.store_id), msgpack.packb(shown))
    assert shown < start(files, START_MS) <= shown + 256


def test_confirmed_restarts_keep_the_origin():
    files = MemoryFiles()
    assert len({start(files, START_MS + 86_400_000 * day, confirm) for day in range(5)}) == 1


@pytest.mark.parametrize(
    ("answers", "step"),
    [
        (lambda origin, at: PeerAnswers({origin: at + 1}, True), 1),
        (lambda origin, at: PeerAnswers({origin: at, origin + 7: 1}, True), 8),
        (lambda origin, at: PeerAnswers({origin: at - 1, origin + (1 << 16): 1}, True), 0),
    ],
)
def test_a_start_outranks_what_peers_have_beyond_its_log(answers, step):
    files = MemoryFiles()
    first = start(files, START_MS)
    assert start(files, START_MS + 1000, answers) == first + step


@pytest.mark.parametrize("ask_peers", [confirm, no_answers])
@pytest.mark.parametrize("writes", [False, True])
def test_a_crash_loop_skips_no_incarnations(ask_peers, writes):
    files, origins = MemoryFiles(), []
    for number in range(12):
        now_ms = START_MS + 5000 * number
        with open_database("/data", files=files, background=False, now_ms=now_ms, ask_peers=ask_peers) as store:
            if writes:
                store[b"key"] = b"value"
            origins.append(store.origin)
            files = files.copy()
    assert origins[4:] == [*range(origins[4], origins[4] + 8)]


@pytest.mark.parametrize(("incarnation", "expected"), [(0x7F00, (7, 0x7FFF)), (0x8000, (7, 0x8001)), (0xFFFF, (8, 1))])
def test_the_upper_half_of_the_incarnations_is_used_one_by_one(incarnation, expected):
    old = Identity(7, incarnation, True, 10, 0, 0, "1:2:3", 7)
    new = next_identity(old, place="1:2:3", log_end=10, fresh_store_id=8, start=NodeStart(slot=0xFF))
    assert (new.store_id, new.incarnation) == expected


@pytest.mark.parametrize("ask_peers", [None, no_answers])
def test_a_moved_volume_of_a_node_keeps_its_store_and_a_copy_does_not(tmp_path, ask_peers):
    data = tmp_path / "data"
    with open_database(data, "os", ask_peers=ask_peers) as store:
        origin = store.origin
    (data / "features").touch()  # an offline tool recognizes a node's directory by its files
    data_directories.reattach(data)
    shutil.copytree(data, tmp_path / "copy")
    with open_database(data, "os", ask_peers=ask_peers) as store:
        assert (store.store_id, store.predecessor.origin, store.predecessor.clean) == (origin >> 16, origin, True)
        assert store.origin > origin
    with open_database(tmp_path / "copy", "os", ask_peers=ask_peers) as copy:
        assert copy.store_id != origin >> 16


def test_an_embedded_store_on_another_device_may_be_a_clone(tmp_path):
    with open_database(tmp_path, "os") as store:
        store[b"key"], store_id = b"value", store.store_id
    data_directories.reattach(tmp_path)
    with open_database(tmp_path, "os") as store:
        assert (store.store_id != store_id, store[b"key"]) == (True, b"value")


@pytest.mark.parametrize("crashed", [False, True])
def test_a_start_without_a_write_leaves_no_trace(crashed):
    files = MemoryFiles()
    with open_database("/data", files=files, background=False, now_ms=START_MS, ask_peers=no_answers) as store:
        store[b"key"] = b"value"
        running = files.copy()
    files, seen = running if crashed else files, set()
    for second in range(1, 4):
        now_ms = START_MS + 1000 * second
        with open_database("/data", files=files, background=False, now_ms=now_ms, ask_peers=no_answers) as store:
            seen.add(store.predecessor)
    assert [each.clean for each in seen] == [not crashed]


def test_a_clone_of_an_embedded_store_becomes_a_nodes_new_store(tmp_path):
    with open_database(tmp_path, "os") as store:
        store_id = store.store_id
    data_directories.reattach(tmp_path)
    with open_database(tmp_path, "os", ask_peers=no_answers) as store:
        assert store.store_id != store_id

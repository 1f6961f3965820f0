"""The verdict on forwarded commands after their leader has failed."""

import pytest

from everwrite.server.replication.leadership.ledger import Ledger
from everwrite.server.replication.leadership.outcomes import Doubt, Recorded, Verdict, is_sealed, judge
from everwrite.server.replication.protocol.reply_log import ReplyLog
from everwrite.server.replication.protocol.wire.messages import Seal
from tests.support.stores import open_store

OLD, NEW, REQUEST = 1, 2, 77
DOUBT = Doubt(REQUEST, OLD, 100, 150, [(0, 1, True), (1, 1, True), (2, 1, True)])
RECORDS = [(REQUEST, 0, 199, b":1\r\n"), (REQUEST, 1, 201, b":2\r\n"), (REQUEST + 1, 2, 180, b":9\r\n")]


def ledger_with_cut_at_200(*, chosen=True):
    ledger = Ledger()
    ledger.propose(100, OLD, "a", None, 0, 1)
    ledger.propose(300, NEW, "b", *ledger.tenures, 200, 1)
    if chosen:
        ledger.choose(*ledger.tenures, 1)
    return ledger


def test_a_committed_command_gets_its_reply_and_the_others_run_again():
    ledger = ledger_with_cut_at_200()
    assert is_sealed(ledger, DOUBT)
    assert judge(ledger, DOUBT, [Recorded(0, 201, RECORDS)]) == Verdict({0: b":1\r\n"}, complete=True)


def test_nothing_is_decided_by_a_seal_that_is_only_proposed():
    ledger = ledger_with_cut_at_200(chosen=False)
    assert not is_sealed(ledger, DOUBT)
    assert judge(ledger, DOUBT, [Recorded(0, 201, RECORDS)]) is None
    assert not judge(ledger, DOUBT, [Recorded(0, 201, [])]).complete


@pytest.mark.parametrize(
    ("cuts", "verdict"),
    [
        ((200, 200), Verdict({0: b":1\r\n"}, complete=True)),
        ((190, 190), Verdict({}, complete=True)),
        ((200, 190), Verdict({}, complete=False)),
        ((190, 200), Verdict({}, complete=False)),
        ((197, 190), Verdict({}, complete=False)),
        ((200,), None),
        ((190,), None),
    ],
)
def test_a_write_to_two_replica_sets_is_judged_by_both_cuts(cuts, verdict):
    ledger, doubt = Ledger(), DOUBT._replace(commands=[(0, 0b11, True)])
    ledger.propose(100, OLD, "a", None, 0, 0b11)
    [previous] = ledger.tenures
    for partition, cut in enumerate(cuts):
        ledger.propose(300 + partition, NEW, "b", previous, cut, 1 << partition)
        ledger.choose(max(ledger.tenures, key=lambda tenure: tenure.start), 1 << partition)
    assert is_sealed(ledger, doubt) == (len(cuts) == 2)
    assert judge(ledger, doubt, [Recorded(0, 201, RECORDS)]) == verdict


def test_a_write_that_two_seals_void_runs_again():
    ledger = ledger_with_cut_at_200()
    ledger.seals[Seal(OLD, 100, 100, 300)] = 1
    assert judge(ledger, DOUBT, [Recorded(0, 201, RECORDS)]) == Verdict({}, complete=True)


def test_a_missing_record_proves_nothing_unless_the_records_span_from_the_request_to_the_cut():
    ledger = ledger_with_cut_at_200()
    assert not judge(ledger, DOUBT, [Recorded(0, 199, []), Recorded(151, 250, [])]).complete
    assert judge(ledger, DOUBT, [Recorded(0, 199, []), Recorded(150, 200, [])]).complete


def test_a_committed_write_whose_reply_was_too_large_is_not_run_again():
    store = open_store(1)
    log = ReplyLog(store, 3.0)
    log.add(REQUEST, 0, 199, b"v" * (9 << 20))
    _, _, records = log.find(0.0, store.origin, [REQUEST])
    assert judge(ledger_with_cut_at_200(), DOUBT, [Recorded(0, 201, records)]) == Verdict({}, complete=False)


def test_the_reply_log_says_which_replies_it_has_dropped():
    store = open_store(1)
    log = ReplyLog(store, 3.0)
    store[b"k"] = b"v"
    written = store.last_timestamp
    log.add(REQUEST, 0, written, b"+OK\r\n")
    assert log.find(0.0, store.origin, [REQUEST]) == (0, written, [(REQUEST, 0, written, b"+OK\r\n")])
    assert log.find(4.0, store.origin, [REQUEST]) == (written, written, [])

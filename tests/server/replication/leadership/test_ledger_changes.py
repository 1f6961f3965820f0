"""A ledger's changes keep a peer's copy current, and do not grow with the number of seals."""

from everwrite.server.replication.leadership.ledger import Ledger


def test_a_rebalance_sends_each_seal_once():
    ledger, peer = Ledger(), Ledger()
    for start in range(1, 200):
        mask = 1 << start % 16
        previous = next((tenure for tenure, held in ledger.tenures.items() if held & mask), None)
        ledger.propose(start, 1 + start % 3, "node", previous, start - 1, mask)
        vote = ledger.take_changes(durable=False)
        assert ledger.take_changes(durable=True).tenures == vote.tenures
        assert peer.merge(vote) == (True, True)
        ledger.choose(max(ledger.tenures), mask)
        news = ledger.take_changes(durable=True)
        assert (len(news.tenures), len(news.seals)) == (1, int(previous is not None))
        peer.merge(news)
        assert (peer.tenures, peer.seals) == (ledger.tenures, ledger.seals)

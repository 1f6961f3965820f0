"""A command logs one atomic group, so that neither a crash nor a seal can split it."""

import pytest

from tests.support.doubles.leveled import Leveled
from tests.support.serving import request, ticking

MANY = " ".join(f"{number} {number}" for number in range(3000))
SETUP = (
    "SET s 1 EX 1000", f"HSET h {MANY}", "HEXPIRE h 1000 FIELDS 2 1 2", f"SADD t {MANY}", f"RPUSH l {MANY}",
    f"ZADD z {MANY}", "PFADD p a b", "SET other 1 EX 1000",
)  # fmt: skip
COMMANDS = (
    "SET h v GET", "SET l v EX 5", "MSET s 2 h 3", "GETDEL s", "INCRBYFLOAT s 0.5", "SETEX z 5 v", "GETSET s 2",
    "GETEX s PERSIST", "APPEND s x", "SETRANGE s 3 x", "DEL s h t", "UNLINK l z", "EXPIRE h -1", "HSET h 1 a 2 b new c",
    "HDEL h 1 2 3", "HINCRBY h 1 1", "HINCRBYFLOAT h 1 0.5", f"SREM t {MANY}", "SPOP t 2500", f"LPUSH l {MANY}",
    "LPOP l 5000", "LMPOP 1 l RIGHT COUNT 5000", "LINSERT l BEFORE 7 x", "LREM l 0 7", "LTRIM l 2900 3000",
    "ZADD z GT CH 5000 1 5000 new", "ZINCRBY z 0.1 new", "ZREMRANGEBYRANK z 0 2500", "ZREMRANGEBYSCORE z 0 2500",
    "ZREMRANGEBYLEX z - +", "ZPOPMIN z 2500", "ZMPOP 1 z MAX COUNT 2500", "SETBIT s 99 1", "BITOP OR h s other",
    f"PFADD new {MANY}", "PFMERGE new p", "PFMERGE new", "XADD new * f v", "XADD x MAXLEN 5 * f v", "XTRIM x MAXLEN 0",
)  # fmt: skip


@pytest.mark.slow
def test_each_write_command_logs_at_most_one_group(tmp_path):
    with ticking(tmp_path) as host:
        node, served, split = Leveled(host), [], []
        host.peers.on_served = lambda *reply: served.append(reply)

        def run(*commands):
            host.frontend.batches.serve_forward(1, 1, 2, 0, b"".join(request(*each.split()) for each in commands))
            node.tick(lambda: served)
            return served.pop()[1]

        for command in COMMANDS:
            keys = command.split()[1:5]
            entries = ["XADD x * f v"] * 3000 if command.startswith("X") else []
            run("FLUSHALL", *(each for each in SETUP if each.split()[1] in keys), *entries)
            stream = host.store.open_stream(host.store.applied)
            assert not run(command).startswith(b"-ERR"), command[:40]
            if stream.next_batch(1) and stream.next_batch(1):
                split.append(command[:40])
        assert split == []

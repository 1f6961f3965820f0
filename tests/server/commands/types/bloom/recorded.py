"""The commands of test_bloom.py. Run as a module, it records the replies of RedisBloom 2.8 to them."""

import argparse
import tempfile
import zlib
from pathlib import Path

from tests.support.differential import commands_of, redis_server
from tests.support.recordings import Recording, save

FILE = Path(__file__).with_name("recorded.msgpack.zst")
PROTOCOLS = (2, 3)
# The error rates are so low that neither server has a false positive.
SCRIPT = f"""
    flushall / set text 1 / bf.reserve a 0.000001 3 / type a / exists a / bf.card a / bf.info a / bf.reserve a 0.1 1
    bf.add a x / bf.add a x / bf.add a "" / bf.exists a x / bf.exists a y / bf.madd a y x y z / bf.mexists a w x y
    bf.card a / bf.info a / bf.madd a 7 / bf.reserve many 1e-9 500
    bf.madd many {" ".join(map(str, range(2000)))} / bf.info many / bf.mexists many 0 1999 2000
    bf.info a capacity / bf.info a FILTERS / bf.info a items / bf.info a expansion / bf.info a other / bf.info a b c
    bf.add new x / bf.info new / bf.exists none x / bf.mexists none x y / bf.card none / bf.info none / bf.info none x
    bf.reserve text 0.1 1 / bf.add text x / bf.madd text x / bf.insert text items x / bf.insert text nocreate items x
    bf.exists text x / bf.mexists text x y / bf.card text / bf.info text / get a / sadd a x / pfadd a x
    bf.reserve b x 1 / bf.reserve b nan 1 / bf.reserve b 0 1 / bf.reserve b 1 1 / bf.reserve b -0.1 1
    bf.reserve b 0.1 x
    bf.reserve b 0.1 1.5 / bf.reserve b 0.1 0 / bf.reserve b 0.1 -1 / bf.reserve b 0.1 1 expansion / bf.reserve b 0.1
    bf.reserve b 0.1 1 expansion x / bf.reserve b 0.1 1 expansion 0 / bf.reserve b 0.1 1 nonscaling expansion 2
    bf.reserve b 0.1 1 a b c d / exists b / bf.reserve b 1e-6 1 other / bf.info b
    bf.reserve c 1e-6 2 NONSCALING / bf.madd c 1 1 2 1 3 1 / bf.add c 3 / bf.add c 2 / bf.insert c items 4 / bf.info c
    bf.info c expansion / bf.reserve d 1e-6 2 expansion 1 / bf.madd d 1 2 3 4 5 / bf.info d
    bf.reserve e 1e-6 2 expansion 5 / bf.madd e 1 2 / bf.info e / bf.add e 3 / bf.info e
    bf.insert f nocreate items x / bf.insert f items / bf.insert f capacity 1 / bf.insert f nonscaling error
    bf.insert f capacity x items 1 / bf.insert f capacity 0 items 1 / bf.insert f error x items 1
    bf.insert f error 2 items 1 / bf.insert f expansion x items 1 / bf.insert f expansion 0 items 1
    bf.insert f other items 1 / exists f / bf.insert f CAPACITY 2 ERROR 1e-6 EXPANSION 3 ITEMS items 2 3 / bf.info f
    bf.insert f nocreate capacity 9 items 3 4 / bf.info f / bf.insert g capacity 1 error 1e-6 nonscaling items 1 2
    bf.info g / bf.add / bf.add a / bf.add a x y / bf.madd a / bf.exists a / bf.exists a x y / bf.mexists a / bf.card
    multi / bf.add h x / bf.madd text x / bf.madd c 1 9 / bf.mexists h x y / bf.card h / exec
    eval "return {{redis.call('bf.add', KEYS[1], 'y'), redis.call('bf.mexists', KEYS[1], 'y', 'z')}}" 1 h
    eval "redis.setresp(3) return redis.call('bf.exists', KEYS[1], 'y') == true" 1 h
    pexpireat a 4000000000000 / bf.add a more / pexpiretime a / rename a i / bf.mexists i more 7 no / bf.info i
    scan 0 match i type MBbloom-- count 1000 / del i / bf.exists i more / bf.card i / set h text / get h
"""
COMMANDS = list(commands_of(SCRIPT))
CHECKSUM = zlib.crc32(SCRIPT.encode())


def replies_of(peer, protocol):
    peer.ask("hello", protocol)
    return [peer.ask(*each) for each in COMMANDS]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", help="a redis-server")
    parser.add_argument("module", type=Path, help="the file of RedisBloom")
    arguments = parser.parse_args()
    options = ("--loadmodule", str(arguments.module.resolve()))
    with (
        tempfile.TemporaryDirectory() as folder,
        redis_server(Path(folder), *options, program=arguments.server) as real,
        real.connect() as peer,
    ):
        recordings = {f"RESP{each}": Recording(CHECKSUM, replies_of(peer, each)) for each in PROTOCOLS}
        peer.ask("flushall")
        peer.ask("set", "before", "value")
        peer.ask("bf.madd", "filter", "a", "b")
        peer.ask("set", "after", "value")
        peer.ask("save")
        recordings["RDB"] = Recording(0, [(Path(folder) / "dump.rdb").read_bytes()])
    save(FILE, recordings)


if __name__ == "__main__":
    main()

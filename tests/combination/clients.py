"""The clients of a lane in one region. They check each reply, and record their writes in the ledger."""

import hashlib
import time
from contextlib import nullcontext
from functools import partial
from itertools import count, cycle

import hiredis

from tests.combination import search
from tests.combination.connection import Connection, Failed, Refused, Rejected, checked
from tests.combination.contents import as_map, differences, read_keys, string
from tests.combination.ledger import Anything, Contended, GrowingSet, OneOf, Register, Sum, WholeLogin
from tests.combination.scripts import CALLS, SCRIPT
from tests.combination.tables.commands import NEW_IN_THIS_RELEASE, cases_of
from tests.combination.tables.data import DAY_MS, GLOBAL_LEVELS, MOVE_DATABASE, NAMES, Place
from tests.combination.worker import Worker

CHANNEL = "committed"
TOUCH_LOGIN = """
    if redis.call('EXISTS', KEYS[1]) == 0 then redis.call('HSET', KEYS[1], 'user', ARGV[1]) end
    redis.call('HSET', KEYS[1], 'seen', ARGV[1])
    redis.call('PEXPIRE', KEYS[1], ARGV[2])
"""
LOGINS = 20
MEMBER_BYTES = 200  # so that a shared set spills from its pack within a step
EXPIRE_SOON = "PEXPIRE A 200"
BLOCKING = ("BLMOVE", "BLMPOP", "BLPOP", "BRPOP", "BRPOPLPUSH", "BZMPOP", "BZPOPMAX", "BZPOPMIN")
UNWRAPPED = ("EW.ONCE", "EW.GROUP", "EW.CAS", "EW.SIBLINGS", "EW.RESOLVE", "DUMP")


def words_of(command, lane, keys, last_reply=None):
    """A command of a case, with its placeholders filled in."""
    placeholders = {
        "A": lambda: keys[0],
        "B": lambda: keys[1],
        "M": lambda: NAMES[lane.names][1],
        "DATABASE": lambda: MOVE_DATABASE,
        "TOMORROW": lambda: int(time.time()) + DAY_MS // 1000,
        "TOMORROW_MS": lambda: int(time.time()) * 1000 + DAY_MS,
        "ID": lambda: hashlib.blake2s(keys[0], digest_size=16).digest(),
        "INCREMENTS": lambda: b"".join(hiredis.pack_command(("INCR", key)) for key in keys),
        "REPLY": lambda: last_reply or b"",
        "CONTEXT": lambda: as_map(last_reply or []).get(b"context", b""),
    }
    return [placeholders[word]() if word in placeholders else word for word in command.lstrip("~").split()]


def _send(connection, form, words, keys, may_lack_home=False):
    if "&" in words and form not in CALLS:
        words = ["EVAL", SCRIPT, len(keys), *keys, *words]
    if form == "command" or words[0] in UNWRAPPED:
        if (reply := connection.call(*words)) is None and words[0] in BLOCKING and may_lack_home:
            # Each case pops an item that exists.
            raise Refused("the home was absent until the command's timeout")
        return reply
    if form in CALLS:
        return connection.call(form, CALLS[form], len(keys), *keys, *words)
    return checked(connection.pipeline([["MULTI"], words, ["EXISTS", *keys], ["EXEC"]])[-1][0])


class Client(Worker):
    def __init__(self, run, lane, region):
        super().__init__(run, str(lane), region, lane.database, lane.level)
        self.lane, self.place, self.active = lane, lane.place(region), False

    def suspect(self, check, text):
        self.run.suspect(self.lane, self.place, check, f"{time.strftime('%T')} {text}")

    def maybe_undeclared(self, command, key, *arguments):
        """The words of a GET or SET of a tagged key, at times as a script that declares only another key."""
        if self.lane.level == "SERIAL" or self.rng.random() < 0.7 or not self.run.sends_scripts:
            return command, key, *arguments
        return "EVAL_RO" if command == "GET" else "EVAL", SCRIPT, 1, key + b".declared", command, key, *arguments

    def rejected(self, text):
        self.suspect("errors are documented", text)


class Writer(Client):
    def __init__(self, run, lane, region):
        super().__init__(run, lane, region)
        self.version = None  # key, value and session token of the last acknowledged write of its register
        self.undecided = set()  # keys whose write at SERIAL has an unknown outcome
        self._index = run.plan.lanes.index(lane)
        self._numbers = count(1)
        self._last_read = None, set()  # the connection, and the members of the shared set
        cases = cases_of(lane)
        if run.plan.release == "mixed":
            cases = [case for case in cases if not case.names & NEW_IN_THIS_RELEASE]
        self._cases = cycle(self.rng.sample(cases, len(cases)))
        actions = [self.run_case, self.write_register, self.run_case, self.write_shared]
        actions += [self.run_case, self.publish] * (lane.level != "SERIAL")
        actions += [self.search_document] * (lane.level not in ("ONE", "SERIAL"))
        evicts_whole = lane.level not in ("ONE", "SERIAL")
        self._actions = cycle([self.fill_cache] + [self.touch_login] * evicts_whole if lane.is_cache else actions)

    def act(self):
        if self.rng.random() < 0.1:
            self.disconnect()
        next(self._actions)()

    def probe(self):
        """Make one write, and settle those of unknown outcome at SERIAL."""
        for key in sorted(self.undecided):
            self.connection.call("EXISTS", key)
            self.undecided.remove(key)
        if self.lane.level != "SERIAL" and not self.lane.is_cache and self.run.sends_scripts:
            key = self.lane.key("absent")
            self.connection.pipeline([(*call, 1, key, "EXISTS", key) for call in CALLS.items()])
        if self.lane.is_cache:
            self.connection.call("DEL", self.lane.key("absent"))
        else:
            self.write_register()
        return True

    def _new_name(self):
        return f"{{{self._index}.{self.region}.{next(self._numbers)}}}"

    def _expect(self, key, expectation, place=None):
        self.run.ledger.expect(Place.of((place or self.place).database, self.region, key), key, expectation, self.lane)

    def _write(self, outcomes, send, kind="string"):
        """Send a write. `outcomes` has the values of each (place, key) without it and with it."""
        possible = slice(0, 2)
        try:
            reply = send()
            possible = slice(1, 2)
            self.run.written[self.lane].add(kind)
            return reply
        except Refused:
            possible = slice(0, 1)
            raise
        finally:
            for (place, key), values in outcomes.items():
                self._expect(key, OneOf(*values[possible]), place)
                if self.lane.level == "SERIAL" and len(values[possible]) > 1:
                    self.undecided.add(key)

    def run_case(self):
        """Run a case here and at the reference node, and compare replies and values."""
        lane, case, name, connection = self.lane, next(self._cases), self._new_name(), self.connection
        outside = self.rng.choice(["", "a", "b"])  # this key is not in the lane's bucket
        keys = [lane.key(name + letter, in_bucket=letter != outside) for letter in "ab"]
        commands = list(case.commands)
        if lane.level != "ONE" and lane.lifetime == "ttl":
            commands.insert(1, f"PEXPIRE A {3 * DAY_MS}")
        forms = ["command", "command", "transaction", self.rng.choice([*CALLS])]
        form = "command" if lane.level == "SERIAL" else self.rng.choice(forms)
        title = f"{connection.node.name}, as {form}: {'; '.join(commands)} on {keys}"
        try:
            values = self._compare_with_reference(case, commands, keys, form)
        except Rejected as error:
            self.suspect("clients read their writes", f"{title}: {error}")
            for key in keys:
                self._expect(key, Anything())
            if "MOVE" in case.names:
                self._expect(keys[0], Anything(), Place(MOVE_DATABASE))
            return
        finally:
            if "EW.QUOTA" in case.names:  # its value depends on the number of nodes and the time of day
                self._expect(keys[1], Anything())
        if lane.level != "ONE" and lane.lifetime == "expiring" and self.rng.random() < 0.5:
            words = words_of(EXPIRE_SOON, lane, keys)
            self._write({(self.place, keys[0]): (values.get(keys[0]), None)}, lambda: connection.call(*words))

    def _compare_with_reference(self, case, commands, keys, form):
        lane, values, reply, expected, steps = self.lane, {}, None, None, []
        compared = keys[:1] if "EW.QUOTA" in case.names else keys
        forms = ["command"] * (len(commands) - 1) + [form]
        with Connection(self.run.cluster.reference, lane.database) as reference:
            for command, form in zip(commands, forms, strict=True):
                expected = _send(reference, form, words_of(command, lane, keys, expected), keys)
                before, values = values, read_keys(reference, compared)
                outcomes = {(self.place, key): (before.get(key), values.get(key)) for key in compared}
                if command.startswith("MOVE"):
                    outcomes[Place(MOVE_DATABASE), keys[0]] = None, before[keys[0]]
                steps.append((command, form, outcomes, expected))
        # Back to back, so that each command races with the replication of the one before.
        for command, form, outcomes, expected in steps:
            words = words_of(command, lane, keys, reply)
            send = partial(_send, self.connection, form, words, keys, self.run.may_lack_home)
            reply = self._write(outcomes, send, case.type)
            if reply != expected and not command.startswith("~"):
                raise Rejected(f"{words[0]} answers {reply!r}, not {expected!r}")
        if lane.level not in ("ONE", "SERIAL") and (wrong := differences(read_keys(self.connection, compared), values)):
            raise Rejected(f"then reads {wrong[0]}")
        return values

    def _update(self, kind, command, key, argument):
        place = Place.of(self.lane.database, self.region, key)
        connection, updates = self.connection, self.run.ledger.updates(place, key, kind, self.lane)
        if kind is Sum and len(updates.unknown) >= Sum.UNKNOWN_MAX:
            return
        updates.unknown.append(argument)
        words = self.maybe_undeclared(command, key, argument) if kind is Register else (command, key, argument)
        try:
            connection.call(*words)
        except Refused:
            updates.unknown.remove(argument)
            raise
        except Failed:
            if self.lane.level == "SERIAL":
                self.undecided.add(key)
            raise
        updates.acknowledged.append(argument)
        updates.unknown.remove(argument)

    @property
    def register(self):
        return self.lane.key(f"{{register.{self._index}.{self.region}.{self.run.load.generation}}}")

    def write_register(self):
        """Overwrite a key of this client with a greater value."""
        key, value = self.register, b"v%08d" % next(self._numbers)
        if self.lane.level == "ONE":
            self._update(Contended, "SET", key, value)
            return
        self.run.load.registers[key] = self.lane
        self._update(Register, "SET", key, value)
        self.run.load.acknowledged[key].append(value)
        self.version = key, value, self.connection.call("EW.TOKEN") if self.lane.level == "session" else None

    def write_shared(self):
        """Update a counter, a string and a set that the clients of all regions write."""
        lane, name = self.lane, self._new_name().encode()
        self._update(Sum, "INCRBY", lane.key(f"sum.{self._index}"), self.rng.randint(-(1 << 40), 1 << 40))
        owner = next(
            (each for each in self.run.plan.lanes if (each.names, each.database) == ("empty", lane.database)), 0
        )
        self._update(Contended, "SET", b"" if lane == owner else lane.key(f"contended.{self._index}"), name)
        if lane.level == "SERIAL":
            return
        key = lane.key(f"set.{self._index}")
        self._update(GrowingSet, "SADD", key, name.ljust(MEMBER_BYTES))
        if lane.level != "ONE":
            self._read_set(key)

    def _read_set(self, key):
        """The set has what this region has added, and nothing that no client has sent."""
        connection, updates = self.connection, self.run.ledger.updates(self.place, key, GrowingSet, self.lane)
        seen, base = set(connection.call("SMEMBERS", key)), set(updates.base.content if updates.base else ())
        required = base | {each for each in updates.acknowledged if f".{self.region}.".encode() in each}
        # A new leader may be behind its predecessor in the writes of other regions.
        if (
            self._last_read[0] is connection
            and [each.region for each in self.run.cluster.nodes].count(self.region) == 1
        ):
            required |= self._last_read[1]
        self._last_read = connection, seen
        missing, invented = required - seen, seen.difference(base, updates.unknown, updates.acknowledged)
        if missing or invented:
            self.suspect("reads are fresh", f"{connection.node.name}: {key!r} lacks {missing}, and invents {invented}")

    def publish(self):
        """Create a key and publish its name in one transaction."""
        connection, key = self.connection, self.lane.key(self._new_name() + "published")
        self.run.load.published[key] = self.lane, self.place
        commands = [["MULTI"], ["SET", key, "x"], ["PUBLISH", CHANNEL, key], ["EXEC"]]
        self._write({(self.place, key): (None, string(b"x"))}, lambda: connection.pipeline(commands))

    def search_document(self):
        """Create, change and perhaps delete a document. A query must show each write."""
        if self.lane.database not in self.run.indexed:
            return
        connection, key, kind = self.connection, self.lane.key(self._new_name()), self.rng.choice([*search.SCHEMAS])
        word, before = f"w{hashlib.blake2s(key, digest_size=8).hexdigest()}0", None
        writes = [(*search.document(kind, key, word, number), f"@t:{word} @n:[{number} {number}]") for number in (1, 3)]
        writes += [(("DEL", key), None, f"@t:{word}")] * self.rng.randrange(2)
        is_global = self.lane.level in GLOBAL_LEVELS  # such a connection cannot query
        with Connection(connection.node, self.lane.database) if is_global else nullcontext(connection) as reader:
            for words, value, matching in writes:
                self._write({(self.place, key): (before, value)}, partial(connection.call, *words), kind)
                before, query = value, self.rng.choice([matching, f"({matching})=>[KNN 2 @v $vector]"])
                if (found := search.find(reader, kind, query)) != [key] * bool(value):
                    text = f"{connection.node.name}: after {words[0]} {key[:80]!r}, {query} finds {found}"
                    self.suspect("queries see the client's writes", text)

    def touch_login(self):
        """Update one of the hashes that all regions use, and may be evicting."""
        key = self.lane.key(f"login.{self._index}.{self.rng.randrange(LOGINS)}")
        self._expect(key, WholeLogin())
        self.connection.call("EVAL", TOUCH_LOGIN, 1, key, self._new_name(), DAY_MS)

    def fill_cache(self):
        connection, key, value = self.connection, self.lane.key(self._new_name()), self.rng.randbytes(8) * 500
        self._write(
            {(self.place, key): (None, string(value, 1))}, lambda: connection.call("SET", key, value, "PX", DAY_MS)
        )


class Reader(Client):
    """Reads the registers whose acknowledged writes the lane's level promises to show in this region."""

    def act(self):
        worldwide = self.lane.level in (*GLOBAL_LEVELS, "session") and not self.lane.is_regional
        versions = [
            writer.version
            for writer in self.run.load.writers
            if writer.lane == self.lane and writer.version and (worldwide or writer.region == self.region)
        ]
        if not versions:
            return
        key, written, token = self.rng.choice(versions)
        read = self.maybe_undeclared("GET", key)
        try:
            seen = self.connection.pipeline([("EW.TOKEN", token)] * bool(token) + [read])[-1]
        except Rejected as error:
            # A write of unknown outcome can be concurrent with the next one.
            if self.lane.policy in ("lww", "delete-wins") or not str(error).startswith("SIBLINGS"):
                raise
            return
        if (seen or b"") < written:
            self.suspect("reads are fresh", f"{self.connection.node.name}: {key!r} is {seen!r} after {written!r}")

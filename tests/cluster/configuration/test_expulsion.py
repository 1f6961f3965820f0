"""A region that is gone for good: the others go on without it, and its old store doesn't come back."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest
import redis

from everwrite.server.tools.cmdline.cli import cli
from tests.cluster.processes import HOST, REGIONS, Lab, Region, everwrite, http_get, running_lab
from tests.support import eventually

FIRST, SECOND, THIRD = REGIONS


def globally(lab: Lab, region: str, *command: object) -> object:
    """The answer to a command at GLOBAL_QUORUM, or its error."""
    client = lab.client(region)
    client.execute_command("EW.CONSISTENCY", "GLOBAL_QUORUM")
    try:
        return client.execute_command(*command)
    except redis.ResponseError as error:
        return str(error)


def region(lab: Lab, *arguments: str, check: bool = True) -> str:
    """What `everwrite region` says, asked at the first region."""
    node = f"--node={HOST}:{lab.port(FIRST, 'http')}"
    done = everwrite("region", *arguments, node, cwd=lab.folder, check=check)
    return done.stdout + done.stderr


def collecting(lab: Lab, name: str) -> bool:
    """Whether a node forgets deletes: nobody keeps it from that."""
    _, text = http_get(lab.port(name, "http"), "/metrics")
    return b"\neverwrite_collection_lacking 0.0\n" in text


@pytest.mark.soak
def test_a_region_is_expelled_and_comes_back_anew(tmp_path: Path) -> None:
    with running_lab(tmp_path) as lab:
        clients = lab.clients()
        for number, client in enumerate(clients):
            client.set(f"of:{number}", "1")
        eventually(lambda: all(client.wait(2, 1000) == 2 for client in clients), what="all regions are connected")
        assert "is connected: stop its nodes first" in region(lab, "expel", THIRD, check=False)
        assert "at a node of another region" in region(lab, "expel", FIRST, check=False)

        everwrite("home", "move", "cart:", THIRD, f"--node={HOST}:{lab.port(FIRST, 'http')}", cwd=lab.folder)

        # What only the second region has of the third one's last update, the first one gets from it.
        lab.control("cut", FIRST, THIRD)
        clients[2].set("last", "words")
        eventually(lambda: clients[1].get("last") == b"words", what="the second region has it")
        lab.control("cut", SECOND, THIRD)
        clients[2].set("alone", "nobody knows")
        clients[2].incrby("count", 5)
        lab.control("kill", THIRD)
        lab.heal()
        clients[0].incrby("count", 2)
        lab.control("cut", SECOND, FIRST)
        eventually(
            lambda: f"{SECOND} can't be reached either" in region(lab, "expel", THIRD, check=False),
            what="the node knows that it is alone",
        )
        lab.heal()
        eventually(lambda: "expelled" in region(lab, "expel", THIRD, check=False), what="it is expelled")
        assert f"plan: make {FIRST} the home of cart:" in region(lab, "take-over", THIRD, "--dry-run")
        eventually(lambda: clients[0].get("last") == b"words", what="the first region has it, too")
        eventually(lambda: collecting(lab, FIRST) and collecting(lab, SECOND), what="nobody waits for it")

        # Both others make a majority now, and one alone doesn't.
        lab.control("cut", FIRST, SECOND)
        eventually(lambda: f"{SECOND} can't" in str(globally(lab, FIRST, "GET", "last")), what="it is alone")
        assert "required 2, alive 1" in str(globally(lab, FIRST, "GET", "last"))
        lab.heal()
        eventually(lambda: globally(lab, FIRST, "GET", "last") == b"words", what="they are connected again")

        # Its old store is refused, and its node ends.
        lab.command("start", THIRD, check=False)  # which may say that it is ready before it meets another one
        eventually(
            lambda: [node["state"] for node in lab.status()["nodes"] if node["region"] == THIRD] == ["down"],
            what="it ends by itself",
        )
        log = (lab.data / f"{THIRD}-0" / "node.log").read_text()
        assert "was expelled with its region" in log

        new = lab.data / f"{THIRD}-0" / "data"
        old = new.rename(tmp_path / "expelled")
        lab.control("start", THIRD)
        eventually(lambda: lab.client(THIRD).get("last") == b"words", what="it has everything")
        shown = json.loads(http_get(lab.port(FIRST, "http"), "/v1/regions")[1])
        assert {node["state"] for each in shown for node in each["nodes"]} == {"connected"}
        lab.client(THIRD).set("new", "words")
        eventually(lambda: clients[0].get("new") == b"words", what="the others follow it")
        eventually(lambda: collecting(lab, FIRST) and collecting(lab, THIRD), what="it counts again")
        # The lab can still cut it off: nobody goes past its links.
        direct = {f"{HOST}:{lab.port(name, 'peer')}" for name in REGIONS}
        for name in REGIONS:
            peers = json.loads(http_get(lab.port(name, "http"), "/v1/status")[1])["peers"]
            assert not direct & {peer["address"] for peer in peers}

        # What only the old store has is written anew.
        assert clients[0].get("alone") is None
        lab.control("kill", THIRD)
        stores = f"--expelled={old}", f"--into={new}"
        shown = everwrite("conflicts", "list", *stores, cwd=lab.folder).stdout
        assert (
            """  "alone" (string): nothing -> 'nobody knows'\n  "count" (string): '2' -> '7'\n2 keys to write"""
            in shown
        )
        assert "2 keys written" in everwrite("conflicts", "restore", *stores, cwd=lab.folder).stdout
        assert everwrite("conflicts", "list", *stores, cwd=lab.folder).stdout.startswith("0 keys to write")
        lab.control("start", THIRD)
        eventually(lambda: clients[1].get("alone") == b"nobody knows", what="it gets to all regions")
        assert clients[1].get("count") == b"7"


@pytest.mark.soak
def test_a_region_that_shares_its_keys_out_gives_up_what_each_node_has(tmp_path: Path) -> None:
    shares = "--replication-factor=2"
    here = Region(tmp_path, 1, name="here")
    there = Region(tmp_path, 3, shares, name="there", beside=[here])
    (node,) = here.nodes
    keys = [f"key:{number}" for number in range(60)]

    def asked(*arguments: str) -> str:
        return everwrite("region", *arguments, f"--node={HOST}:{node.http_port}", cwd=tmp_path, check=False).stdout

    def counted(region: Region) -> list[bytes | None]:
        with closing(region.nodes[-1].client()) as client:
            return client.mget(keys)

    try:
        here.start()
        there.start()
        with closing(node.client()) as client:
            client.mset(dict.fromkeys(keys, 10))
        eventually(lambda: counted(there) == [b"10"] * 60, what="the other region has them")
        eventually(lambda: "event=bootstrapped" in node.background.output(), what="it can serve without its peers")
        here.stop()
        clients = [each.client() for each in there.nodes]
        for number, key in enumerate(keys[:40]):
            clients[number % 3].incr(key)
        for client in clients:
            client.close()
        there.stop()
        node.start()
        with closing(node.client()) as client:
            client.incrby(keys[0], 100)
            client.delete(*keys[40:])
        eventually(lambda: "expelled" in asked("expel", "there"), what="it is expelled")

        # It comes back with empty folders, gets everything, and is stopped once more to be given the rest.
        old = [each.folder / "data" for each in there.nodes]
        old = [folder.rename(folder.with_name("expelled")) for folder in old]
        there.start()
        shown = [b"110", *[b"10"] * 39, *[None] * 20]
        eventually(lambda: counted(there) == shown, what="the others' keys are there")
        eventually(
            lambda: all(each["ring"]["filled"] == each["ring"]["held"] for each in there.statuses()), what="full"
        )
        into = [f"--into={folder}" for folder in there.stop().values()]
        done = everwrite("conflicts", "list", f"--expelled={old[0]}", *into, cwd=tmp_path, check=False)
        assert "name the directories of all its nodes" in done.stderr
        expelled = [f"--expelled={folder}" for folder in old]
        written = everwrite("conflicts", "restore", *expelled, *into, cwd=tmp_path).stdout
        assert """  "key:0" (string): '110' -> '111'\n""" in written
        assert "40 keys written, 0 to resolve manually" in written
        there.start()
        shown = [b"111", *[b"11"] * 39, *[None] * 20]
        eventually(lambda: counted(there) == shown == counted(here), what="all of it is in both regions")
    finally:
        there.end()
        here.end()


def test_the_command_is_listed() -> None:
    assert "region" in cli.commands

"""Real regions that an operator declares failed, and what had not left one that was killed."""

from __future__ import annotations

import json
import threading
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from everwrite.util.quantities import plural
from tests.cluster.processes import HOST, REGIONS, Lab, client, everwrite, http_get, running_lab
from tests.support import eventually

FIRST, SECOND, THIRD = REGIONS


def region(lab: Lab, *arguments: str, at: str = FIRST, status: int = 0) -> str:
    """What `everwrite region` says, asked at a region."""
    done = everwrite("region", *arguments, f"--node={HOST}:{lab.port(at, 'http')}", cwd=lab.folder, check=False)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def health(lab: Lab, at: str = FIRST) -> Any:
    """What a region knows of all."""
    return json.loads(http_get(lab.port(at, "http"), "/v1/health")[1])


def unreplicated(lab: Lab, *options: str) -> str:
    node = f"--node={HOST}:{lab.port(FIRST, 'http')}"
    return everwrite("conflicts", "list", "--unreplicated", f"--region={THIRD}", node, *options, cwd=lab.folder).stdout


def states(lab: Lab, of: str, *, at: tuple[str, ...] = REGIONS) -> set[str]:
    """How a region counts in these regions."""
    return {each["state"] for name in at for each in health(lab, name)["regions"] if each["region"] == of}


def written_ms(lab: Lab, key: str) -> int:
    """When a key was written, by its dot."""
    _, shown = http_get(lab.port(FIRST, "http"), f"/v1/keys/{quote(key, safe='')}/why")
    return int(json.loads(shown)["visible"]["physical_ms"])


@pytest.mark.soak
def test_a_region_is_declared_failed_until_it_is_restored(tmp_path: Path) -> None:
    with running_lab(tmp_path) as lab:
        eventually(lambda: all(states(lab, name) == {"healthy"} for name in REGIONS), what="all have met")
        planned = region(lab, "fail", THIRD, "--dry-run")
        assert f"without {THIRD} 2 of 3 regions can be reached: enough" in planned
        assert states(lab, THIRD) == {"healthy"}

        region(lab, "fail", THIRD, "--reason=no power", at=SECOND)
        eventually(lambda: states(lab, THIRD) == {"unhealthy"}, what="all regions know")
        [shown] = [each for each in health(lab)["regions"] if each["region"] == THIRD]
        assert shown["declared"]["reason"] == "no power"
        assert "already" in region(lab, "fail", THIRD, status=1)

        # Neither a restart of those who know it ends that, nor one of the region itself.
        for name in (THIRD, FIRST):
            lab.control("kill", name)
            lab.control("start", name)
        eventually(lambda: states(lab, THIRD) == {"unhealthy"}, what="it stays so")
        eventually(lambda: states(lab, FIRST) == {"healthy"}, what="the first one has caught up")
        region(lab, "fail", SECOND)
        refused = region(lab, "fail", FIRST, status=1)
        assert "no other region serves" in refused
        assert "prevented: no other region serves" in region(lab, "fail", FIRST, "--dry-run", status=1)

        assert f"{THIRD} follows its health checks again" in region(lab, "restore", THIRD, "--dry-run")
        assert states(lab, THIRD) == {"unhealthy"}
        region(lab, "restore", THIRD)
        region(lab, "restore", SECOND, at=THIRD)
        for name in (SECOND, THIRD):
            eventually(lambda name=name: states(lab, name) == {"healthy"}, seconds=90, what="it is as it is found")
        events = [event["after"] for event in health(lab, THIRD)["events"] if event["region"] == THIRD]
        assert events[-3:] == ["unhealthy", "recovering", "healthy"]


@pytest.mark.soak
def test_what_had_not_left_a_region_is_known_once_it_is_back(tmp_path: Path) -> None:
    with running_lab(tmp_path) as lab:
        eventually(lambda: all(states(lab, name) == {"healthy"} for name in REGIONS), what="all have met")
        over = threading.Event()
        written: list[str] = []

        def write() -> None:
            with closing(client(lab.port(THIRD))) as there:
                while not over.wait(0.005):
                    there.set(f"n:{len(written)}", "x")
                    written.append(f"n:{len(written)}")

        writer = threading.Thread(target=write)
        writer.start()
        try:
            for other in (FIRST, SECOND):
                lab.control("cut", other, THIRD)
            eventually(lambda: states(lab, THIRD, at=(FIRST,)) == {"unhealthy"}, what="nobody hears it")
        finally:
            over.set()
            writer.join()
        here = lab.client(FIRST)
        lacking = [key for key in written if not here.exists(key)]
        assert lacking
        assert "known when it recovers" in unreplicated(lab)
        [fallen] = [event for event in health(lab)["events"] if event["after"] == "unhealthy"]
        assert {each["node"] for each in fallen["lag"]} == {f"{FIRST}/{FIRST}-0", f"{SECOND}/{SECOND}-0"}

        # Also when the node that remembers it was restarted.
        lab.control("kill", FIRST)
        lab.control("start", FIRST)
        lab.heal()

        def complete() -> Any:
            found, *writes = map(json.loads, unreplicated(lab, "--output=json").splitlines())
            return found["state"] == "complete" and found | {"keys": [w for w in writes if w["kind"] == "missed"]}

        found = eventually(complete, seconds=90, what="all of it has come")
        expected = [key for key in lacking if written_ms(lab, key) < found["ended_ms"]]
        assert expected
        assert [each["key"]["text"] for each in found["keys"]] == expected[:1000]
        assert (found["writes"], found["exact"]) == (len(expected), True)
        writes_have = plural(len(expected), "unreplicated write has", "unreplicated writes have")
        assert f"{writes_have} now arrived" in unreplicated(lab)

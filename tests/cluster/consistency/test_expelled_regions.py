"""What is left of a region that was drained and then expelled: its drain, and its regional keys."""

import json
import re
from contextlib import ExitStack

import pytest

from tests.cluster.consistency import test_regional_prefixes as prefixes
from tests.cluster.consistency.test_regional_databases import make_regional, stored_keys
from tests.cluster.consistency.test_takeover import done, refusal, run
from tests.cluster.processes import HOST, Region, client, everwrite, http_get, running_lab, running_node
from tests.support import eventually
from tests.support.ports import free_port

pytestmark = pytest.mark.soak


def attempt(folder, http_port, *words):
    """The exit status and the output of a tool."""
    outcome = everwrite(*words, f"--node={HOST}:{http_port}", cwd=folder, check=False)
    return outcome.returncode, outcome.stdout + outcome.stderr


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    """Apac has a job in each of the regional databases 1 to 3, under a regional prefix, and under one that it keeps."""
    with running_lab(tmp_path_factory.mktemp("expelled")) as lab:
        for number in (1, 2, 3):
            make_regional(lab.port("apac", "http"), number)
        prefixes.make_regional(lab.port("apac", "http"), "bull:", keeper="apac")
        prefixes.make_regional(lab.port("apac", "http"), "rq:")
        with client(lab.port("apac"), db=4) as apac:
            apac.set("rq:job", 4)
        for number in range(4):
            with client(lab.port("apac"), db=number) as apac:
                apac.set("bull:job", number)
                assert apac.wait(2, 20_000) == 2
        done(lab, "us-east", "take-over", database=3, alias=7, force=True)
        done(lab, "us-east", "hand-back", database=3)
        run(lab, "us-east", "config", "lead", "us-east")
        run(lab, "us-east", "region", "drain", "apac", "--to=eu-west")
        lab.control("kill", "apac")
        run(lab, "us-east", "region", "expel", "apac", "--force")
        run(lab, "us-east", "backup", "backups")
        yield lab


def test_its_stand_in_can_be_drained(lab):
    regions = lab.port("eu-west", "http"), "/v1/regions"
    eventually(lambda: not any(each["drained_to"] for each in json.loads(http_get(*regions)[1])))
    run(lab, "eu-west", "region", "drain", "eu-west", "--to=us-east")
    run(lab, "eu-west", "region", "restore", "eu-west")


def test_the_status_reports_its_keys(lab):
    status = json.loads(http_get(lab.port("eu-west", "http"), "/v1/cluster")[1])
    found = re.findall(r"regional keys in database (\d+) of apac", str(status["problems"]))
    assert sorted(found) == [*"01234"]


def test_a_ring_change_is_cancelled_from_another_region(lab):
    run(lab, "eu-west", "ring", "apply", f"--add=absent={HOST}:{free_port()}")
    assert "waits for eu-west/absent: unreachable" in run(lab, "us-east", "operations")
    run(lab, "us-east", "operations", "--cancel=ring:eu-west")
    eventually(lambda: "absent" not in run(lab, "eu-west", "ring", "show"))


def test_a_later_backup_restores_its_keys(lab, tmp_path):
    with running_node(tmp_path) as node, node.client(db=2) as restored:
        restore = lab.folder, node.http_port, "restore", "backups"
        status, said = attempt(*restore, "--from-region=asia")
        assert status == 1
        assert "the backup has the regions apac, eu-west, us-east" in said
        assert "database 2 has regional keys, and the backup also has the keys of apac" in attempt(*restore)[1]
        assert attempt(*restore, "--from-region=apac")[0] == 0
        assert restored.get("bull:job") == b"2"


def test_a_hand_back_warns_before_it_deletes_its_keys(lab):
    done(lab, "us-east", "take-over", database=1, alias=9)
    with client(lab.port("us-east"), db=9) as holder:
        assert holder.get("bull:job") == b"1"
        assert "so this deletes" in refusal(lab, "us-east", "hand-back", database=1)
        said = run(lab, "us-east", "database", "hand-back", "1", "apac", "--force")
    assert said == "apac was expelled, so no region serves its database 1, which is empty\n"


def test_the_keys_that_it_kept_outlast_a_hand_back_and_can_become_global(lab):
    done(lab, "us-east", "take-over", database=0, alias=8)
    eventually(lambda: "home us-east, as database 8" in run(lab, "eu-west", "ownership"))
    assert "may still have keys" in run(lab, "eu-west", "database", "hand-back", "0", "apac")
    eventually(lambda: not prefixes.set_scope(lab.port("us-east", "http"), "bull:", scope=None))
    eventually(lambda: lab.client("us-east").get("bull:job") == b"0")


def test_a_change_of_scope_does_not_hide_its_keys(lab):
    assert "the expelled region apac's" in prefixes.set_scope(lab.port("us-east", "http"), "rq:", scope=None)


def test_an_erasure_of_its_keys_names_what_it_needs(lab):
    east = lab.folder, lab.port("us-east", "http")
    name = re.search(r"erasure (\w+) has begun", attempt(*east, "erase", "--database=3", "bull:job", "--wait=0")[1])[1]

    def progress():
        return json.loads(http_get(east[1], f"/v1/erasures/progress?id={name}")[1])

    eventually(lambda: "the expelled region apac: take over its database" in str(progress()["pending"]))
    done(lab, "us-east", "take-over", database=3, alias=7)
    status, said = attempt(*east, "erase", "--database=7", "bull:job")
    assert status == 1
    assert "nothing was erased: name database 3" in said
    with client(lab.port("us-east")) as connection:
        eventually(lambda: stored_keys(connection, 3) == 0, seconds=60)


def test_it_counts_toward_no_majority_after_a_restart_with_an_unnamed_peer(tmp_path):
    with ExitStack() as stack:
        stack.callback((staying := Region(tmp_path, 1, name="us")).end)
        stack.callback((lost := Region(tmp_path, 1, name="apac", beside=[staying])).end)
        [node] = staying.nodes
        node.options = [each.replace("--peer=apac/apac-0=", "--peer=apac=") for each in node.options]
        node.launch()
        with lost.nodes[0].start().client() as there:
            eventually(lambda: there.set("linked", 1) and there.wait(1, 100))
        lost.end()
        eventually(lambda: attempt(tmp_path, node.http_port, "region", "expel", "apac")[0] == 0)
        with node.start().client() as connection:
            connection.execute_command("EW.CONSISTENCY", "GLOBAL_QUORUM")
            eventually(lambda: connection.pipeline(transaction=False).set("k", 1).execute(False) == [True])

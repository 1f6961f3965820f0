from everwrite.server.services.discovery.groups import Group, Member
from everwrite.server.services.discovery.sentinel_events import MasterWatch


def test_the_events_of_a_failover():
    watch = MasterWatch()

    def events(now, primary, down=""):
        members = {name: Member(name, name, 1, name not in down) for name in "abc"}
        found = watch.events("m", Group.of(members[primary], members.values()), "", now)
        return [f"{channel.decode()} {payload}" for channel, payload in found]

    replicas = ["+slave slave a:1 a 1 @ m b 1", "+slave slave c:1 c 1 @ m b 1"]
    assert events(0, "a") == []
    assert events(1, "a", down="a") == ["+sdown master m a 1", "+odown master m a 1"]
    assert events(2, "a") == ["-sdown master m a 1", "-odown master m a 1"]
    assert events(3, "b", down="a") == ["+switch-master m a 1 b 1", *replicas]
    assert events(4, "b") == ["-sdown slave a:1 a 1 @ m b 1"]
    assert events(9, "b") == replicas
    assert events(20, "b", down="c") == ["+sdown slave c:1 c 1 @ m b 1"]

import socket
import threading

import trio
import trio.testing

from everwrite.server.common.process.name_lookups import NameLookups


def test_a_silent_name_server_leaves_threads_for_other_work(monkeypatch):
    answered, real = threading.Event(), socket.getaddrinfo

    def getaddrinfo(host, port, family, kind, proto, flags):
        if flags & socket.AI_NUMERICHOST:
            return real(host, port, family, kind, proto, flags)
        answered.wait()
        return real("127.0.0.1", port, family, kind, proto, flags)

    async def run():
        trio.socket.set_custom_hostname_resolver(NameLookups())
        shared = trio.to_thread.current_default_thread_limiter()
        async with trio.open_nursery() as nursery:
            for _ in range(int(shared.total_tokens)):
                nursery.start_soon(trio.socket.getaddrinfo, "peer.example", 7381)
            await trio.testing.wait_all_tasks_blocked()
            borrowed = shared.borrowed_tokens
            answered.set()
        assert borrowed == 0
        assert (await trio.socket.getaddrinfo("peer.example", 7381))[0][4] == ("127.0.0.1", 7381)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    trio.run(run)

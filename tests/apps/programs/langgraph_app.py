"""LangGraph's savers and store, used in turn at two nodes."""

import asyncio
import operator
from typing import Annotated, TypedDict

from embedding import DIMENSIONS, embed_all
from langgraph.checkpoint.redis import AsyncRedisSaver, RedisSaver, ShallowRedisSaver
from langgraph.graph import START, StateGraph
from langgraph.store.redis import RedisStore
from langgraph.types import Command, interrupt
from redis import Redis
from scenario import URLS

# By default the saver may store an interrupt before its checkpoint, which then hides it. That happens on Redis too.
DURABILITY = "sync"
MEMORIES = ("memories", "user-1")


class State(TypedDict):
    messages: Annotated[list[str], operator.add]


def answer(state):
    last = state["messages"][-1]
    return {"messages": [interrupt("sure?") if last == "pay" else last.upper()]}


def graph_with(saver, store=None):
    return StateGraph(State).add_node(answer).add_edge(START, "answer").compile(saver, store=store)


def graph_at(url, kind=RedisSaver):
    saver = kind(url)
    store = RedisStore(Redis.from_url(url), index={"dims": DIMENSIONS, "embed": embed_all, "fields": ["text"]})
    saver.setup()
    store.setup()
    return graph_with(saver, store)


def thread(name):
    return {"configurable": {"thread_id": name}}


def say(graph, name, text):
    return graph.invoke({"messages": [text]}, thread(name), durability=DURABILITY)["messages"]


def resume(graph, name, text):
    return graph.invoke(Command(resume=text), thread(name), durability=DURABILITY)["messages"]


def check_saver(first, second):
    assert say(first, "chat-1", "hi") == say(first, "chat-2", "hi") == ["hi", "HI"]
    assert say(second, "chat-1", "pay") == ["hi", "HI", "pay"]
    assert [each.value for each in first.get_state(thread("chat-1")).interrupts] == ["sure?"]
    assert resume(first, "chat-1", "paid") == ["hi", "HI", "pay", "paid"]
    history = list(second.get_state_history(thread("chat-1")))
    assert [each.metadata["step"] for each in history] == [4, 3, 2, 1, 0, -1]
    assert len(list(second.get_state_history(thread("chat-1"), filter={"source": "input"}))) == 2
    assert second.invoke({"messages": ["no"]}, history[3].config)["messages"] == ["hi", "HI", "no", "NO"]
    first.checkpointer.delete_thread("chat-1")
    assert {each.config["configurable"]["thread_id"] for each in second.checkpointer.list(None)} == {"chat-2"}


def check_store(first, second):
    namespaces = [MEMORIES, ("memories", "user-2"), ("notes",)]
    for namespace in namespaces:
        assert second.get(namespace, "my drink") is None
        for key, text in (("my drink", "coffee"), ("my drink", "green tea"), ("pet", "black cat")):
            first.put(namespace, key, {"text": text})
            assert second.get(namespace, key).value == {"text": text}
        assert [each.key for each in second.search(namespace, query="a cat")] == ["pet", "my drink"]
        assert [each.key for each in second.search(namespace, filter={"text": "green tea"})] == ["my drink"]
    assert sorted(second.list_namespaces()) == namespaces
    first.delete(MEMORIES, "pet")
    assert (second.get(MEMORIES, "pet"), len(second.search(("memories",)))) == (None, 3)


async def check_async_saver():
    async with AsyncRedisSaver.from_conn_string(URLS[1], ttl={"default_ttl": 60, "refresh_on_read": True}) as saver:
        state = await graph_with(saver).ainvoke({"messages": ["bye"]}, thread("chat-2"))
        assert state["messages"] == ["hi", "HI", "bye", "BYE"]
        assert len([each async for each in saver.alist(thread("chat-2"))]) == 6


def main():
    first, second = map(graph_at, URLS[:2])
    check_saver(first, second)
    check_store(first.store, second.store)
    asyncio.run(check_async_saver())
    for turns, url in enumerate(URLS, 1):
        assert say(graph_at(url, ShallowRedisSaver), "shallow", "hi") == ["hi", "HI"] * turns


if __name__ == "__main__":
    main()

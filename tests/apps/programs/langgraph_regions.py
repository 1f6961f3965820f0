"""LangGraph in three regions: concurrent use during a partition, and then the loss of a conversation's region."""

from langgraph_app import MEMORIES, graph_at, resume, say, thread
from scenario import URLS, network

# Both sides create the indexes.
network("cut")
near, far = graph_at(URLS[0]), graph_at(URLS[-1])
for name in ("forked", "deleted"):
    say(far, name, "pay")
far.store.put(MEMORIES, "drink", {"text": "water"})
network("heal")
graphs = [near, graph_at(URLS[1]), far]

network("cut")
near.checkpointer.delete_thread("deleted")
assert resume(far, "deleted", "paid") == ["pay", "paid"]
for graph, text in ((far, "coffee"), (near, "tea")):
    assert resume(graph, "forked", text) == ["pay", text]
    graph.store.put(MEMORIES, "drink", {"text": text})
network("heal")
for graph in graphs:
    assert graph.get_state(thread("deleted")).values == {}
    assert graph.get_state(thread("forked")).values == {"messages": ["pay", "tea"]}
    # Each put has made a document. Their keys sort by time, and `get` takes the last.
    assert graph.store.get(MEMORIES, "drink").value == {"text": "tea"}
    assert [each.value["text"] for each in graph.store.search(MEMORIES)] == ["coffee", "tea"]

far.store.put(MEMORIES, "drink", {"text": "orange juice"})
say(far, "chat", "hi")
say(far, "chat", "pay")
network("heal")
network("kill")
assert resume(near, "chat", "paid") == ["hi", "HI", "pay", "paid"]
assert say(near, "chat", "bye")[3:] == ["paid", "bye", "BYE"]
assert len(list(near.get_state_history(thread("chat")))) == 9
assert [each.value["text"] for each in near.store.search(MEMORIES, query="juice")] == ["orange juice"]
network("restart")
assert say(graph_at(URLS[-1]), "chat", "back")[4:] == ["bye", "BYE", "back", "BACK"]

"""Answers to the HTTP calls of CLI commands, without a node."""

import json

from everwrite.server.tools.cmdline import config, conflicts, home, region, repair
from everwrite.server.tools.cmdline.support import node_api, unreplicated


def answer_with(monkeypatch, answer):
    """Replace `call_node` for the commands, which then poll without a pause. `answer` gets a body as JSON."""

    def call_node(address, method, path, body=None):
        return answer(address, method, path, *([] if body is None else [json.dumps(body).encode()]))

    for module in (config, conflicts, home, node_api, region, repair, unreplicated):
        monkeypatch.setattr(module, "call_node", call_node)
    monkeypatch.setattr(node_api, "POLL_SECONDS", 0)

"""The filters of CLIENT LIST and CLIENT KILL."""

import pytest

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.services.admin.client_filters import Filters

CLIENTS = [
    {"id": 1, "addr": "10.0.0.1:5", "name": "web", "flags": "N", "db": 0, "age": 9, "idle": 0, "user": b"default"},
    {"id": 2, "addr": "[::1]:6", "name": "web", "flags": "Pt", "db": 2, "age": 90, "idle": 60, "user": b"app"},
    {"id": 3, "addr": "10.0.0.1:7", "name": "", "flags": "b", "db": 2, "age": 90, "idle": 5, "user": b"app"},
]


def chosen(text):
    filters = Filters(text.encode().split(), 1, [b"default", b"app"])
    return [each["id"] for each in CLIENTS if filters.accept(each)]


@pytest.mark.parametrize(
    ("text", "ids"),
    [
        ("NAME web", [1, 2]), ("name web not-type pubsub", [1]), ("id 1 3 db 2", [3]), ("not-id 1 2", [3]),
        ("ip ::1", [2]), ("not-ip ::1 skipme yes", [3]), ("idle 10", [2]), ("maxage 10 not-flags tP", [3]),
        ("user app name x name web", [2]), ("type primary", []),
    ],
)  # fmt: skip
def test_filters_combine(text, ids):
    assert chosen(text) == ids


@pytest.mark.parametrize(
    ("text", "error"),
    [("name", "syntax"), ("not-idle 1", "syntax"), ("id 1 x", "syntax"), ("db 16", "0 and 15"), ("flags Z", "Unknown")],
)
def test_a_bad_filter_is_refused(text, error):
    with pytest.raises(CommandError, match=error):
        chosen(text)

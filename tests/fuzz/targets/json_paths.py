"""JSON paths. An input is a path, at which a document is read and edited. A refused edit must change nothing."""

from everwrite.documents.paths import compile_path
from everwrite.errors import EverwriteError, JsonError, TooLargeError
from tests.engine.documents.test_paths import SHOP
from tests.support.documents import KEY, shown
from tests.support.stores import open_store, send_changes

WORDS = rb"$ @ .. [*] [?( )] == != <= =~ && || ::-1 .books .price \ud800 1e999 null".split()
EDITS = [
    ("increment", 2),
    ("toggle",),
    ("append_text", "x"),
    ("insert", 0, [1]),
    ("pop",),
    ("trim", 0, 1),
    ("merge", {"title": None, "new": {}}),
    ("set", [1, {"price": 2}]),
    ("delete",),
]


def seeds():
    return [
        b"$..*",
        b"books[-1].title",
        b"$.books[2,0,1:,::2].price",
        b"$['a b']['c.d','it\\'s',\"\\u00e9\"]",
        b"$.books[?(@.price < $.limit && !(@.sold == true) || @.tags[*] != 'a')]",
        b'$..[?(@.title =~ "(?i)^d\\w+" || @.title =~ $.7)]',
    ]


def check(data):
    path = data.decode(errors="replace")
    try:
        compile_path(path)
    except JsonError, TooLargeError:
        return False
    with open_store(1) as store, open_store(2) as replica:
        document = store.json(KEY)
        document.set("$", SHOP)
        try:
            found = document.find(path)
        except TooLargeError:
            return False
        assert len(document.types(path)) == len(found)
        for name, *arguments in EDITS:
            before = store.digest()
            try:
                getattr(document, name)(path, *arguments)
            except EverwriteError:
                assert store.digest() == before
        send_changes(store, replica)
        assert shown(replica) == shown(store)
        assert store.verify().ok
    return bool(found)

"""A consumer of the change feed that keeps a copy of the database in SQLite, by the rules of
docs/reference/feed.md."""

import json
import sqlite3

COLLECTIONS = ("hash", "set", "zset", "list", "stream")
SCHEMA = """
CREATE TABLE IF NOT EXISTS keys (key BLOB PRIMARY KEY, type TEXT, value BLOB, expires_at_ms INTEGER);
CREATE TABLE IF NOT EXISTS elements (key BLOB, name BLOB, value BLOB, expires_at_ms INTEGER, PRIMARY KEY (key, name));
CREATE TABLE IF NOT EXISTS progress (id INTEGER PRIMARY KEY, cursor TEXT);
"""


def _stored(value):
    return json.dumps([each.hex() for each in value]) if isinstance(value, list) else value


def _loaded(value):
    return [bytes.fromhex(each) for each in json.loads(value)] if isinstance(value, str) else value


def _edited(text, texts_by_pointer):
    document = json.loads(text)
    for pointer, new in texts_by_pointer.items():
        *names, last = (name.replace("~1", "/").replace("~0", "~") for name in pointer.decode().split("/")[1:])
        parent = document
        for name in names:
            parent = parent.get(name) if isinstance(parent, dict) else None
        if isinstance(parent, dict) and new is None:
            parent.pop(last, None)
        elif isinstance(parent, dict):
            parent[last] = json.loads(new)
    return json.dumps(document).encode()


class Mirror:
    def __init__(self, path=":memory:"):
        self._db = sqlite3.connect(path, check_same_thread=False)
        self._db.executescript(SCHEMA)

    def close(self):
        self._db.close()

    @property
    def cursor(self):
        return next((cursor for (cursor,) in self._db.execute("SELECT cursor FROM progress")), None)

    def apply(self, changes, cursor):
        """Store a batch and the cursor after it in one transaction."""
        with self._db:
            for change in changes:
                self._apply(change)
            self._db.execute("REPLACE INTO progress VALUES (1, ?)", [cursor])

    def _apply(self, change):
        run, key = self._db.execute, change.key
        if change.op == "snapshot_begin":
            run("DELETE FROM keys")
            run("DELETE FROM elements")
        elif change.op in ("delete", "expire"):
            run("DELETE FROM keys WHERE key = ?", [key])
            run("DELETE FROM elements WHERE key = ?", [key])
        elif change.op == "ttl":
            run("UPDATE keys SET expires_at_ms = ? WHERE key = ?", [change.expires_at_ms, key])
        elif change.op == "update" and change.type == "json":
            [(text,)] = run("SELECT value FROM keys WHERE key = ? AND type = 'json'", [key]).fetchall() or [(b"{}",)]
            run("DELETE FROM elements WHERE key = ?", [key])
            run(
                "REPLACE INTO keys VALUES (?, 'json', ?, ?)",
                [key, _edited(text, change.elements), change.expires_at_ms],
            )
        elif change.op in ("set", "update"):
            if change.op == "set" or run("SELECT type FROM keys WHERE key = ?", [key]).fetchone() != (change.type,):
                run("DELETE FROM elements WHERE key = ?", [key])
            run(
                "REPLACE INTO keys VALUES (?, ?, ?, ?)", [key, change.type, _stored(change.value), change.expires_at_ms]
            )
            for name, value in (change.elements or {}).items():
                if value is None:
                    run("DELETE FROM elements WHERE key = ? AND name = ?", [key, name])
                else:
                    expires_at_ms = (change.fields_expire_at_ms or {}).get(name)
                    run("REPLACE INTO elements VALUES (?, ?, ?, ?)", [key, name, _stored(value), expires_at_ms])

    def content(self, now_ms=0):
        """(type, value, expiry time) by key, without what has expired. A list's value is a list, others' a dict."""
        content = {}
        live = "(expires_at_ms IS NULL OR expires_at_ms > ?)"
        for key, kind, value, expires_at_ms in self._db.execute(
            f"SELECT * FROM keys WHERE {live}", [now_ms]
        ).fetchall():
            value = json.loads(value) if kind == "json" else _loaded(value)
            if kind in COLLECTIONS:
                query = f"SELECT name, value FROM elements WHERE key = ? AND {live} ORDER BY name"
                value = {name: _loaded(each) for name, each in self._db.execute(query, [key, now_ms])}
                if kind == "hash" and not value and now_ms:
                    continue
            content[key] = kind, [*value.values()] if kind == "list" else value, expires_at_ms
        return content

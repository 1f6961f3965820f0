"""Rows of the command table: connection commands."""

from typing import Final

from everwrite.server.commands.handlers.rows import Native, Row

_OWN = "noscript loading stale"
_ADMIN = f"admin {_OWN}"
_CLIENTS: Final = (
    "[ID client-id...] [TYPE (NORMAL|PUBSUB)] [USER username] [ADDR address] [LADDR address] [SKIPME (YES|NO)] "
    "[MAXAGE seconds] [NAME name] [IDLE seconds] [FLAGS flags] [LIB-NAME name] [LIB-VER version] [DB index] [IP ip]"
)

ROWS: tuple[Row, ...] = (
    Row("ping", -1, "fast on_sentinel", "@connection", "1.0.0", "Answer PONG, or the message", syntax="[message]",
        run=Native("key_commands"),
        differs="On a connection named `ew.failover`, it fails while clients should use another region."),
    Row("echo", 2, "loading stale fast", "@connection", "1.0.0", "Answer the message", syntax="message",
        run=Native("key_commands")),
    Row("hello", -1, "noscript loading stale fast no_auth on_sentinel no_pause", "@connection", "6.0.0",
        "Shake hands: protocol, name", syntax="[protocol [AUTH username password] [SETNAME name]]"),
    Row("auth", -2, "noscript loading stale fast no_auth on_sentinel no_pause", "@connection", "1.0.0",
        "Authenticate the connection", syntax="[username] password"),
    Row("select", 2, "loading stale fast names_databases", "@connection", "1.0.0", "Select a database", syntax="index"),
    Row("client", -2, "noscript loading stale on_sentinel", "@connection", "2.4.0", "Inspect and manage connections"),
    Row("client|id", 2, _OWN, "@connection", "5.0.0", "Get the ID of the connection"),
    Row("client|getname", 2, _OWN, "@connection", "2.6.9", "Get the name of the connection"),
    Row("client|setname", 3, f"{_OWN} no_pause", "@connection", "2.6.9", "Set the name of the connection",
        syntax="name"),
    Row("client|setinfo", 4, f"{_OWN} no_pause", "@connection", "7.2.0",
        "Set the name or version of the client library", syntax="(LIB-NAME name|LIB-VER version)"),
    Row("client|capa", -3, _OWN, "@connection", "0.5.0", "No effect: any node takes any command",
        syntax="capability..."),
    Row("client|maint_notifications", -3, f"{_OWN} no_pause", "@connection", "0.6.0",
        "Get notices before this node stops or hands over", syntax="(ON [MOVING-ENDPOINT-TYPE type]|OFF)"),
    Row("client|info", 2, _OWN, "@connection", "6.2.0", "Describe the connection"),
    Row("client|list", -2, f"{_ADMIN} no_audit", "@connection", "2.4.0", "Describe the connections of all nodes",
        syntax=_CLIENTS),
    Row("client|kill", -3, _ADMIN, "@connection", "2.4.0", "Close connections to any node",
        syntax=f"(address|{_CLIENTS})"),
    Row("client|no-evict", 3, _ADMIN, "@connection", "7.0.0", "Spare this client when buffers are full",
        syntax="(ON|OFF)"),
    Row("client|no-touch", 3, _OWN, "@connection", "7.2.0", "No effect: access times are not recorded",
        syntax="(ON|OFF)"),
    Row("client|reply", 3, f"{_OWN} no_multi", "@connection", "3.2.0", "Turn replies on or off, or skip one",
        syntax="(ON|OFF|SKIP)", differs="Refused in a transaction."),
    Row("client|pause", -3, _ADMIN, "@connection", "3.0.0", "Hold back the commands of this node's clients",
        syntax="milliseconds [WRITE|ALL]",
        differs="Clients of other nodes, HTTP requests, replication and expiry go on."),
    Row("client|unpause", 2, _ADMIN, "@connection", "6.2.0", "End the pause of this node's clients"),
    Row("reset", 1, "noscript loading stale fast no_auth on_sentinel unsubscribes", "@connection", "6.2.0",
        "Reset the connection"),
    Row("quit", -1, "noscript loading stale fast no_auth on_sentinel unsubscribes", "@connection", "1.0.0",
        "Close the connection"),
    Row("wait", 3, "", "@connection @blocking", "3.0.0",
        "Wait until other regions have acknowledged this connection's writes", syntax="numregions milliseconds"),
    Row("waitaof", 4, "noscript", "@connection @blocking", "7.2.0", "Confirm that this connection's writes are on disk",
        syntax="numlocal numregions milliseconds",
        differs="numreplicas counts other regions, as in WAIT. To wait for anything needs the durability `always`. "
        "Scripts cannot call it."),
)  # fmt: skip

"""Rows of the command table: scripting commands."""

from typing import Final

from everwrite.server.commands.handlers import merges
from everwrite.server.commands.handlers.merges import Merge, Order, Outcome
from everwrite.server.commands.handlers.rows import Native, Row, key_count
from everwrite.server.commands.scripting import commands

RUN = Native("everwrite.server.commands.scripting.interpreter")
WRITES = "noscript stale skip_monitor may_replicate no_mandatory_keys routed atomic"
READS = "readonly noscript stale skip_monitor no_mandatory_keys routed"
WRITTEN_KEYS = (key_count(2, "RW access update"),)
READ_KEYS = (key_count(2, "RO access"),)
LIMITS = "A script that exceeds its memory limit, or a time limit if one is set, is stopped and rolled back."
KILLS_IN_REGION = "It acts on a busy node of the region, from any node."
_LIBRARIES: Final = Merge(Outcome.ORDERED, "For one library the last writer wins.")

ROWS = (
    Row("eval", -3, f"{WRITES} script_body", "@scripting", "2.6.0", "Run a Lua script",
        syntax="script numkeys [key...] [argument...]", keys=WRITTEN_KEYS, run=RUN,
        merge=merges.AS_ENCLOSED.at(Order.SCRIPT), differs=LIMITS),
    Row("evalsha", -3, f"{WRITES} script_sha", "@scripting", "2.6.0", "Run a Lua script by its SHA-1",
        syntax="sha1 numkeys [key...] [argument...]", keys=WRITTEN_KEYS, run=RUN,
        merge=merges.AS_ENCLOSED.at(Order.SCRIPT), differs=LIMITS),
    Row("fcall", -3, f"{WRITES} function_call", "@scripting", "7.0.0", "Call a function",
        syntax="function numkeys [key...] [argument...]", keys=WRITTEN_KEYS, run=RUN,
        merge=merges.AS_ENCLOSED.at(Order.HOME), differs=LIMITS),
    Row("eval_ro", -3, f"{READS} script_body", "@scripting", "7.0.0", "Run a Lua script that does not write",
        syntax="script numkeys [key...] [argument...]", keys=READ_KEYS, run=RUN,
        differs="A read-only script or function may call PFCOUNT, which writes nothing here."),
    Row("evalsha_ro", -3, f"{READS} script_sha", "@scripting", "7.0.0",
        "Run a Lua script that does not write, by its SHA-1", syntax="sha1 numkeys [key...] [argument...]",
        keys=READ_KEYS, run=RUN),
    Row("fcall_ro", -3, f"{READS} function_call", "@scripting", "7.0.0", "Call a function that does not write",
        syntax="function numkeys [key...] [argument...]", keys=READ_KEYS, run=RUN),
    Row("script", -2, "", "", "2.6.0", "Manage Lua scripts"),
    Row("script|load", 3, "noscript stale may_replicate routed everywhere", "@scripting", "2.6.0",
        "Store a script at every node", syntax="script", run=commands.script_load,
        merge=Merge(Outcome.COMMUTES, "All loaded scripts survive.")),
    Row("script|exists", -3, "noscript routed", "@scripting", "2.6.0", "Check which scripts are stored",
        syntax="sha1...", run=commands.script_exists),
    Row("script|show", 3, "noscript routed", "@scripting", "0.5.0", "Get the text of a stored script", syntax="sha1",
        run=commands.script_show),
    Row("script|flush", -2, "noscript may_replicate routed everywhere audit", "@scripting", "2.6.0",
        "Remove all scripts", syntax="[ASYNC|SYNC]", run=commands.script_flush, merge=merges.REMOVES_SEEN),
    Row("script|kill", 2, "noscript allow_busy", "@scripting", "2.6.0", "Stop the running script",
        differs=KILLS_IN_REGION),
    Row("script|debug", 3, "noscript", "@scripting", "3.2.0", "Set the debug mode of scripts", syntax="NO",
        run=commands.script_debug, differs="Only NO is accepted."),
    Row("function", -2, "", "", "7.0.0", "Manage function libraries"),
    Row("function|load", -3, "write denyoom noscript routed everywhere", "@scripting", "7.0.0",
        "Store a library at every node", syntax="[REPLACE] code", run=commands.function_load, merge=_LIBRARIES),
    Row("function|delete", 3, "write noscript routed everywhere", "@scripting", "7.0.0", "Remove a library",
        syntax="library", run=commands.function_delete, merge=_LIBRARIES),
    Row("function|flush", -2, "write noscript routed everywhere audit", "@scripting", "7.0.0", "Remove all libraries",
        syntax="[ASYNC|SYNC]", run=commands.function_flush, merge=merges.REMOVES_SEEN),
    Row("function|dump", 2, "noscript routed", "@scripting", "7.0.0", "Serialize all libraries in Redis's format",
        run=commands.function_dump),
    Row("function|restore", -3, "write denyoom noscript routed everywhere", "@scripting", "7.0.0",
        "Store the libraries of a dump", syntax="payload [FLUSH|APPEND|REPLACE]", run=commands.function_restore,
        merge=_LIBRARIES),
    Row("function|list", -2, "noscript routed", "@scripting", "7.0.0", "Describe the libraries",
        syntax="[LIBRARYNAME pattern] [WITHCODE]", run=commands.function_list),
    Row("function|stats", 2, "noscript allow_busy routed", "@scripting", "7.0.0", "Count the libraries and functions",
        run=commands.function_stats),
    Row("function|kill", 2, "noscript allow_busy", "@scripting", "7.0.0", "Stop the running function",
        differs=KILLS_IN_REGION),
)  # fmt: skip

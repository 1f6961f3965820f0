"""The arguments in COMMAND DOCS agree with the command table."""

from everwrite.server.commands.handlers.command_table import BY_NAME, SUBCOMMANDS, TABLE
from everwrite.server.services.admin.command_arguments import arguments_of


def fewest_words(argument):
    inner = [fewest_words(each) for each in argument.get("arguments", ())]
    own = {"oneof": min(inner, default=0), "block": sum(inner), "pure-token": 0}.get(argument["type"], 1)
    return 0 if "optional" in argument.get("flags", ()) else own + ("token" in argument)


def test_each_command_that_clients_can_use_has_a_syntax_that_fits_its_arity():
    usable = [row for row in TABLE if "internal" not in row.flags and not row.unsupported]
    words = {row.name: 1 + ("|" in row.name) + sum(map(fewest_words, arguments_of(row))) for row in usable}
    # These need one of their optional parts: a filter, or a center or more vertices.
    for name, more in {"client|kill": 1, "geosearch": 2, "geosearchstore": 2}.items():
        words[name] += more
    assert [row for row in usable if row.name not in SUBCOMMANDS and words[row.name] != abs(row.arity)] == []


def test_a_keyword_belongs_to_its_value():
    assert arguments_of(BY_NAME["copy"]) == [
        {"name": "source", "type": "key", "key_spec_index": 0},
        {"name": "destination", "type": "key", "key_spec_index": 1},
        {"name": "index", "type": "integer", "token": "DB", "flags": ["optional"]},
        {"name": "replace", "type": "pure-token", "token": "REPLACE", "flags": ["optional"]},
    ]

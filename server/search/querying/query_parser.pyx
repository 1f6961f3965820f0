"""Parses the query language by recursive descent.

The dialects differ in precedence. In 1, `|` binds tighter than a blank, and `-`, `~` and `@field:` extend over what
follows. From 2 on it is the reverse.
"""

cimport cython
from libc.stdint cimport uint8_t
from libc.string cimport memcmp

import math
import re

from everwrite.server.commands.resp.arguments import CommandError, shown
from everwrite.server.search.indexing.terms import FUZZY_LENGTH_MAX
from everwrite.server.search.querying import query as q
from everwrite.server.search.schema.chinese import CHINESE, chinese_words
from everwrite.server.search.schema.definitions import EF_MAX, WEIGHT_MAX
from everwrite.server.search.schema.tokens import fold_case, unescape
from everwrite.server.search.schema.words import Words, number_in, parameter_of, unsupported
from everwrite.server.search.steps import RESULTS_MAX

__all__ = ["QueryParser", "circle_of", "indexed_field", "range_of"]

QUERY_BYTES_MAX = 256 << 10
DEPTH_MAX = 64
TERMS_MAX = 4096
PATTERN_BYTES_MAX = 256

_CHARACTERS = rb"(?:[\w\x80-\xff]++|\\.)++"
# Punctuation without a meaning separates words, as it does in documents.
cdef bytes _IS_BLANK = bytes([byte <= 0x20 or byte in b"!#&'+,./;<>?^`\x7f" for byte in range(256)])
_NAME = re.compile(_CHARACTERS, re.DOTALL)
_WORD = re.compile(rb"(%{1,3}|\*|)(\$?" + _CHARACTERS + rb")(\*?)", re.DOTALL)
_PLAIN_WORD = re.compile(rb"(?!w'|ismissing\()()(\$?" + _CHARACTERS + rb")()(?!\*)", re.DOTALL)
_QUOTED = re.compile(rb'"((?:[^"\\]++|\\.)*+)"', re.DOTALL)
_SINGLE_QUOTED_TAG = re.compile(rb"'((?:[^'\\|}]++|\\.)*+)'(?=\s*+[|}])", re.DOTALL)
_WILDCARD = re.compile(rb"w'((?:[^'\\]++|\\.)*+)'", re.DOTALL)
_TAG = re.compile(rb"(\*?)((?:[^\\|{}*\s]++|\\.|\s++(?![|}])|\*(?!\s*+[|}]))++)(\*?)", re.DOTALL)
_BRACKETS = re.compile(rb"\[([^\]]*+)\]")
_COMPARISON = re.compile(rb"\s*+(==|!=|<=|>=|<|>)\s*+([-+$\w.]++)")
_ATTRIBUTES = re.compile(rb"\s*+=>\s*+\{([^}]*+)\}")
_GLOB_CHARACTER = re.compile(rb"[*?\[\\]")
# In dialect 1, the tokens that end the operand of a prefix operator.
_ENDS = {b"-": (b"-", b"~", b'"'), b"~": (b"~",)}
_METERS = {"M": 1.0, "KM": 1000.0, "MI": 1609.34, "FT": 0.3048}


def indexed_field(definition, name, kind=""):
    """The field that a query names, which must have this type if one is given. Raises `CommandError`."""
    if (field := definition.fields.get(name)) is None:
        raise CommandError(f"ERR Unknown field '{shown(name)}': it is not in the index's schema")
    if kind and field.type != kind:
        raise CommandError(f"ERR the field '{shown(name)}' is {field.type}, and the query uses it as {kind}")
    return field


def range_of(field, low, high):
    """A numeric range from bounds that may begin with `(`. Raises `CommandError`."""
    bounds = []
    for text, inward in ((low, math.inf), (high, -math.inf)):
        if (number := number_in(text.removeprefix(b"("))) is None:
            raise CommandError(f"ERR the bound '{shown(text)}' of the field '{shown(field)}' is not a number")
        bounds.append(math.nextafter(number, inward) if text.startswith(b"(") else number)
    return q.Range(field, *bounds)


def circle_of(field, words):
    """From the next words: longitude, latitude, radius and unit. Raises `CommandError`."""
    point = words.number(-180, 180), words.number(-90, 90)
    return q.Circle(field, *point, words.number(0, math.inf) * _METERS[words.choice(_METERS)])


cdef _joined(kind, list nodes):
    kept = tuple([node for node in nodes if node is not None])
    return kind(kept) if len(kept) > 1 else kept[0] if kept else None


@cython.final
cdef class QueryParser:
    """Parses one query. Its rules return None for a part that has only stop words.

    Attributes:
        used_parameters: Whether the tree depends on `parameters`. It has only the names of vectors.
    """

    cdef object _definition, _parameters
    cdef bytes _text
    cdef bint _legacy, _verbatim
    cdef Py_ssize_t _at, _depth, _terms, _size
    cdef tuple _fields
    cdef frozenset _in_fields
    cdef list _aliases
    cdef readonly bint used_parameters

    def __init__(self, definition, bytes text not None, parameters, int dialect, *, bint verbatim):
        self._definition, self._text, self._parameters = definition, text, parameters
        self._legacy, self._verbatim = dialect == 1, verbatim
        self._size, self._aliases = len(text), []

    def parse(self, in_fields=()):
        """The tree, with words searched `in_fields`, by default in all. Raises `CommandError`."""
        if len(self._text) > QUERY_BYTES_MAX:
            raise CommandError(f"ERR a query may have {QUERY_BYTES_MAX} bytes")
        self._in_fields = frozenset(in_fields)
        self._fields = self._text_fields(in_fields) or tuple([
            name
            for name, each in self._definition.fields.items()
            if each.type == "TEXT" and b"NOINDEX" not in each.flags
        ])
        node = self._expression() if self._peek() else None
        knn = self._knn() if self._accept(b"=>") else None
        if self._peek():
            self._fail("the end of the query")
        return q.Query(node or q.NOTHING, knn, tuple(self._aliases))

    # -- tokens

    cdef _fail(self, expected):
        near = shown(self._text[self._at : self._at + 24])
        raise CommandError(f"Syntax error at offset {self._at} near '{near}': expected {expected}")

    cdef _match(self, pattern):
        found = pattern.match(self._text, self._at)
        if found is not None:
            self._at = found.end()
        return found

    cdef bytes _peek(self):
        """Skip blanks, and return the next character; empty at the end."""
        cdef const uint8_t* text = self._text      # it ends with a zero byte
        cdef const uint8_t* is_blank = _IS_BLANK
        while self._at < len(self._text) and (
            is_blank[text[self._at]]
            or (text[self._at] == c'=' and text[self._at + 1] != c'>')
            or (text[self._at] == c'-' and c'0' <= text[self._at + 1] <= c'9')
        ):
            self._at += 1
        return self._text[self._at : self._at + 1]

    cdef Py_ssize_t _after_spaces(self) noexcept:
        cdef const uint8_t* text = self._text
        cdef Py_ssize_t at = self._at
        while text[at] == c' ' or c'\t' <= text[at] <= c'\r':
            at += 1
        return at

    cdef bint _follows(self, Py_ssize_t at, bytes token) noexcept:
        return len(self._text) - at >= len(token) and memcmp(<char*>self._text + at, <char*>token, len(token)) == 0

    cdef bint _accept(self, bytes token) noexcept:
        self._at = self._after_spaces()
        if not self._follows(self._at, token):
            return False
        self._at += len(token)
        return True

    cdef _expect(self, token):
        if not self._accept(token):
            self._fail(f"'{token.decode()}'")

    cdef _name(self):
        return unescape((self._match(_NAME) or self._fail("the name of a field"))[0])

    cdef _value(self, text):
        if not text.startswith(b"$"):
            return unescape(text)
        self.used_parameters = True
        self._size += len(value := parameter_of(self._parameters, text[1:]))
        if self._size > QUERY_BYTES_MAX:
            raise CommandError(f"ERR a query may have {QUERY_BYTES_MAX} bytes, with its parameters in place")
        return value

    cdef _bound(self, text):
        """As `_value`, but `(` and a sign may precede a parameter."""
        opening, text = b"(" if text.startswith(b"(") else b"", text.removeprefix(b"(")
        if text.startswith(b"-$"):
            value = self._value(text[1:])
            return opening + (value[1:] if value.startswith(b"-") else b"-" + value.removeprefix(b"+"))
        return opening + self._value(text[1:] if text.startswith(b"+$") else text)

    cdef _count(self, Py_ssize_t terms=1):
        self._terms += terms
        if self._terms > TERMS_MAX:
            raise CommandError(f"ERR a query may have {TERMS_MAX} terms and operators")

    # -- operators

    cdef _expression(self):
        return self._intersection() if self._legacy else self._union()

    cdef _union(self):
        nodes = []
        while True:
            nodes.append(self._operand() if self._legacy else self._intersection())
            if self._peek() != b"|":
                return _joined(q.Or, nodes)
            self._at += 1

    cdef _intersection(self, ends=()):
        nodes = []
        while True:
            nodes.append(self._union() if self._legacy else self._operand())
            following = self._peek()
            if following in (b"", b")", b"|", b"=") or following in ends:
                return _joined(q.And, nodes)

    cdef _operand(self):
        self._count()
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise CommandError(f"ERR a query may be nested {DEPTH_MAX} levels deep")
        first = self._peek()
        self._at += first in (b"-", b"~", b"(", b"@")
        if first in (b"-", b"~"):
            child = self._intersection(_ENDS[first]) if self._legacy else self._operand()
            node = child and (q.Not(child) if first == b"-" else q.Optional(child))
        elif first == b"(":
            node = self._expression()
            self._expect(b")")
        else:
            node = self._field_filter() if first == b"@" else self._unqualified()
        self._depth -= 1
        attributes = self._attributes()
        return self._attributed(node, attributes) if attributes else node

    cdef _attributes(self):
        """The names and values in `=>{$name: value; ...}`, if that follows."""
        words = []
        found = self._match(_ATTRIBUTES) if self._follows(self._after_spaces(), b"=>") else None
        for item in found[1].split(b";") if found else ():
            if not item.strip():
                continue
            name, colon, value = item.strip().partition(b":")
            if not (colon and name.startswith(b"$")):
                self._fail("attributes such as {$weight: 2} before this")
            words += [name[1:].strip(), self._value(value.strip())]
        return words

    cdef _attributed(self, node, attributes):
        words, weight, slop, in_order = Words(attributes), 1.0, -1, False
        while words:
            option = words.option()
            if option == b"WEIGHT":
                weight = words.number(0, WEIGHT_MAX)
            elif option == b"SLOP":
                slop = -1 if words.accept(b"-1") else words.integer(0, 1 << 63)
            elif option == b"INORDER":
                in_order = words.choice(("TRUE", "FALSE", "1", "0")) in ("TRUE", "1")
            elif option == b"YIELD_DISTANCE_AS" and isinstance(node, q.VectorRange) and not node.alias:
                node = node._replace(alias=self._alias(words.take()))
            elif option == b"EPSILON" and isinstance(node, q.VectorRange):
                words.number(0, math.inf)  # ranges are exact
            else:
                raise unsupported("attribute", option)
        if node is not None and (slop >= 0 or in_order):
            node = q.with_proximity(node, slop, in_order)
        return node if node is None or weight == 1 else q.Weighted(node, weight)

    # -- text

    cdef _text_fields(self, names):
        named = {indexed_field(self._definition, name, "TEXT").name: None for name in names}
        return tuple([name for name in named if name in self._in_fields or not self._in_fields])

    cdef _unqualified(self):
        if self._accept(b"ismissing("):
            self._expect(b"@")
            field = indexed_field(self._definition, self._name())
            self._expect(b")")
            return q.Missing(field.name)
        if self._follows(self._at, b'"') and (found := self._match(_QUOTED)):
            words = self._definition.words_in(found[1]) if found[1] else [b""]
            self._count(len(words))
            return q.Phrase(self._fields, tuple(words)) if words else q.NOTHING
        if self._follows(self._at, b"w'") and (found := self._match(_WILDCARD)):
            return q.Text(self._fields, self._wildcard(fold_case(self._pattern_text(found[1]))))
        if not (found := self._match(_WORD)):
            return q.EVERYTHING if self._accept(b"*") else self._fail("a word, a field or a bracket")
        nodes = [self._word(found)]
        cdef bint joins = self._legacy and not (found[1] or found[3])
        while joins and self._peek() and (found := self._match(_PLAIN_WORD)):
            self._count()
            nodes.append(self._word(found))
        return _joined(q.And, nodes)

    cdef _word(self, found):
        before, word, after = found[1], fold_case(self._value(found[2])), found[3]
        if before.startswith(b"%"):
            self._at -= len(after)
            self._expect(before)
            if len(word.decode(errors="replace")) > FUZZY_LENGTH_MAX:
                raise CommandError(f"ERR a fuzzy term may have {FUZZY_LENGTH_MAX} characters")
            return q.Text(self._fields, q.Term(word, distance=len(before)))
        if before or after:
            return q.Text(self._fields, self._affixed(before, word, after))
        if self._definition.language != CHINESE:
            return self._text_of(word)
        nodes = [self._text_of(each) for each in chinese_words(word)]
        self._count(len(nodes))
        return _joined(q.And, nodes)

    cdef _text_of(self, word):
        return None if word in self._definition.stop_words else q.Text(self._fields, q.Term(word), not self._verbatim)

    cdef _affixed(self, before, text, after):
        if not (before or after):
            return q.Term(text)
        pattern = before + _GLOB_CHARACTER.sub(rb"\\\g<0>", text) + after
        return self._wildcard(pattern) if before else q.Term(pattern, glob=True)

    cdef _pattern_text(self, text):
        return self._value(text) if text.startswith(b"$") else text

    cdef _wildcard(self, pattern):
        if len(pattern) > PATTERN_BYTES_MAX:
            raise CommandError(f"ERR a wildcard pattern may have {PATTERN_BYTES_MAX} bytes")
        return q.Term(re.sub(rb"(?s)\\(.)|(\[)", rb"\\\1\2", pattern), glob=True)

    # -- other fields

    cdef _field_filter(self):
        names = [self._name()]
        if found := self._match(_COMPARISON):
            return self._comparison(names[0], found[1], self._bound(found[2]))
        while self._accept(b"|"):
            self._count()
            names.append(self._name())
        self._expect(b":")
        if len(names) == 1 and self._accept(b"{"):
            return self._tags(indexed_field(self._definition, names[0], "TAG"))
        if len(names) == 1 and self._peek() == b"[":
            return self._bracketed(names[0])
        start, outer, self._fields = self._at, self._fields, self._text_fields(names)
        if (node := self._union() if self._legacy else self._operand()) is q.EVERYTHING:
            self._at = start
            self._fail("a word or a pattern; -ismissing(@field) finds any value")
        self._fields = outer
        return node

    cdef _comparison(self, name, symbol, value):
        indexed_field(self._definition, name, "NUMERIC")
        bound = value if symbol.endswith(b"=") else b"(" + value
        node = range_of(name, b"-inf" if b"<" in symbol else bound, b"inf" if b">" in symbol else bound)
        return q.Not(node) if symbol == b"!=" else node

    cdef _tags(self, field):
        terms = []
        while not terms or self._accept(b"|"):
            self._count()
            self._at = self._after_spaces()
            if found := self._match(_QUOTED) or self._match(_SINGLE_QUOTED_TAG):
                term = self._affixed(b"", unescape(found[1]), b"*" if self._accept(b"*") else b"")
            elif found := self._match(_WILDCARD):
                term = self._wildcard(self._pattern_text(found[1]))
            else:
                found = self._match(_TAG) or self._fail("a tag")
                term = self._affixed(found[1], self._value(found[2]), found[3])
            terms.append(term if b"CASESENSITIVE" in field.flags else term._replace(text=fold_case(term.text)))
        self._expect(b"}")
        return q.Tags(field.name, tuple(terms))

    cdef _bracket_items(self):
        self._at = self._after_spaces()
        items = (self._match(_BRACKETS) or self._fail("'[', its arguments and ']'"))[1].replace(b",", b" ").split()
        self._count(len(items))
        return items

    cdef _bracketed(self, name):
        start, items = self._at, self._bracket_items()
        if len(items) == 3 and items[0].upper() == b"VECTOR_RANGE" and items[2].startswith(b"$"):
            radius = Words([self._value(items[1])], b"VECTOR_RANGE").number(0, math.inf)
            return q.VectorRange(indexed_field(self._definition, name, "VECTOR").name, radius, items[2][1:])
        items = [self._bound(item) for item in items]
        if len(items) == 4:
            return circle_of(name, Words(items, b"@" + indexed_field(self._definition, name, "GEO").name))
        if len(items) not in (1, 2):
            self._at = start
            self._fail("[min max], [longitude latitude radius unit] or [VECTOR_RANGE radius $vector]")
        return range_of(indexed_field(self._definition, name, "NUMERIC").name, items[0], items[len(items) - 1])

    cdef _alias(self, name):
        if not name or name in self._aliases or name in self._definition.fields:
            raise CommandError(f"ERR the name '{shown(name)}' of a distance is empty, or already in use")
        self._aliases.append(name)
        return name

    cdef _knn(self):
        start, items = self._at, self._bracket_items()
        if len(items) < 4 or (items[0].upper(), items[2][:1], items[3][:1]) != (b"KNN", b"@", b"$"):
            self._at = start
            self._fail("[KNN k @field $vector]")
        field = indexed_field(self._definition, unescape(items[2][1:]), "VECTOR")
        words = Words([self._value(each) for each in [items[1], *items[4:]]] + self._attributes(), b"KNN")
        knn = q.Knn(
            field.name, words.integer(0, RESULTS_MAX), items[3][1:], b"__" + field.name + b"_score", field.ef_runtime
        )
        while words:
            option = words.option()
            if option in (b"AS", b"YIELD_DISTANCE_AS"):
                knn = knn._replace(alias=words.take())
            elif option == b"EF_RUNTIME":
                knn = knn._replace(ef_runtime=words.integer(1, EF_MAX))
            elif option == b"HYBRID_POLICY":
                knn = knn._replace(exact=words.choice(("BATCHES", "ADHOC_BF")) == "ADHOC_BF")
            elif option in (b"BATCH_SIZE", b"EPSILON"):
                words.number(0, math.inf)
            else:
                raise unsupported("option of KNN", option)
        self._alias(knn.alias)
        return knn

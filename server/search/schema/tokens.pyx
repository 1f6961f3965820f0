"""Splits text into words, for documents and queries alike."""

from libc.stdint cimport uint8_t

import re

__all__ = ["fold_case", "unescape", "words_of"]

cdef bytes _IN_WORD = bytes([byte > 127 or byte == ord("_") or chr(byte).isalnum() for byte in range(256)])
cdef object _ESCAPE = re.compile(rb"\\(.?)", re.DOTALL)


def fold_case(bytes text not None):
    """The text in lower case. Bytes that are not UTF-8 stay as they are."""
    if text.isascii():
        return text.lower()
    # The final sigma would depend on the following character.
    folded = text.decode("utf-8", "surrogateescape").lower().replace("\u03c2", "\u03c3")
    return folded.encode("utf-8", "surrogateescape")


def unescape(bytes text not None):
    """The text without the backslashes that escape a character."""
    return b"".join(_ESCAPE.split(text)) if b"\\" in text else text


def words_of(bytes text not None, frozenset stop_words not None):
    """The lower-case words of a text. ASCII punctuation and blanks separate them, except `_` and after a backslash."""
    text = fold_case(text)
    cdef const uint8_t* data = text
    cdef const uint8_t* in_word = _IN_WORD
    cdef Py_ssize_t start, at = 0, size = len(text)
    cdef bint escaped
    cdef list words = []
    while at < size:
        start, escaped = at, False
        while at < size and (in_word[data[at]] or (data[at] == c'\\' and at + 1 < size)):
            escaped |= data[at] == c'\\'
            at += 1 + (data[at] == c'\\')
        if at > start:
            word = unescape(data[start:at]) if escaped else data[start:at]
            if word not in stop_words:
                words.append(word)
        at += 1
    return words

"""A stand-in for an embedding model: texts are near each other if they share words."""

import re
import zlib

DIMENSIONS = 384


def embed(text, dimensions=DIMENSIONS):
    vector = [0.001] * dimensions
    for word in re.findall(r"\w+", text.lower()):
        vector[zlib.crc32(word.encode()) % dimensions] += 1
    return vector


def embed_all(texts):
    return [embed(text) for text in texts]

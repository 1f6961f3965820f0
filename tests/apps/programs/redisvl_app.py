"""RedisVL: indexes on hashes and JSON, written at one node and queried at another, and its extensions."""

import asyncio
from array import array
from datetime import UTC, datetime

from embedding import DIMENSIONS, embed
from redisvl import query as q
from redisvl.extensions.cache.llm import SemanticCache
from redisvl.extensions.message_history import MessageHistory, SemanticMessageHistory
from redisvl.extensions.router import Route, SemanticRouter
from redisvl.extensions.router.schema import DistanceAggregationMethod
from redisvl.index import AsyncSearchIndex, SearchIndex
from redisvl.query.filter import Geo, GeoRadius, Num, Tag, Text, Timestamp
from redisvl.utils.vectorize import CustomVectorizer
from scenario import URLS, wait_for

PRODUCTS = [
    {"sku": "a", "text": "red running shoes", "brand": "Fast-Feet", "price": 80, "place": "2.35,48.85"},
    {"sku": "b", "text": "blue walking shoes", "brand": "old town", "price": 50, "place": "2.36,48.86"},
    {"sku": "c", "text": "red wool hat", "brand": "old town", "price": 20, "place": "13.40,52.52"},
    {"sku": "d", "text": "green tea", "price": 5, "place": "139.69,35.69"},
]
PARIS = GeoRadius(2.35, 48.85, 5, "km")
FILTERS = [
    (Tag("brand") == "fast-feet", "a"), (Tag("brand") == ["Fast-Feet", "old town"], "abc"),
    (Tag("brand") != "old town", "ad"), (Tag("brand") % "ol*", "bc"), (Tag("brand").is_missing(), "d"),
    (Num("price") == 50, "b"), (Num("price") != 50, "acd"), (Num("price") > 50, "a"), (Num("price") >= 50, "ab"),
    (Num("price") < 20, "d"), (Num("price") <= 20, "cd"), (Num("price").between(20, 50), "bc"),
    (Timestamp("price") > datetime.fromtimestamp(30, UTC), "ab"),
    (Text("text") == "wool hat", "c"), (Text("text") != "red", "bd"), (Text("text") % "runs", "a"),
    (Text("text") % "wa*", "b"), (Text("text") % "*ing", "ab"), (Text("text") % "%grean%", "d"),
    (Text("text") % "hat|tea", "cd"), (Geo("place") == PARIS, "ab"), (Geo("place") != PARIS, "cd"),
    (((Tag("brand") == "old town") & (Num("price") < 30)) | (Text("text") % "tea"), "cd"),
]  # fmt: skip
SEMANTIC = {"vectorizer": CustomVectorizer(lambda text, **_: embed(text)), "redis_url": URLS[0]}


def skus(results):
    return "".join(each["sku"] for each in results)


def check_queries(index):
    vector, shown = embed("red running shoes wool"), {"return_fields": ["sku"]}
    for condition, expected in FILTERS:
        assert skus(index.query(q.FilterQuery(condition, sort_by="sku", **shown))) == expected, str(condition)
        assert index.query(q.CountQuery(condition)) == len(expected)
        nearest = index.query(q.VectorQuery(vector, "vector", filter_expression=condition, **shown))
        assert [*skus(nearest)] == sorted(expected, key="acbd".index), str(condition)
    near = {"distance_threshold": 0.5, **shown}
    assert skus(found := index.query(q.VectorRangeQuery(vector, "vector", **near))) == "ac"
    assert abs(float(found[0]["vector_distance"]) - (1 - 3 / 12**0.5)) < 0.01
    assert skus(index.query(q.VectorRangeQuery(vector, "vector", filter_expression=Num("price") < 30, **near))) == "c"
    # The default stop words would be downloaded.
    text = {"stopwords": None, **shown}
    assert skus(index.query(q.TextQuery("red hats", "text", **text))) == "ca"
    assert skus(index.query(q.TextQuery("hat tea", {"text": 2}, text_weights={"hat": 5}, **text))) == "cd"
    for alpha, expected in ((0.1, "dacb"), (0.99, "acbd")):
        assert (
            skus(index.query(q.AggregateHybridQuery("tea", "text", vector, "vector", alpha=alpha, **text))) == expected
        )
    cheap = q.AggregateHybridQuery("hat", "text", vector, "vector", filter_expression=Num("price") < 30, **text)
    assert skus(index.query(cheap)) == "cd"
    vectors = [q.Vector(vector=each, field_name="vector") for each in (vector, embed("wool hat"))]
    assert skus(index.query(q.MultiVectorQuery(vectors, **shown))) == "cabd"
    assert [*map(skus, index.paginate(q.FilterQuery(sort_by="price", **shown), page_size=3))] == ["dcb", "a"]
    assert [*map(skus, index.batch_query([q.FilterQuery(Num("price") == each, **shown) for each in (5, 80)]))] == [
        "d",
        "a",
    ]


async def count_async(name):
    async with await AsyncSearchIndex.from_existing(name, redis_url=URLS[1]) as index:
        return await index.query(q.CountQuery(Num("price") > 0))


def check_index(storage, algorithm):
    fields = [
        {"name": "sku", "type": "tag"},
        {"name": "text", "type": "text"},
        {"name": "brand", "type": "tag", "attrs": {"index_missing": True}},
        {"name": "price", "type": "numeric"},
        {"name": "place", "type": "geo"},
        {"name": "vector", "type": "vector", "attrs": {"dims": DIMENSIONS, "algorithm": algorithm}},
    ]
    schema = {"index": {"name": storage, "prefix": storage, "storage_type": storage}, "fields": fields}
    index = SearchIndex.from_dict(schema, redis_url=URLS[0])
    assert not index.exists()
    index.create()
    pack = list if storage == "json" else lambda vector: array("f", vector).tobytes()
    keys = index.load([each | {"vector": pack(embed(each["text"]))} for each in PRODUCTS], id_field="sku")
    other = SearchIndex.from_existing(storage, redis_url=URLS[1])
    assert other.schema.to_dict() == index.schema.to_dict(), (other.schema.to_dict(), index.schema.to_dict())
    check_queries(other)
    assert (other.listall(), other.info()["num_docs"]) == ([storage], 4)
    index.drop_keys(keys[0])
    index.create(overwrite=True)
    wait_for(lambda: not int(index.info()["indexing"]))
    assert asyncio.run(count_async(storage)) == 3
    if storage == "json":
        assert index.clear() == 3
    index.delete()
    assert (other.exists(), index.client.exists(*keys)) == (False, 0)


def check_cache():
    options = {"distance_threshold": 0.3, "filterable_fields": [{"name": "user", "type": "tag"}], **SEMANTIC}
    key = SemanticCache(**options).store("the capital of France", "Paris", filters={"user": "ann"})
    # A second instance compares its schema with FT.INFO.
    cache = SemanticCache(**options)
    assert [hit["response"] for hit in cache.check("capital of France")] == ["Paris"]
    assert cache.check("green tea") == cache.check("capital of France", filter_expression=Tag("user") == "bob") == []
    cache.expire(key, 1)
    wait_for(lambda: not cache.index.client.exists(key))
    assert cache.check("capital of France") == []


def check_router():
    references = {"sport": ["football match", "tennis match"], "food": ["pizza recipe"]}
    routes = [Route(name=name, references=texts, distance_threshold=0.7) for name, texts in references.items()]
    router = SemanticRouter(name="topics", routes=routes, **SEMANTIC)
    assert [router(text).name for text in ("a tennis match", "pizza", "weather")] == ["sport", "food", None]
    for method in DistanceAggregationMethod:
        found = router.route_many("pizza recipe tennis", max_k=2, aggregation_method=method)
        assert [each.name for each in found] == ["food", "sport"]
    router.add_route_references("food", ["green tea"])
    assert router("tea").name == "food"
    router.remove_route("food")
    assert router("tea").name is None


def check_history():
    messages = [{"role": "user", "content": text} for text in ("green tea", "wool hat", "red shoes")]
    semantic = SemanticMessageHistory("semantic", **SEMANTIC)
    for history in (MessageHistory("plain", redis_url=URLS[0]), semantic):
        for message in messages:
            history.add_message(message)
        history.add_message(messages[0], session_tag="other")
        assert history.get_recent(top_k=2) == messages[1:]
        history.drop()
        assert history.get_recent() == messages[:2]
    assert semantic.get_relevant("hot green tea") == messages[:1]


check_index("hash", "flat")
check_index("json", "hnsw")
check_cache()
check_router()
check_history()

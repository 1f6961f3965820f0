"""Search commands, one word per line. Each gives a well-formed reply or an error, and shards agree with one node."""

import contextlib

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.schema.definitions import parse_definition
from tests.support.search import Searcher, encoded
from tests.support.stores import open_store

SCHEMA = "SCHEMA t TEXT WEIGHT 2 g TAG SORTABLE n NUMERIC p GEO v VECTOR HNSW 6 TYPE INT8 DIM 2 DISTANCE_METRIC COSINE"
WORDS = [
    *rb"@t: @g:{ } @n:[ ] ( ) | - ~ * % => $q \ w' inf -inf nan 1e308 @n @t @g @d @l && || ==".split(),
    b"9223372036854775807",
    *(
        b"\n%s\n" % each
        for each in b"LIMIT SORTBY RETURN LOAD APPLY FILTER GROUPBY REDUCE AS DESC DIALECT 0 1 2".split()
    ),
]


def seeds():
    commands = [
        "S~(dogs | \"big dog\") -@g:{a\\-b|c*} %dig% w'd?g' *og~WITHSCORES~LIMIT~1~5~SCORER~TFIDF~INFIELDS~1~t",
        "S~@n:[(0 +inf] @n!=7 @p:[1 2 500 km] -ismissing(@t)~SORTBY~g~DESC~WITHSORTKEYS~FILTER~n~0~9~DIALECT~2",
        "S~(@t:(dog)=>{$weight: 2})=>[KNN 3 @v $q EF_RUNTIME 5 AS d]~SORTBY~d~RETURN~4~d~t~AS~x~DIALECT~3",
        "S~@v:[VECTOR_RANGE 0.5 $q]=>{$YIELD_DISTANCE_AS: d} | cat~SORTBY~d~NOCONTENT~INKEYS~2~k1~k2",
        "A~*=>[KNN 4 @v $q AS d]~ADDSCORES~LOAD~2~@__key~t~APPLY~(2-@d)/2^@n+@__score~AS~h~SORTBY~2~@h~DESC~MAX~3",
        "A~*~FILTER~!exists(@g) || substr(upper(@t),0,2)!='x' && log(@n)<9~LOAD~*~LIMIT~1~2",
        (
            "A~dog~GROUPBY~1~@g~REDUCE~TOLIST~1~@n~AS~l~REDUCE~QUANTILE~2~@n~0.5~REDUCE~FIRST_VALUE~3~@t~BY~@n~"
            "REDUCE~STDDEV~1~@n~GROUPBY~0~REDUCE~COUNT_DISTINCT~1~@l~REDUCE~COUNT~0"
        ),
        "S~(big (dog|di*))=>{$slop: 1} cat|dogs~SLOP~2~INORDER~LANGUAGE~german~GEOFILTER~p~1~2~500~km~DIALECT~2",
        "S~do*|cat~HIGHLIGHT~FIELDS~1~t~TAGS~[~]~SUMMARIZE~LEN~1~FRAGS~2~SEPARATOR~/",
        "A~*~APPLY~geodistance(@p,1,2)+year(@n*9e7)~AS~a~APPLY~parsetime(timefmt(@a,'%F %T'),'%F %T')+month(@t)",
        f"C~ON~JSON~PREFIX~1~k~LANGUAGE~german~STOPWORDS~0~{SCHEMA.replace(' ', '~')}",
    ]
    return encoded(each.replace("~", "\n") for each in commands)


def check(data):
    kind, *words = data.split(b"\n")
    with contextlib.suppress(CommandError), open_store(1) as store:
        if kind == b"C" or not words:
            return bool(parse_definition(words).fields)
        searcher = Searcher(store)
        searcher.create(SCHEMA)
        for n, text in enumerate(["big dog", "dogs dig", "cat", "", b"\xff\\"]):
            searcher.hset(f"k{n}", t=text, g=["a-b,c", "d"][n % 2], n=n, p=f"{n},2", v=bytes([n, 3 * n % 4]))
        searcher.hset("empty", other=1)
        command = ["FT.AGGREGATE" if kind == b"A" else "FT.SEARCH", "i", *words, "PARAMS", 2, "q", b"\1\2"]
        whole, merged = searcher.run(*command), searcher.run(*command, sharded=True)
        assert searcher.run(*command, protocol=2)[0] == whole["total_results"]
        # The order of an aggregate's rows is undefined.
        assert kind == b"A" or [each["id"] for each in whole["results"]] == [each["id"] for each in merged["results"]]
        return True
    return False

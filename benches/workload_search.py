"""The workloads of JSON documents, search and suggestions."""

import json
import struct
from functools import partial
from itertools import accumulate, product

from workload_session import Pass, Session, Values

SYLLABLES = "ba con der fi gal hu lo mer nap or pli ras sen tor vu wind".split()
WORDS = ["".join(parts) for parts in product(SYLLABLES, SYLLABLES, SYLLABLES[:4], ["", "s", "ing", "ed"])]
# As in a real text, the frequency of a word is inversely proportional to its rank.
CUMULATIVE_WEIGHTS = list(accumulate(1 / rank for rank in range(1, len(WORDS) + 1)))
DIMENSIONS = 384
# Each element type of a vector field, with its format in `struct`. BFLOAT16 has none, and any FLOAT16 is one too.
VECTOR_TYPES = {"FLOAT32": "f", "FLOAT64": "d", "FLOAT16": "e", "BFLOAT16": "e", "INT8": "b", "UINT8": "B"}

JSON_COMMANDS = """
    JSON.SET order:<n> $ <order>; JSON.GET order:<n>; JSON.GET order:<n> $.items[*].name $.buyer
    JSON.SET order:<n> $ <order>; JSON.GET order:<n>; JSON.GET order:<n> '$.items[?(@.price > 50)].id'
    JSON.GET order:<n> $..price; JSON.GET order:<n> .buyer.name; JSON.MGET order:<n> order:<m> $.total
    JSON.SET order:<n> $.buyer.name '"<word>"'; JSON.MERGE order:<n> $.buyer '{"city":"<word>"}'
    JSON.MSET order:<n> $.extra [1,2] order:<m> $.extra [3]; JSON.DEL order:<n> $.extra; JSON.FORGET order:<m> $.extra
    JSON.NUMINCRBY order:<n> $.total 1.5; JSON.NUMMULTBY order:<n> $.total 1; JSON.NUMPOWBY order:<n> $.total 1
    JSON.SET order:<n> $.note '"a"'; JSON.STRAPPEND order:<n> $.note '"<word>"'; JSON.STRLEN order:<n> $.note
    JSON.ARRAPPEND order:<n> $.log 1 2 3; JSON.ARRINSERT order:<n> $.log 1 7; JSON.ARRINDEX order:<n> $.log 3
    JSON.ARRLEN order:<n> $.items; JSON.OBJKEYS order:<n> $; JSON.OBJLEN order:<n> $; JSON.TYPE order:<n> $.total
    JSON.ARRAPPEND order:<n> $.log 4 5; JSON.ARRPOP order:<n> $.log; JSON.ARRTRIM order:<n> $.log 0 1
    JSON.CLEAR order:<n> $.log; JSON.TOGGLE order:<n> $.paid; JSON.RESP order:<n> $.buyer; JSON.DEBUG MEMORY order:<n>
"""
SHOP_INDEX = """
    FT.CREATE shop PREFIX 1 item: SCHEMA title TEXT body TEXT brand TAG SORTABLE price NUMERIC SORTABLE place GEO
"""
SHOP_WRITE = "HSET item:<n> title <title> body <text> brand b<few> price <price> place <longitude>,<latitude>"
TEXT_QUERIES = """
    FT.SEARCH shop <word>
    FT.SEARCH shop '<word> <other>' WITHSCORES DIALECT 2
    FT.SEARCH shop '@title:(<word>|<other>) -<third>' NOCONTENT DIALECT 2
    FT.SEARCH shop '"<word> <other>"' RETURN 1 title DIALECT 2
    FT.SEARCH shop <prefix>* NOCONTENT SCORER TFIDF
    FT.SEARCH shop %<word>% NOCONTENT
    FT.SEARCH shop <word> RETURN 1 body SUMMARIZE HIGHLIGHT
"""
FILTER_QUERIES = """
    FT.SEARCH shop '@brand:{b<few>} @price:[<price> +inf]'
    FT.SEARCH shop '@brand:{b<few> | b1}' SORTBY price DESC RETURN 1 price
    FT.SEARCH shop '@price:[(<few> <price>]' NOCONTENT
    FT.SEARCH shop '@place:[<longitude> <latitude> 10 km]' NOCONTENT
"""
AGGREGATES = """
    FT.AGGREGATE shop * GROUPBY 1 @brand REDUCE COUNT 0 AS n REDUCE SUM 1 @price AS sum SORTBY 2 @sum DESC
    FT.AGGREGATE shop <word> GROUPBY 1 @brand REDUCE AVG 1 @price REDUCE QUANTILE 2 @price 0.9 REDUCE MAX 1 @price
    FT.AGGREGATE shop @brand:{b<few>} LOAD 1 @title GROUPBY 0 REDUCE COUNT_DISTINCT 1 @title REDUCE TOLIST 1 @price
    FT.AGGREGATE shop '@price:[0 <price>]' APPLY 'floor(@price * 1.2)' AS gross FILTER '@gross > 20' SORTBY 1 @gross
"""
INDEX_DEFINITIONS = """
    FT.CREATE names PREFIX 1 item:1 SCHEMA title TEXT; FT.ALTER names SCHEMA ADD brand TAG; FT.SEARCH names <word>
    FT.ALIASADD alias names; FT.ALIASUPDATE alias shop; FT.ALIASDEL alias; FT._LIST; FT._DEFINITIONS; FT.INFO names
    FT.EXPLAIN names <word>; FT.EXPLAINCLI names <word>; FT.TAGVALS shop brand; FT.DROPINDEX names
"""
JSON_QUERIES = """
    JSON.SET order:<n> $ <order>; FT.SEARCH orders <word>; FT.SEARCH orders '@total:[<few> 90]' RETURN 1 total
    FT.SEARCH orders '@area:[WITHIN $p]' NOCONTENT PARAMS 2 p 'POLYGON((13 52, 13.3 52, 13 52.3, 13 52))' DIALECT 2
"""
VECTOR_QUERIES = """
    FT.SEARCH <index> '*=>[KNN 10 @v $q AS d]' SORTBY d RETURN 1 d PARAMS 2 q <vector> DIALECT 2
    FT.SEARCH <index> '@brand:{b1}=>[KNN 10 @v $q]' NOCONTENT PARAMS 2 q <vector> DIALECT 2
    FT.SEARCH <index> '@v:[VECTOR_RANGE 0.1 $q]' NOCONTENT PARAMS 2 q <vector> DIALECT 2
    FT.HYBRID <index> SEARCH <word> VSIM @v $q PARAMS 2 q <vector>
"""
SUGGESTIONS = """
    FT.SUGADD titles <title> 1<few> PAYLOAD <n>; FT.SUGGET titles <prefix> WITHSCORES; FT.SUGDEL titles <title>
    FT.SUGGET titles <word> MAX 10 WITHPAYLOADS; FT.SUGGET titles <word> FUZZY; FT.SUGLEN titles
"""


def text(session: Session, words: int) -> str:
    return " ".join(session.random.choices(WORDS, cum_weights=CUMULATIVE_WEIGHTS, k=words))


def order(session: Session) -> str:
    """A document of about 1 KiB."""
    draw = session.random
    items = [{"id": n, "name": text(session, 3), "price": round(draw.uniform(1, 99), 2)} for n in range(10)]
    document = {
        "buyer": {"name": text(session, 2), "address": 'Straße 1\n"Hof"'},
        "items": items,
        "total": draw.randrange(100),
        "paid": False,
        "log": [],
        "area": f"POINT({draw.uniform(13, 14):.4f} {draw.uniform(52, 53):.4f})",
        "comment": text(session, 20),
    }
    # The client sends a string as Latin-1.
    return json.dumps(document, ensure_ascii=False).encode().decode("latin-1")


def values(session: Session, keys: int) -> Values:
    word = partial(text, session, 1)
    return {
        "n": session.below(session.scaled(keys)),
        "m": session.below(session.scaled(keys)),
        "few": session.below(50),
        "price": session.below(1000),
        "word": word,
        "other": word,
        "third": word,
        "prefix": lambda: word()[:4],
        "title": partial(text, session, 4),
        "text": partial(text, session, 40),
        "order": partial(order, session),
        "longitude": lambda: round(session.random.uniform(13, 14), 4),
        "latitude": lambda: round(session.random.uniform(52, 53), 4),
    }


def fill(session: Session, template: str, keys: int, drawn: Values) -> None:
    """Sends the template once for each <n>."""
    numbers = iter(range(session.scaled(keys)))
    session.client.run(session.expand(template, keys, {**drawn, "n": lambda: next(numbers)}))


def documents(session: Session) -> Pass:
    drawn = values(session, 1000)
    fill(session, "JSON.SET order:<n> $ <order>", 1000, drawn)
    return session.repeating(JSON_COMMANDS, 500, drawn)


def shop(templates: str, turns: int, session: Session) -> Pass:
    """Repeats the templates on an index with text, tags, numbers and places."""
    drawn = values(session, 10_000)
    session.run(SHOP_INDEX)
    fill(session, SHOP_WRITE, 10_000, drawn)
    return session.repeating(templates, turns, drawn)


def indexing(session: Session) -> Pass:
    """Overwrites indexed hashes, and builds a further index of existing ones."""
    write = shop(SHOP_WRITE, 3000, session)
    define = session.repeating(INDEX_DEFINITIONS, 1, values(session, 1))
    return lambda: (write(), define())


def aggregates(session: Session) -> Pass:
    aggregate = shop(AGGREGATES, 10, session)

    def run() -> None:
        aggregate()
        _, cursor = session.client.call(*"FT.AGGREGATE shop * LOAD 1 @title WITHCURSOR COUNT 50".split())
        while cursor != "0":
            _, cursor = session.client.call("FT.CURSOR", "READ", "shop", cursor)

    return run


def indexed_documents(session: Session) -> Pass:
    drawn = values(session, 2000)
    schema = "$.items[*].name AS name TEXT $.buyer.name AS buyer TAG $.total AS total NUMERIC $.area AS area GEOSHAPE"
    session.run(f"FT.CREATE orders ON JSON PREFIX 1 order: SCHEMA {schema}")
    fill(session, "JSON.SET order:<n> $ <order>", 2000, drawn)
    return session.repeating(JSON_QUERIES, 100, drawn)


def vector(session: Session, centres: list[list[float]], element: str) -> str:
    """A vector near one of the centres, since embeddings form clusters."""
    numbers = [middle + 0.3 * session.random.random() for middle in session.random.choice(centres)]
    elements = [int(90 * abs(number)) for number in numbers] if element in "bB" else numbers
    return struct.pack(f"<{DIMENSIONS}{element}", *elements).decode("latin-1")


def vector_index(session: Session, algorithm: str, kind: str, metric: str, keys: int) -> Pass:
    name = f"{kind}-{metric}"
    centres = [[session.random.uniform(-1, 1) for _ in range(DIMENSIONS)] for _ in range(20)]
    drawn: Values = {
        **values(session, keys),
        "index": lambda: name,
        "vector": partial(vector, session, centres, VECTOR_TYPES[kind]),
    }
    field = f"v VECTOR {algorithm} 6 TYPE {kind} DIM {DIMENSIONS} DISTANCE_METRIC {metric}"
    session.run(f"FT.CREATE {name} PREFIX 1 {name}: SCHEMA title TEXT brand TAG {field}")
    fill(session, "HSET <index>:<n> title <title> brand b<few> v <vector>", keys, drawn)
    return session.repeating(VECTOR_QUERIES, 20, drawn)


def vectors(algorithm: str, session: Session) -> Pass:
    """Every metric and every type. The usual type gets enough vectors that an `HNSW` field uses its codes."""
    fields = [("FLOAT32", metric, 3000) for metric in ("COSINE", "L2", "IP")]
    fields += [(kind, metric, 300) for kind in VECTOR_TYPES if kind != "FLOAT32" for metric in ("COSINE", "L2")]
    passes = [vector_index(session, algorithm, *field) for field in fields]
    return lambda: [run() for run in passes]


def suggestions(session: Session) -> Pass:
    drawn = values(session, 10_000)
    fill(session, "FT.SUGADD titles <title> 1<few> PAYLOAD <n>", 10_000, drawn)
    return session.repeating(SUGGESTIONS, 200, drawn)

"""Stores products as JSON through one node, and finds them at once through another: product_search.py [PORT PORT]"""

import struct
import sys

import redis
from redis.commands.search.field import NumericField, TagField, TextField, VectorField
from redis.commands.search.index_definition import IndexDefinition, IndexType
from redis.commands.search.query import Query

# An application would get the vectors from an embedding model.
PRODUCTS = [
    ("Trail running shoes", "sport", 90, [0.9, 0.1]),
    ("Road runs guide", "books", 15, [0.6, 0.5]),
    ("Hiking boots", "sport", 140, [0.8, 0.3]),
]


def main() -> None:
    writer, reader = (redis.Redis(port=int(port), decode_responses=True) for port in sys.argv[1:] or ["7001", "7002"])
    fields = [
        TextField("$.name", as_name="name"),
        TagField("$.shelf", as_name="shelf"),
        NumericField("$.price", as_name="price"),
        VectorField("$.vector", "FLAT", {"TYPE": "FLOAT32", "DIM": 2, "DISTANCE_METRIC": "COSINE"}, as_name="vector"),
    ]
    definition = IndexDefinition(["product:"], index_type=IndexType.JSON)  # type: ignore[no-untyped-call]
    writer.ft("products").create_index(fields, definition=definition)
    for number, (name, shelf, price, vector) in enumerate(PRODUCTS):
        writer.json().set(f"product:{number}", "$", {"name": name, "shelf": shelf, "price": price, "vector": [*vector]})

    for text in ["run @price:[0 50]", "@shelf:{sport}=>[KNN 1 @vector $near]"]:
        found = reader.ft("products").search(Query(text).return_field("name"), {"near": struct.pack("<2f", 0.6, 0.5)})
        print(text, "finds", *(product.name for product in found.docs))
    writer.ft("products").dropindex(delete_documents=True)


if __name__ == "__main__":
    main()

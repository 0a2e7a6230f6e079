"""Reads exports with DuckDB. Arguments: a Parquet file, a CSV file, and PromQL's sum of the metric `load`."""
import json
import struct
import sys

import duckdb

parquet, csv, total = sys.argv[1:]
db = duckdb.connect(config={"autoinstall_known_extensions": False})
db.read_parquet(parquet).create_view("p")
db.read_csv(csv).create_view("c")


def column(query):
    return [row[0] for row in db.sql(query).fetchall()]


for table, formula in [("p", "=1+1"), ("c", "'=1+1")]:
    assert column(f"SELECT sum(value) FROM {table} WHERE __name__ = 'load'") == [float(total)]
    assert column(f"SELECT DISTINCT label_value FROM {table} WHERE __name__ = 'odd.é'") == [formula]
    [histogram] = column(f"SELECT histogram FROM {table} WHERE value IS NULL")
    assert json.loads(histogram)["buckets"] == [[0.5, 1, 3]], histogram

rows = 'SELECT __name__, "host.name", epoch_ms(timestamp), value::TEXT, histogram FROM'
from_parquet, from_csv = (db.sql(f"{rows} {table}").fetchall() for table in "pc")
assert from_parquet[:-1] == from_csv, "only the stale marker differs"
for value in column("SELECT value FROM p WHERE __name__ = 'odd.é'"):
    print(struct.pack(">d", value).hex())

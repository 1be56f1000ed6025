-- The tables of sqlite_mirror.py. Keys and values are BLOBs, so compare them as CAST(key AS TEXT).
-- Times are Unix milliseconds. Rows stay until the feed deletes them, so hide those whose expires_ms has passed.
-- Stream ids are padded with zeros, which makes them sort as text.

PRAGMA journal_mode = WAL;
PRAGMA foreign_keys = ON;

-- One row, once the first copy is complete.
CREATE TABLE IF NOT EXISTS progress (keyspaces TEXT PRIMARY KEY, cursor TEXT NOT NULL);

CREATE TABLE IF NOT EXISTS keys (
    id INTEGER PRIMARY KEY, keyspace TEXT NOT NULL, key BLOB NOT NULL, type TEXT NOT NULL, expires_ms INTEGER,
    UNIQUE (keyspace, key)
);

CREATE TABLE IF NOT EXISTS strings (key_id INTEGER PRIMARY KEY REFERENCES keys ON DELETE CASCADE, value BLOB NOT NULL);

CREATE TABLE IF NOT EXISTS hash_fields (
    key_id INTEGER REFERENCES keys ON DELETE CASCADE, field BLOB, value BLOB NOT NULL, expires_ms INTEGER,
    PRIMARY KEY (key_id, field)
);

-- Positions give the order only: they may be negative, and have gaps.
CREATE TABLE IF NOT EXISTS list_elements (
    key_id INTEGER REFERENCES keys ON DELETE CASCADE, position INTEGER NOT NULL, value BLOB NOT NULL
);
CREATE INDEX IF NOT EXISTS list_order ON list_elements (key_id, position);

CREATE TABLE IF NOT EXISTS set_members (
    key_id INTEGER REFERENCES keys ON DELETE CASCADE, member BLOB,
    PRIMARY KEY (key_id, member)
);

CREATE TABLE IF NOT EXISTS zset_members (
    key_id INTEGER REFERENCES keys ON DELETE CASCADE, member BLOB, score REAL NOT NULL,
    PRIMARY KEY (key_id, member)
);

CREATE TABLE IF NOT EXISTS streams (
    key_id INTEGER PRIMARY KEY REFERENCES keys ON DELETE CASCADE,
    length INTEGER NOT NULL DEFAULT 0,
    entries_added INTEGER NOT NULL DEFAULT 0,
    last_id TEXT NOT NULL DEFAULT '00000000000000000000-00000000000000000000',
    max_deleted_id TEXT NOT NULL DEFAULT '00000000000000000000-00000000000000000000',
    idmp_duration INTEGER,
    idmp_maxsize INTEGER
);

-- One row for each field of an entry.
CREATE TABLE IF NOT EXISTS stream_entries (
    key_id INTEGER REFERENCES keys ON DELETE CASCADE, id TEXT, position INTEGER, field BLOB NOT NULL, value BLOB NOT NULL,
    PRIMARY KEY (key_id, id, position)
);

CREATE TABLE IF NOT EXISTS stream_groups (
    key_id INTEGER REFERENCES keys ON DELETE CASCADE, group_name BLOB, last_id TEXT NOT NULL, entries_read INTEGER,
    PRIMARY KEY (key_id, group_name)
);

CREATE TABLE IF NOT EXISTS stream_consumers (
    key_id INTEGER, group_name BLOB, consumer BLOB,
    PRIMARY KEY (key_id, group_name, consumer),
    FOREIGN KEY (key_id, group_name) REFERENCES stream_groups ON DELETE CASCADE
);

-- An entry that XNACK has released has no consumer and no time.
CREATE TABLE IF NOT EXISTS stream_pending (
    key_id INTEGER, group_name BLOB, id TEXT, consumer BLOB, delivered_ms INTEGER, deliveries INTEGER NOT NULL,
    PRIMARY KEY (key_id, group_name, id),
    FOREIGN KEY (key_id, group_name) REFERENCES stream_groups ON DELETE CASCADE
);

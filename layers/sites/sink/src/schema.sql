-- The tables of a sink. docs/guides/sites.md describes the columns.

-- One row: what the sink follows, and its position.
CREATE TABLE sink (
    version integer NOT NULL,
    cluster uuid NOT NULL,
    prefix bytea NOT NULL,
    cursor text NOT NULL,
    history bigint NOT NULL,
    revision bigint NOT NULL,
    updated timestamptz NOT NULL
);
CREATE UNIQUE INDEX sink_has_one_row ON sink ((true));

CREATE TABLE changes (
    cluster uuid NOT NULL,
    history bigint NOT NULL,
    revision bigint NOT NULL,
    ordinal integer NOT NULL,
    time timestamptz NOT NULL,
    author text,
    kind text NOT NULL,
    key bytea NOT NULL,
    key_text text COLLATE "C",
    value bytea,
    value_text text,
    value_json jsonb,
    headers bytea,
    device_time timestamptz,
    PRIMARY KEY (history, revision, ordinal)
);
CREATE INDEX changes_by_time ON changes (key_text, time);
CREATE INDEX changes_by_device_time ON changes (key_text, device_time) WHERE device_time IS NOT NULL;

-- A key may be too long for an index, so its hash is the primary key.
CREATE TABLE current (
    key_hash bytea PRIMARY KEY,
    revision bigint NOT NULL,
    time timestamptz NOT NULL,
    key bytea NOT NULL,
    key_text text COLLATE "C",
    value bytea NOT NULL,
    value_text text,
    value_json jsonb,
    headers bytea,
    device_time timestamptz
);
CREATE INDEX current_by_key ON current (key_text);

-- `changes` may lack rows after the first position, up to and including the second.
CREATE TABLE gaps (
    after_history bigint NOT NULL,
    after_revision bigint NOT NULL,
    history bigint NOT NULL,
    revision bigint NOT NULL,
    reason text NOT NULL,
    recorded timestamptz NOT NULL DEFAULT now()
);

-- Unlike DISTINCT ON, NOT EXISTS lets a query walk the index in either direction and stop early. Keys without text have
-- a condition of their own, so that both use the index.
CREATE VIEW readings AS
SELECT * FROM changes AS this
WHERE device_time IS NOT NULL
    AND NOT EXISTS (
        SELECT FROM changes AS other
        WHERE other.key_text = this.key_text AND other.device_time = this.device_time
            AND (other.history, other.revision, other.ordinal) < (this.history, this.revision, this.ordinal))
    AND (key_text IS NOT NULL OR NOT EXISTS (
        SELECT FROM changes AS other
        WHERE other.key_text IS NULL AND other.device_time = this.device_time AND other.key = this.key
            AND (other.history, other.revision, other.ordinal) < (this.history, this.revision, this.ordinal)));

-- The columns of the R2DBC plugins of Pekko and Akka.
CREATE TABLE event_journal (
    slice int, entity_type varchar(255), persistence_id varchar(255), seq_nr bigint, db_timestamp timestamptz NOT NULL,
    event_ser_id integer NOT NULL DEFAULT 7, event_ser_manifest varchar(255) NOT NULL DEFAULT 'm', event_payload bytea NOT NULL DEFAULT '{}',
    deleted boolean NOT NULL DEFAULT false, writer varchar(255) NOT NULL DEFAULT 'w', adapter_manifest varchar(255), tags text[],
    meta_ser_id integer, meta_ser_manifest varchar(255), meta_payload bytea, PRIMARY KEY (persistence_id, seq_nr));
CREATE TABLE snapshot (
    slice int, entity_type varchar(255), persistence_id varchar(255) PRIMARY KEY, seq_nr bigint NOT NULL, write_timestamp bigint NOT NULL,
    ser_id integer NOT NULL DEFAULT 7, ser_manifest varchar(255) NOT NULL DEFAULT 's', snapshot bytea NOT NULL,
    meta_ser_id integer, meta_ser_manifest varchar(255), meta_payload bytea);
CREATE TABLE durable_state (
    slice int, entity_type varchar(255), persistence_id varchar(255), revision bigint, db_timestamp timestamptz NOT NULL,
    state_ser_id integer NOT NULL, state_ser_manifest varchar(255), state_payload bytea NOT NULL, tags text[],
    PRIMARY KEY (persistence_id, revision));
CREATE TABLE projection_offset_store (
    projection_name varchar(255), projection_key varchar(255), current_offset varchar(255) NOT NULL, manifest varchar(32) NOT NULL,
    mergeable boolean NOT NULL, last_updated bigint NOT NULL, PRIMARY KEY (projection_name, projection_key));
CREATE TABLE projection_timestamp_offset_store (
    projection_name varchar(255), projection_key varchar(255), slice int, persistence_id varchar(255), seq_nr bigint,
    timestamp_offset timestamptz NOT NULL, timestamp_consumed timestamptz);

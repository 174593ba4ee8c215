-- The columns of the JDBC plugins of Pekko and Akka. The tag table has both keys, as after the conversion in newer versions.
CREATE TABLE event_journal (
    ordering bigserial UNIQUE, persistence_id varchar(255), sequence_number bigint, deleted boolean NOT NULL DEFAULT false,
    writer varchar(255) NOT NULL DEFAULT 'w', write_timestamp bigint DEFAULT 1000, adapter_manifest varchar(255),
    event_ser_id integer NOT NULL DEFAULT 7, event_ser_manifest varchar(255) NOT NULL DEFAULT 'm', event_payload bytea NOT NULL DEFAULT 'x',
    meta_ser_id integer, meta_ser_manifest varchar(255), meta_payload bytea, PRIMARY KEY (persistence_id, sequence_number));
CREATE TABLE event_tag (event_id bigint, persistence_id varchar(255), sequence_number bigint, tag varchar(256));
CREATE TABLE snapshot (
    persistence_id varchar(255), sequence_number bigint, created bigint NOT NULL DEFAULT 5,
    snapshot_ser_id integer NOT NULL DEFAULT 7, snapshot_ser_manifest varchar(255) NOT NULL DEFAULT 's', snapshot_payload bytea NOT NULL,
    meta_ser_id integer, meta_ser_manifest varchar(255), meta_payload bytea, PRIMARY KEY (persistence_id, sequence_number));
CREATE TABLE durable_state (
    global_offset bigserial, persistence_id varchar(255) PRIMARY KEY, revision bigint NOT NULL, state_payload bytea NOT NULL,
    state_serial_id integer NOT NULL DEFAULT 7, state_serial_manifest varchar(255), tag varchar, state_timestamp bigint NOT NULL DEFAULT 9000);
CREATE TABLE pekko_projection_offset_store (
    projection_name varchar(255), projection_key varchar(255), current_offset varchar(255) NOT NULL, manifest varchar(4) NOT NULL,
    mergeable boolean NOT NULL DEFAULT false, last_updated bigint NOT NULL DEFAULT 0, PRIMARY KEY (projection_name, projection_key));

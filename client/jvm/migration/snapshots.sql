-- Prints the snapshots of pekko-persistence-jdbc, and the highest sequence numbers of its fully deleted journals, as input for
-- `cairn snapshot import`.
-- Usage: psql -X -q -f snapshots.sql DATABASE > snapshots.jsonl
\ir settings.sql

-- The JDBC plugin keeps the last deleted event as a marker, so that its number is not used again.
SELECT json_build_object('persistence_id', persistence_id, 'deleted_to', max(sequence_number))
FROM event_journal
GROUP BY persistence_id
HAVING bool_and(deleted)
ORDER BY persistence_id;

SELECT to_regclass('snapshot') IS NOT NULL AS has_snapshots \gset
\if :has_snapshots
SELECT json_strip_nulls(json_build_object(
    'persistence_id', persistence_id,
    'sequence_number', sequence_number,
    'timestamp', created,
    'payload', json_build_object(
        'serializer_id', snapshot_ser_id, 'manifest', snapshot_ser_manifest, 'base64', encode(snapshot_payload, 'base64')),
    'metadata', CASE WHEN meta_payload IS NOT NULL THEN json_build_object(
        'serializer_id', meta_ser_id, 'manifest', coalesce(meta_ser_manifest, ''), 'base64', encode(meta_payload, 'base64')) END))
-- Cairn holds at most 10,000 snapshots per persistence id. Taking the newest 5,000 leaves room for more.
FROM (SELECT *, row_number() OVER (PARTITION BY persistence_id ORDER BY sequence_number DESC) AS age FROM snapshot) AS ranked
WHERE age <= 5000
ORDER BY persistence_id, sequence_number;
\endif

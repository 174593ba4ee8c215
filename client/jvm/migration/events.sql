-- Prints the events and durable states of pekko-persistence-jdbc as input for `cairn journal import`.
-- Usage: psql -X -q -f events.sql DATABASE > events.jsonl
\ir settings.sql

SELECT to_regclass('durable_state') IS NOT NULL AS has_states \gset
\if :has_states
-- Cairn keeps a durable state in the journal of its persistence id, so an id cannot have both.
DO $$
DECLARE
    shared text := (SELECT min(persistence_id) FROM durable_state JOIN event_journal USING (persistence_id));
BEGIN
    IF shared IS NOT NULL THEN
        RAISE 'persistence id "%" has both events and a durable state; rename one of them', shared;
    END IF;
END $$;
\endif

-- Deleted events are left out. `ordering` keeps the order across journals.
SELECT json_strip_nulls(json_build_object(
    'persistence_id', persistence_id,
    'sequence_number', sequence_number,
    'payload', json_build_object(
        'serializer_id', event_ser_id, 'manifest', event_ser_manifest, 'base64', encode(event_payload, 'base64')),
    'adapter_manifest', adapter_manifest,
    'metadata', CASE WHEN meta_payload IS NOT NULL THEN json_build_object(
        'serializer_id', meta_ser_id, 'manifest', coalesce(meta_ser_manifest, ''), 'base64', encode(meta_payload, 'base64')) END,
    'tags', (SELECT json_agg(tag ORDER BY tag) FROM event_tag WHERE event_id = ordering AND tag <> '')))
FROM event_journal
WHERE NOT deleted
ORDER BY ordering;

\if :has_states
SELECT json_strip_nulls(json_build_object(
    'persistence_id', persistence_id,
    'sequence_number', revision,
    'payload', json_build_object(
        'serializer_id', state_serial_id, 'manifest', coalesce(state_serial_manifest, ''), 'base64', encode(state_payload, 'base64')),
    'adapter_manifest', 'cairn.state',
    'tags', CASE WHEN tag <> '' THEN json_build_array(tag) END))
FROM durable_state
ORDER BY global_offset;
\endif

-- Makes psql stream one JSON object per line, in UTF-8, and exit with a failure at the first error.
\set QUIET on
\set ON_ERROR_STOP on
\set FETCH_COUNT 100
\encoding UTF8
\pset format unaligned
\pset tuples_only on

-- A dump of what Akka.Persistence.Sql 1.5.73 wrote with `table-mapping = postgresql`.
CREATE TABLE public.event_journal (
    ordering bigint NOT NULL,
    created_at bigint NOT NULL,
    is_deleted boolean NOT NULL,
    persistence_id text NOT NULL,
    sequence_nr bigint NOT NULL,
    payload bytea NOT NULL,
    tags text,
    manifest text,
    serializer_id integer
);
ALTER TABLE public.event_journal ALTER COLUMN ordering ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME public.event_journal_ordering_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE public.metadata (
    persistence_id text NOT NULL,
    sequence_nr bigint NOT NULL
);
CREATE TABLE public.snapshot_store (
    persistence_id text NOT NULL,
    sequence_nr bigint NOT NULL,
    created_at bigint NOT NULL,
    payload bytea,
    manifest text,
    serializer_id integer
);
COPY public.event_journal (ordering, created_at, is_deleted, persistence_id, sequence_nr, payload, tags, manifest, serializer_id) FROM stdin;
1	639347546481205213	f	cart-1	1	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a22746561222c225175616e74697479223a7b2224223a224932227d7d	;größe;carts;		1
3	639347546482602020	f	cart-1	2	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a2272696365222c225175616e74697479223a7b2224223a224931227d7d			1
4	639347546482602020	f	cart-1	3	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a2273616c74222c225175616e74697479223a7b2224223a224933227d7d	;carts;		1
5	639347546482602020	f	cart-1	4	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a226f696c222c225175616e74697479223a7b2224223a224931227d7d			1
9	639347546483354657	f	cart-2	3	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a22656767222c225175616e74697479223a7b2224223a224936227d7d			1
10	639347546483386236	f	cart-4	1	\\x0001ff			4
7	639347546482995887	t	cart-2	2	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a226f6174222c225175616e74697479223a7b2224223a224934227d7d	;carts;		1
8	639347546483316299	t	cart-3	2	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a226e7574222c225175616e74697479223a7b2224223a224931227d7d			1
\.
COPY public.metadata (persistence_id, sequence_nr) FROM stdin;
cart-2	2
cart-3	2
\.
COPY public.snapshot_store (persistence_id, sequence_nr, created_at, payload, manifest, serializer_id) FROM stdin;
cart-2	2	639347546483033465	\\x7b22246964223a2231222c222474797065223a2253746174652c2044756d70222c224576656e7473223a7b2224223a224932227d7d		1
cart-1	4	639347546485226807	\\x7b22246964223a2231222c222474797065223a2253746174652c2044756d70222c224576656e7473223a7b2224223a224934227d7d		1
\.
SELECT pg_catalog.setval('public.event_journal_ordering_seq', 10, true);
ALTER TABLE ONLY public.event_journal
    ADD CONSTRAINT "PK_event_journal" PRIMARY KEY (ordering);
ALTER TABLE ONLY public.metadata
    ADD CONSTRAINT "PK_metadata" PRIMARY KEY (sequence_nr, persistence_id);
ALTER TABLE ONLY public.snapshot_store
    ADD CONSTRAINT "PK_snapshot_store" PRIMARY KEY (persistence_id, sequence_nr);
ALTER TABLE ONLY public.event_journal
    ADD CONSTRAINT event_journal_uq UNIQUE (persistence_id, sequence_nr);
CREATE INDEX event_journal_created_at_idx ON public.event_journal USING btree (created_at);
CREATE INDEX event_journal_sequence_nr_idx ON public.event_journal USING btree (sequence_nr);
CREATE INDEX snapshot_store_created_at_idx ON public.snapshot_store USING btree (created_at);
CREATE INDEX snapshot_store_sequence_nr_idx ON public.snapshot_store USING btree (sequence_nr);

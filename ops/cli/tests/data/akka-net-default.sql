-- A dump of what Akka.Persistence.Sql 1.5.73 wrote with `table-mapping = default`.
CREATE TABLE public.journal (
    ordering bigint NOT NULL,
    created bigint NOT NULL,
    deleted boolean NOT NULL,
    persistence_id text NOT NULL,
    sequence_number bigint NOT NULL,
    message bytea NOT NULL,
    manifest text,
    identifier integer,
    writer_uuid text
);
ALTER TABLE public.journal ALTER COLUMN ordering ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME public.journal_ordering_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE public.snapshot (
    persistence_id text NOT NULL,
    sequence_number bigint NOT NULL,
    created bigint NOT NULL,
    snapshot bytea,
    manifest text,
    serializer_id integer
);
CREATE TABLE public.tags (
    ordering_id bigint NOT NULL,
    tag text NOT NULL,
    sequence_nr bigint NOT NULL,
    persistence_id text NOT NULL
);
COPY public.journal (ordering, created, deleted, persistence_id, sequence_number, message, manifest, identifier, writer_uuid) FROM stdin;
1	639347546354186421	f	cart-1	1	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a22746561222c225175616e74697479223a7b2224223a224932227d7d		1	bfd7ffdbd95a47f986f91dc81c3bb0d5
3	639347546356106253	f	cart-1	2	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a2272696365222c225175616e74697479223a7b2224223a224931227d7d		1	bfd7ffdbd95a47f986f91dc81c3bb0d5
4	639347546356106253	f	cart-1	3	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a2273616c74222c225175616e74697479223a7b2224223a224933227d7d		1	bfd7ffdbd95a47f986f91dc81c3bb0d5
5	639347546356106253	f	cart-1	4	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a226f696c222c225175616e74697479223a7b2224223a224931227d7d		1	bfd7ffdbd95a47f986f91dc81c3bb0d5
9	639347546356765815	f	cart-2	3	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a22656767222c225175616e74697479223a7b2224223a224936227d7d		1	bfd7ffdbd95a47f986f91dc81c3bb0d5
10	639347546356800506	f	cart-4	1	\\x0001ff		4	bfd7ffdbd95a47f986f91dc81c3bb0d5
7	639347546356309040	t	cart-2	2	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a226f6174222c225175616e74697479223a7b2224223a224934227d7d		1	bfd7ffdbd95a47f986f91dc81c3bb0d5
8	639347546356692295	t	cart-3	2	\\x7b22246964223a2231222c222474797065223a2241646465642c2044756d70222c224974656d223a226e7574222c225175616e74697479223a7b2224223a224931227d7d		1	bfd7ffdbd95a47f986f91dc81c3bb0d5
\.
COPY public.snapshot (persistence_id, sequence_number, created, snapshot, manifest, serializer_id) FROM stdin;
cart-2	2	639347546356364216	\\x7b22246964223a2231222c222474797065223a2253746174652c2044756d70222c224576656e7473223a7b2224223a224932227d7d		1
cart-1	4	639347546358391981	\\x7b22246964223a2231222c222474797065223a2253746174652c2044756d70222c224576656e7473223a7b2224223a224934227d7d		1
\.
COPY public.tags (ordering_id, tag, sequence_nr, persistence_id) FROM stdin;
1	größe	1	cart-1
1	carts	1	cart-1
4	carts	3	cart-1
7	carts	2	cart-2
\.
SELECT pg_catalog.setval('public.journal_ordering_seq', 10, true);
ALTER TABLE ONLY public.journal
    ADD CONSTRAINT "PK_journal" PRIMARY KEY (ordering);
ALTER TABLE ONLY public.snapshot
    ADD CONSTRAINT "PK_snapshot" PRIMARY KEY (persistence_id, sequence_number);
ALTER TABLE ONLY public.tags
    ADD CONSTRAINT "PK_tags" PRIMARY KEY (ordering_id, tag);
ALTER TABLE ONLY public.journal
    ADD CONSTRAINT journal_uq UNIQUE (persistence_id, sequence_number);
CREATE INDEX journal_created_idx ON public.journal USING btree (created);
CREATE INDEX journal_sequence_number_idx ON public.journal USING btree (sequence_number);
CREATE INDEX snapshot_created_idx ON public.snapshot USING btree (created);
CREATE INDEX snapshot_sequence_number_idx ON public.snapshot USING btree (sequence_number);
CREATE INDEX tags_persistence_id_sequence_nr_idx ON public.tags USING btree (persistence_id, sequence_nr);
CREATE INDEX tags_tag_idx ON public.tags USING btree (tag);

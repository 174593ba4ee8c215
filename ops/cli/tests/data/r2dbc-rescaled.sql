-- A dump of the R2DBC plugins of Pekko. Three exactly-once projections have handled all 65 events of the carts, and noted them in
-- `seen`. `steady` has 4 slice ranges, `rescaled` went from 2 to 4, and `shrunk` from 4 to 2.
CREATE TABLE public.durable_state (
    slice integer NOT NULL,
    entity_type character varying(255) NOT NULL,
    persistence_id character varying(255) NOT NULL,
    revision bigint NOT NULL,
    db_timestamp timestamp with time zone NOT NULL,
    state_ser_id integer NOT NULL,
    state_ser_manifest character varying(255),
    state_payload bytea NOT NULL,
    tags text[]
);
CREATE TABLE public.event_journal (
    slice integer NOT NULL,
    entity_type character varying(255) NOT NULL,
    persistence_id character varying(255) NOT NULL,
    seq_nr bigint NOT NULL,
    db_timestamp timestamp with time zone NOT NULL,
    event_ser_id integer NOT NULL,
    event_ser_manifest character varying(255) NOT NULL,
    event_payload bytea NOT NULL,
    deleted boolean DEFAULT false NOT NULL,
    writer character varying(255) NOT NULL,
    adapter_manifest character varying(255),
    tags text[],
    meta_ser_id integer,
    meta_ser_manifest character varying(255),
    meta_payload bytea
);
CREATE TABLE public.projection_management (
    projection_name character varying(255) NOT NULL,
    projection_key character varying(255) NOT NULL,
    paused boolean NOT NULL,
    last_updated bigint NOT NULL
);
CREATE TABLE public.projection_offset_store (
    projection_name character varying(255) NOT NULL,
    projection_key character varying(255) NOT NULL,
    current_offset character varying(255) NOT NULL,
    manifest character varying(32) NOT NULL,
    mergeable boolean NOT NULL,
    last_updated bigint NOT NULL
);
CREATE TABLE public.projection_timestamp_offset_store (
    projection_name character varying(255) NOT NULL,
    projection_key character varying(255) NOT NULL,
    slice integer NOT NULL,
    persistence_id character varying(255) NOT NULL,
    seq_nr bigint NOT NULL,
    timestamp_offset timestamp with time zone NOT NULL,
    timestamp_consumed timestamp with time zone NOT NULL
);
CREATE TABLE public.seen (
    n bigint NOT NULL,
    projection text,
    pid text,
    seq bigint,
    via text,
    event text
);
CREATE SEQUENCE public.seen_n_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.seen_n_seq OWNED BY public.seen.n;
CREATE TABLE public.snapshot (
    slice integer NOT NULL,
    entity_type character varying(255) NOT NULL,
    persistence_id character varying(255) NOT NULL,
    seq_nr bigint NOT NULL,
    write_timestamp bigint NOT NULL,
    ser_id integer NOT NULL,
    ser_manifest character varying(255) NOT NULL,
    snapshot bytea NOT NULL,
    meta_ser_id integer,
    meta_ser_manifest character varying(255),
    meta_payload bytea
);
ALTER TABLE ONLY public.seen ALTER COLUMN n SET DEFAULT nextval('public.seen_n_seq'::regclass);
COPY public.durable_state (slice, entity_type, persistence_id, revision, db_timestamp, state_ser_id, state_ser_manifest, state_payload, tags) FROM stdin;
\.
COPY public.event_journal (slice, entity_type, persistence_id, seq_nr, db_timestamp, event_ser_id, event_ser_manifest, event_payload, deleted, writer, adapter_manifest, tags, meta_ser_id, meta_ser_manifest, meta_payload) FROM stdin;
940		/sharding/ShoppingCartCoordinator	1	2027-01-09 14:30:41.35935+00	13	SM	\\x	f	30f038f7-5daa-4e56-bc77-d8d880292ec9		\N	\N	\N	\N
182		/sharding/CustomerCoordinator	1	2027-01-09 14:30:41.418246+00	13	SM	\\x	f	0b5aad08-8c7d-4ff9-b98b-b738d8d5ec7b		\N	\N	\N	\N
181		/sharding/LedgerCoordinator	1	2027-01-09 14:30:41.420534+00	13	SM	\\x	f	ce230692-5b83-497a-9b75-6adca7c16c6a		\N	\N	\N	\N
940		/sharding/ShoppingCartCoordinator	2	2027-01-09 14:30:41.613488+00	20		\\x30	f	30f038f7-5daa-4e56-bc77-d8d880292ec9		\N	\N	\N	\N
187		/sharding/ShoppingCartShard/0	1	2027-01-09 14:30:41.921215+00	13	CE	\\x0a05616c696365	f	f2a5cc5a-a05b-435f-8817-dced9dcf9124		\N	\N	\N	\N
940		/sharding/ShoppingCartCoordinator	3	2027-01-09 14:30:43.487014+00	20		\\x31	f	30f038f7-5daa-4e56-bc77-d8d880292ec9		\N	\N	\N	\N
188		/sharding/ShoppingCartShard/1	1	2027-01-09 14:30:43.639155+00	13	CE	\\x0a03626f62	f	874403e7-80e7-4b44-beef-76b0042d6d38		\N	\N	\N	\N
895	ShoppingCart	ShoppingCart|bob	1	2027-01-09 14:30:43.776238+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496463626f62666974656d4964656974656d30687175616e7469747901ff	f	c6fefac4-d17e-4a84-b28e-bf06fd8a2ea8		{carts,carts-1}	\N	\N	\N
895	ShoppingCart	ShoppingCart|bob	2	2027-01-09 14:30:43.830475+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496463626f62666974656d4964656974656d31687175616e7469747902ff	f	c6fefac4-d17e-4a84-b28e-bf06fd8a2ea8		{carts,carts-1}	\N	\N	\N
895	ShoppingCart	ShoppingCart|bob	3	2027-01-09 14:30:43.877513+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496463626f62666974656d4964656974656d32687175616e7469747903ff	f	c6fefac4-d17e-4a84-b28e-bf06fd8a2ea8		{carts,carts-1}	\N	\N	\N
895	ShoppingCart	ShoppingCart|bob	4	2027-01-09 14:30:43.929385+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496463626f62666974656d4964656974656d33687175616e7469747904ff	f	c6fefac4-d17e-4a84-b28e-bf06fd8a2ea8		{carts,carts-1}	\N	\N	\N
895	ShoppingCart	ShoppingCart|bob	5	2027-01-09 14:30:44.057965+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496463626f62666974656d4964656974656d34687175616e7469747905ff	f	c6fefac4-d17e-4a84-b28e-bf06fd8a2ea8		{carts,carts-1}	\N	\N	\N
188		/sharding/ShoppingCartShard/1	2	2027-01-09 14:30:44.208055+00	13	CE	\\x0a056361726f6c	f	874403e7-80e7-4b44-beef-76b0042d6d38		\N	\N	\N	\N
899	ShoppingCart	ShoppingCart|carol	1	2027-01-09 14:30:44.335285+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656361726f6c666974656d4964656974656d30687175616e7469747901ff	f	8839e6ac-52d1-4db7-a829-74faf61bae6a		{carts,carts-1}	\N	\N	\N
899	ShoppingCart	ShoppingCart|carol	2	2027-01-09 14:30:44.369408+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656361726f6c666974656d4964656974656d31687175616e7469747902ff	f	8839e6ac-52d1-4db7-a829-74faf61bae6a		{carts,carts-1}	\N	\N	\N
899	ShoppingCart	ShoppingCart|carol	3	2027-01-09 14:30:44.429199+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656361726f6c666974656d4964656974656d32687175616e7469747903ff	f	8839e6ac-52d1-4db7-a829-74faf61bae6a		{carts,carts-1}	\N	\N	\N
899	ShoppingCart	ShoppingCart|carol	4	2027-01-09 14:30:44.469692+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656361726f6c666974656d4964656974656d33687175616e7469747904ff	f	8839e6ac-52d1-4db7-a829-74faf61bae6a		{carts,carts-1}	\N	\N	\N
899	ShoppingCart	ShoppingCart|carol	5	2027-01-09 14:30:44.500045+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656361726f6c666974656d4964656974656d34687175616e7469747905ff	f	8839e6ac-52d1-4db7-a829-74faf61bae6a		{carts,carts-1}	\N	\N	\N
187		/sharding/ShoppingCartShard/0	2	2027-01-09 14:30:44.728476+00	13	CE	\\x0a0464617665	f	f2a5cc5a-a05b-435f-8817-dced9dcf9124		\N	\N	\N	\N
352	ShoppingCart	ShoppingCart|dave	1	2027-01-09 14:30:44.82587+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf666361727449646464617665666974656d4964656974656d30687175616e7469747901ff	f	722623f1-e84a-4f81-be9c-2e212cd93d5a		{carts,carts-0}	\N	\N	\N
352	ShoppingCart	ShoppingCart|dave	2	2027-01-09 14:30:44.886386+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf666361727449646464617665666974656d4964656974656d31687175616e7469747902ff	f	722623f1-e84a-4f81-be9c-2e212cd93d5a		{carts,carts-0}	\N	\N	\N
352	ShoppingCart	ShoppingCart|dave	3	2027-01-09 14:30:44.90592+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf666361727449646464617665666974656d4964656974656d32687175616e7469747903ff	f	722623f1-e84a-4f81-be9c-2e212cd93d5a		{carts,carts-0}	\N	\N	\N
352	ShoppingCart	ShoppingCart|dave	4	2027-01-09 14:30:44.93286+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf666361727449646464617665666974656d4964656974656d33687175616e7469747904ff	f	722623f1-e84a-4f81-be9c-2e212cd93d5a		{carts,carts-0}	\N	\N	\N
352	ShoppingCart	ShoppingCart|dave	5	2027-01-09 14:30:44.99133+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf666361727449646464617665666974656d4964656974656d34687175616e7469747905ff	f	722623f1-e84a-4f81-be9c-2e212cd93d5a		{carts,carts-0}	\N	\N	\N
940		/sharding/ShoppingCartCoordinator	4	2027-01-09 14:30:45.158816+00	20		\\x32	f	30f038f7-5daa-4e56-bc77-d8d880292ec9		\N	\N	\N	\N
189		/sharding/ShoppingCartShard/2	1	2027-01-09 14:30:45.3128+00	13	CE	\\x0a046572696e	f	36b2fd65-c0bb-46cb-8625-1ad649f45ced		\N	\N	\N	\N
698	ShoppingCart	ShoppingCart|erin	1	2027-01-09 14:30:45.365559+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964646572696e666974656d4964656974656d30687175616e7469747901ff	f	438fc5bd-d771-4aaf-9971-cf49f0198dab		{carts,carts-0}	\N	\N	\N
698	ShoppingCart	ShoppingCart|erin	2	2027-01-09 14:30:45.389604+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964646572696e666974656d4964656974656d31687175616e7469747902ff	f	438fc5bd-d771-4aaf-9971-cf49f0198dab		{carts,carts-0}	\N	\N	\N
698	ShoppingCart	ShoppingCart|erin	3	2027-01-09 14:30:45.406041+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964646572696e666974656d4964656974656d32687175616e7469747903ff	f	438fc5bd-d771-4aaf-9971-cf49f0198dab		{carts,carts-0}	\N	\N	\N
698	ShoppingCart	ShoppingCart|erin	4	2027-01-09 14:30:45.454454+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964646572696e666974656d4964656974656d33687175616e7469747904ff	f	438fc5bd-d771-4aaf-9971-cf49f0198dab		{carts,carts-0}	\N	\N	\N
698	ShoppingCart	ShoppingCart|erin	5	2027-01-09 14:30:45.46729+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964646572696e666974656d4964656974656d34687175616e7469747905ff	f	438fc5bd-d771-4aaf-9971-cf49f0198dab		{carts,carts-0}	\N	\N	\N
189		/sharding/ShoppingCartShard/2	2	2027-01-09 14:30:45.566404+00	13	CE	\\x0a056672616e6b	f	36b2fd65-c0bb-46cb-8625-1ad649f45ced		\N	\N	\N	\N
674	ShoppingCart	ShoppingCart|frank	1	2027-01-09 14:30:45.592786+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656672616e6b666974656d4964656974656d30687175616e7469747901ff	f	c5e92453-088a-49ba-9b62-6b55d073e59a		{carts,carts-0}	\N	\N	\N
674	ShoppingCart	ShoppingCart|frank	2	2027-01-09 14:30:45.602827+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656672616e6b666974656d4964656974656d31687175616e7469747902ff	f	c5e92453-088a-49ba-9b62-6b55d073e59a		{carts,carts-0}	\N	\N	\N
674	ShoppingCart	ShoppingCart|frank	3	2027-01-09 14:30:45.623168+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656672616e6b666974656d4964656974656d32687175616e7469747903ff	f	c5e92453-088a-49ba-9b62-6b55d073e59a		{carts,carts-0}	\N	\N	\N
674	ShoppingCart	ShoppingCart|frank	4	2027-01-09 14:30:45.637031+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656672616e6b666974656d4964656974656d33687175616e7469747904ff	f	c5e92453-088a-49ba-9b62-6b55d073e59a		{carts,carts-0}	\N	\N	\N
931	ShoppingCart	ShoppingCart|heidi	4	2027-01-09 14:30:46.211719+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656865696469666974656d4964656974656d33687175616e7469747904ff	f	c9bb8150-5085-406b-b8e6-c187ef6d6439		{carts,carts-1}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	29	2027-01-09 14:30:55.946582+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3238687175616e74697479181dff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	30	2027-01-09 14:30:55.967166+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3239687175616e74697479181eff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	10	2027-01-09 14:30:56.009119+00	0		\\x	t			\N	\N	\N	\N
674	ShoppingCart	ShoppingCart|frank	5	2027-01-09 14:30:45.661514+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656672616e6b666974656d4964656974656d34687175616e7469747905ff	f	c5e92453-088a-49ba-9b62-6b55d073e59a		{carts,carts-0}	\N	\N	\N
187		/sharding/ShoppingCartShard/0	3	2027-01-09 14:30:45.715845+00	13	CE	\\x0a056772616365	f	f2a5cc5a-a05b-435f-8817-dced9dcf9124		\N	\N	\N	\N
124	ShoppingCart	ShoppingCart|grace	2	2027-01-09 14:30:45.82138+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656772616365666974656d4964656974656d31687175616e7469747902ff	f	d9e817e2-a525-4a36-9498-efc3849113ec		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	16	2027-01-09 14:30:53.569182+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3135687175616e7469747910ff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	17	2027-01-09 14:30:53.58119+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3136687175616e7469747911ff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	20	2027-01-09 14:30:53.625215+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3139687175616e7469747914ff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	24	2027-01-09 14:30:53.793666+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3233687175616e746974791818ff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	25	2027-01-09 14:30:53.824368+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3234687175616e746974791819ff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	26	2027-01-09 14:30:53.8415+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3235687175616e74697479181aff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	27	2027-01-09 14:30:53.881498+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3236687175616e74697479181bff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
124	ShoppingCart	ShoppingCart|grace	1	2027-01-09 14:30:45.80026+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656772616365666974656d4964656974656d30687175616e7469747901ff	f	d9e817e2-a525-4a36-9498-efc3849113ec		{carts,carts-0}	\N	\N	\N
124	ShoppingCart	ShoppingCart|grace	3	2027-01-09 14:30:45.868176+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656772616365666974656d4964656974656d32687175616e7469747903ff	f	d9e817e2-a525-4a36-9498-efc3849113ec		{carts,carts-0}	\N	\N	\N
124	ShoppingCart	ShoppingCart|grace	4	2027-01-09 14:30:45.893268+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656772616365666974656d4964656974656d33687175616e7469747904ff	f	d9e817e2-a525-4a36-9498-efc3849113ec		{carts,carts-0}	\N	\N	\N
124	ShoppingCart	ShoppingCart|grace	5	2027-01-09 14:30:45.905898+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656772616365666974656d4964656974656d34687175616e7469747905ff	f	d9e817e2-a525-4a36-9498-efc3849113ec		{carts,carts-0}	\N	\N	\N
188		/sharding/ShoppingCartShard/1	3	2027-01-09 14:30:45.973718+00	13	CE	\\x0a056865696469	f	874403e7-80e7-4b44-beef-76b0042d6d38		\N	\N	\N	\N
931	ShoppingCart	ShoppingCart|heidi	1	2027-01-09 14:30:46.093904+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656865696469666974656d4964656974656d30687175616e7469747901ff	f	c9bb8150-5085-406b-b8e6-c187ef6d6439		{carts,carts-1}	\N	\N	\N
931	ShoppingCart	ShoppingCart|heidi	2	2027-01-09 14:30:46.14153+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656865696469666974656d4964656974656d31687175616e7469747902ff	f	c9bb8150-5085-406b-b8e6-c187ef6d6439		{carts,carts-1}	\N	\N	\N
931	ShoppingCart	ShoppingCart|heidi	3	2027-01-09 14:30:46.166695+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656865696469666974656d4964656974656d32687175616e7469747903ff	f	c9bb8150-5085-406b-b8e6-c187ef6d6439		{carts,carts-1}	\N	\N	\N
931	ShoppingCart	ShoppingCart|heidi	5	2027-01-09 14:30:46.285333+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf66636172744964656865696469666974656d4964656974656d34687175616e7469747905ff	f	c9bb8150-5085-406b-b8e6-c187ef6d6439		{carts,carts-1}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	14	2027-01-09 14:30:53.500342+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3133687175616e746974790eff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	15	2027-01-09 14:30:53.53285+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3134687175616e746974790fff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	22	2027-01-09 14:30:53.705058+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3231687175616e7469747916ff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	11	2027-01-09 14:30:53.414806+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3130687175616e746974790bff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	12	2027-01-09 14:30:53.43604+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3131687175616e746974790cff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	13	2027-01-09 14:30:53.456218+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3132687175616e746974790dff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	18	2027-01-09 14:30:53.5947+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3137687175616e7469747912ff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	19	2027-01-09 14:30:53.605268+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3138687175616e7469747913ff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	21	2027-01-09 14:30:53.671521+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3230687175616e7469747915ff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	23	2027-01-09 14:30:53.74362+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3232687175616e7469747917ff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
436	ShoppingCart	ShoppingCart|alice	28	2027-01-09 14:30:55.913752+00	33	sample.persistence.ShoppingCart$ItemAdded	\\xbf6663617274496465616c696365666974656d4964666974656d3237687175616e74697479181cff	f	ba9216da-6bac-4c51-a670-1145113b26aa		{carts,carts-0}	\N	\N	\N
\.
COPY public.projection_management (projection_name, projection_key, paused, last_updated) FROM stdin;
\.
COPY public.projection_offset_store (projection_name, projection_key, current_offset, manifest, mergeable, last_updated) FROM stdin;
\.
COPY public.projection_timestamp_offset_store (projection_name, projection_key, slice, persistence_id, seq_nr, timestamp_offset, timestamp_consumed) FROM stdin;
shrunk	k-256-511	436	ShoppingCart|alice	1	2027-01-09 14:30:43.119078+00	2027-01-09 14:30:43.580615+00
rescaled	k-0-511	436	ShoppingCart|alice	1	2027-01-09 14:30:43.119078+00	2027-01-09 14:30:43.551735+00
steady	k-256-511	436	ShoppingCart|alice	1	2027-01-09 14:30:43.119078+00	2027-01-09 14:30:43.653286+00
shrunk	k-256-511	436	ShoppingCart|alice	2	2027-01-09 14:30:43.220454+00	2027-01-09 14:30:43.741589+00
rescaled	k-0-511	436	ShoppingCart|alice	2	2027-01-09 14:30:43.220454+00	2027-01-09 14:30:43.75236+00
rescaled	k-0-511	436	ShoppingCart|alice	3	2027-01-09 14:30:43.262362+00	2027-01-09 14:30:43.831036+00
shrunk	k-256-511	436	ShoppingCart|alice	3	2027-01-09 14:30:43.262362+00	2027-01-09 14:30:43.783574+00
rescaled	k-0-511	436	ShoppingCart|alice	4	2027-01-09 14:30:43.301525+00	2027-01-09 14:30:43.8957+00
shrunk	k-256-511	436	ShoppingCart|alice	4	2027-01-09 14:30:43.301525+00	2027-01-09 14:30:43.877701+00
rescaled	k-0-511	436	ShoppingCart|alice	5	2027-01-09 14:30:43.350535+00	2027-01-09 14:30:44.005761+00
steady	k-768-1023	895	ShoppingCart|bob	1	2027-01-09 14:30:43.776238+00	2027-01-09 14:30:44.055638+00
shrunk	k-256-511	436	ShoppingCart|alice	5	2027-01-09 14:30:43.350535+00	2027-01-09 14:30:43.994356+00
steady	k-768-1023	895	ShoppingCart|bob	2	2027-01-09 14:30:43.830475+00	2027-01-09 14:30:44.089933+00
steady	k-256-511	436	ShoppingCart|alice	2	2027-01-09 14:30:43.220454+00	2027-01-09 14:30:44.094513+00
steady	k-768-1023	895	ShoppingCart|bob	3	2027-01-09 14:30:43.877513+00	2027-01-09 14:30:44.123578+00
steady	k-768-1023	895	ShoppingCart|bob	4	2027-01-09 14:30:43.929385+00	2027-01-09 14:30:44.197374+00
steady	k-256-511	436	ShoppingCart|alice	3	2027-01-09 14:30:43.262362+00	2027-01-09 14:30:44.196032+00
steady	k-256-511	436	ShoppingCart|alice	4	2027-01-09 14:30:43.301525+00	2027-01-09 14:30:44.304371+00
steady	k-256-511	436	ShoppingCart|alice	5	2027-01-09 14:30:43.350535+00	2027-01-09 14:30:44.391603+00
rescaled	k-512-1023	895	ShoppingCart|bob	1	2027-01-09 14:30:43.776238+00	2027-01-09 14:30:44.431573+00
rescaled	k-512-1023	895	ShoppingCart|bob	2	2027-01-09 14:30:43.830475+00	2027-01-09 14:30:44.505454+00
shrunk	k-768-1023	895	ShoppingCart|bob	1	2027-01-09 14:30:43.776238+00	2027-01-09 14:30:44.5295+00
rescaled	k-512-1023	895	ShoppingCart|bob	3	2027-01-09 14:30:43.877513+00	2027-01-09 14:30:44.60066+00
shrunk	k-768-1023	895	ShoppingCart|bob	2	2027-01-09 14:30:43.830475+00	2027-01-09 14:30:44.65341+00
rescaled	k-512-1023	895	ShoppingCart|bob	4	2027-01-09 14:30:43.929385+00	2027-01-09 14:30:44.732701+00
steady	k-768-1023	895	ShoppingCart|bob	5	2027-01-09 14:30:44.057965+00	2027-01-09 14:30:44.741242+00
shrunk	k-768-1023	895	ShoppingCart|bob	3	2027-01-09 14:30:43.877513+00	2027-01-09 14:30:44.758324+00
rescaled	k-512-1023	895	ShoppingCart|bob	5	2027-01-09 14:30:44.057965+00	2027-01-09 14:30:44.7688+00
steady	k-768-1023	899	ShoppingCart|carol	1	2027-01-09 14:30:44.335285+00	2027-01-09 14:30:44.799025+00
shrunk	k-768-1023	895	ShoppingCart|bob	4	2027-01-09 14:30:43.929385+00	2027-01-09 14:30:44.81734+00
steady	k-768-1023	899	ShoppingCart|carol	2	2027-01-09 14:30:44.369408+00	2027-01-09 14:30:44.874765+00
shrunk	k-768-1023	895	ShoppingCart|bob	5	2027-01-09 14:30:44.057965+00	2027-01-09 14:30:44.903643+00
shrunk	k-768-1023	899	ShoppingCart|carol	1	2027-01-09 14:30:44.335285+00	2027-01-09 14:30:44.945119+00
steady	k-768-1023	899	ShoppingCart|carol	3	2027-01-09 14:30:44.429199+00	2027-01-09 14:30:44.944397+00
shrunk	k-768-1023	899	ShoppingCart|carol	2	2027-01-09 14:30:44.369408+00	2027-01-09 14:30:44.989713+00
steady	k-768-1023	899	ShoppingCart|carol	4	2027-01-09 14:30:44.469692+00	2027-01-09 14:30:44.985249+00
steady	k-768-1023	899	ShoppingCart|carol	5	2027-01-09 14:30:44.500045+00	2027-01-09 14:30:45.087813+00
shrunk	k-256-511	352	ShoppingCart|dave	1	2027-01-09 14:30:44.82587+00	2027-01-09 14:30:45.063751+00
rescaled	k-0-511	352	ShoppingCart|dave	1	2027-01-09 14:30:44.82587+00	2027-01-09 14:30:45.112651+00
shrunk	k-256-511	352	ShoppingCart|dave	2	2027-01-09 14:30:44.886386+00	2027-01-09 14:30:45.118073+00
shrunk	k-256-511	352	ShoppingCart|dave	3	2027-01-09 14:30:44.90592+00	2027-01-09 14:30:45.14937+00
rescaled	k-0-511	352	ShoppingCart|dave	2	2027-01-09 14:30:44.886386+00	2027-01-09 14:30:45.182092+00
rescaled	k-0-511	352	ShoppingCart|dave	3	2027-01-09 14:30:44.90592+00	2027-01-09 14:30:45.248164+00
rescaled	k-512-1023	899	ShoppingCart|carol	1	2027-01-09 14:30:44.335285+00	2027-01-09 14:30:45.291219+00
rescaled	k-0-511	352	ShoppingCart|dave	4	2027-01-09 14:30:44.93286+00	2027-01-09 14:30:45.318367+00
rescaled	k-512-1023	899	ShoppingCart|carol	2	2027-01-09 14:30:44.369408+00	2027-01-09 14:30:45.344547+00
rescaled	k-512-1023	899	ShoppingCart|carol	3	2027-01-09 14:30:44.429199+00	2027-01-09 14:30:45.363248+00
rescaled	k-512-1023	899	ShoppingCart|carol	4	2027-01-09 14:30:44.469692+00	2027-01-09 14:30:45.373627+00
rescaled	k-512-1023	899	ShoppingCart|carol	5	2027-01-09 14:30:44.500045+00	2027-01-09 14:30:45.389504+00
steady	k-256-511	352	ShoppingCart|dave	1	2027-01-09 14:30:44.82587+00	2027-01-09 14:30:45.428403+00
steady	k-256-511	352	ShoppingCart|dave	2	2027-01-09 14:30:44.886386+00	2027-01-09 14:30:45.471808+00
steady	k-256-511	352	ShoppingCart|dave	3	2027-01-09 14:30:44.90592+00	2027-01-09 14:30:45.484355+00
steady	k-256-511	352	ShoppingCart|dave	4	2027-01-09 14:30:44.93286+00	2027-01-09 14:30:45.500962+00
steady	k-256-511	352	ShoppingCart|dave	5	2027-01-09 14:30:44.99133+00	2027-01-09 14:30:45.53213+00
shrunk	k-768-1023	899	ShoppingCart|carol	3	2027-01-09 14:30:44.429199+00	2027-01-09 14:30:45.536924+00
shrunk	k-768-1023	899	ShoppingCart|carol	4	2027-01-09 14:30:44.469692+00	2027-01-09 14:30:45.560584+00
shrunk	k-768-1023	899	ShoppingCart|carol	5	2027-01-09 14:30:44.500045+00	2027-01-09 14:30:45.579878+00
shrunk	k-256-511	352	ShoppingCart|dave	4	2027-01-09 14:30:44.93286+00	2027-01-09 14:30:45.676255+00
shrunk	k-256-511	352	ShoppingCart|dave	5	2027-01-09 14:30:44.99133+00	2027-01-09 14:30:45.699432+00
rescaled	k-0-511	352	ShoppingCart|dave	5	2027-01-09 14:30:44.99133+00	2027-01-09 14:30:45.832548+00
steady	k-512-767	698	ShoppingCart|erin	1	2027-01-09 14:30:45.365559+00	2027-01-09 14:30:45.835821+00
shrunk	k-512-767	698	ShoppingCart|erin	1	2027-01-09 14:30:45.365559+00	2027-01-09 14:30:45.858673+00
steady	k-512-767	698	ShoppingCart|erin	2	2027-01-09 14:30:45.389604+00	2027-01-09 14:30:45.869182+00
steady	k-512-767	698	ShoppingCart|erin	3	2027-01-09 14:30:45.406041+00	2027-01-09 14:30:45.895244+00
shrunk	k-512-767	698	ShoppingCart|erin	2	2027-01-09 14:30:45.389604+00	2027-01-09 14:30:45.895339+00
rescaled	k-512-1023	698	ShoppingCart|erin	1	2027-01-09 14:30:45.365559+00	2027-01-09 14:30:45.904766+00
shrunk	k-512-767	698	ShoppingCart|erin	3	2027-01-09 14:30:45.406041+00	2027-01-09 14:30:45.927657+00
steady	k-512-767	698	ShoppingCart|erin	4	2027-01-09 14:30:45.454454+00	2027-01-09 14:30:45.928174+00
rescaled	k-512-1023	698	ShoppingCart|erin	2	2027-01-09 14:30:45.389604+00	2027-01-09 14:30:45.958796+00
shrunk	k-512-767	698	ShoppingCart|erin	4	2027-01-09 14:30:45.454454+00	2027-01-09 14:30:45.952503+00
steady	k-512-767	698	ShoppingCart|erin	5	2027-01-09 14:30:45.46729+00	2027-01-09 14:30:45.96721+00
rescaled	k-512-1023	698	ShoppingCart|erin	3	2027-01-09 14:30:45.406041+00	2027-01-09 14:30:45.975362+00
steady	k-512-767	674	ShoppingCart|frank	1	2027-01-09 14:30:45.592786+00	2027-01-09 14:30:45.991532+00
shrunk	k-512-767	698	ShoppingCart|erin	5	2027-01-09 14:30:45.46729+00	2027-01-09 14:30:45.993225+00
rescaled	k-512-1023	698	ShoppingCart|erin	4	2027-01-09 14:30:45.454454+00	2027-01-09 14:30:46.028787+00
steady	k-512-767	674	ShoppingCart|frank	2	2027-01-09 14:30:45.602827+00	2027-01-09 14:30:46.037353+00
shrunk	k-512-767	674	ShoppingCart|frank	1	2027-01-09 14:30:45.592786+00	2027-01-09 14:30:46.037209+00
rescaled	k-512-1023	698	ShoppingCart|erin	5	2027-01-09 14:30:45.46729+00	2027-01-09 14:30:46.062243+00
steady	k-512-767	674	ShoppingCart|frank	3	2027-01-09 14:30:45.623168+00	2027-01-09 14:30:46.101205+00
shrunk	k-512-767	674	ShoppingCart|frank	2	2027-01-09 14:30:45.602827+00	2027-01-09 14:30:46.107836+00
steady	k-512-767	674	ShoppingCart|frank	4	2027-01-09 14:30:45.637031+00	2027-01-09 14:30:46.121051+00
rescaled	k-512-1023	674	ShoppingCart|frank	1	2027-01-09 14:30:45.592786+00	2027-01-09 14:30:46.117972+00
rescaled	k-512-1023	674	ShoppingCart|frank	2	2027-01-09 14:30:45.602827+00	2027-01-09 14:30:46.145979+00
rescaled	k-512-1023	674	ShoppingCart|frank	3	2027-01-09 14:30:45.623168+00	2027-01-09 14:30:46.167543+00
rescaled	k-512-1023	674	ShoppingCart|frank	4	2027-01-09 14:30:45.637031+00	2027-01-09 14:30:46.216479+00
rescaled	k-512-1023	674	ShoppingCart|frank	5	2027-01-09 14:30:45.661514+00	2027-01-09 14:30:46.274985+00
rescaled	k-0-511	124	ShoppingCart|grace	1	2027-01-09 14:30:45.80026+00	2027-01-09 14:30:46.398476+00
rescaled	k-0-511	124	ShoppingCart|grace	2	2027-01-09 14:30:45.82138+00	2027-01-09 14:30:46.457063+00
rescaled	k-0-511	124	ShoppingCart|grace	3	2027-01-09 14:30:45.868176+00	2027-01-09 14:30:46.483888+00
rescaled	k-0-511	124	ShoppingCart|grace	4	2027-01-09 14:30:45.893268+00	2027-01-09 14:30:46.525552+00
rescaled	k-0-511	124	ShoppingCart|grace	5	2027-01-09 14:30:45.905898+00	2027-01-09 14:30:46.54389+00
shrunk	k-768-1023	931	ShoppingCart|heidi	1	2027-01-09 14:30:46.093904+00	2027-01-09 14:30:46.685229+00
shrunk	k-768-1023	931	ShoppingCart|heidi	2	2027-01-09 14:30:46.14153+00	2027-01-09 14:30:46.725226+00
shrunk	k-768-1023	931	ShoppingCart|heidi	3	2027-01-09 14:30:46.166695+00	2027-01-09 14:30:46.760079+00
shrunk	k-768-1023	931	ShoppingCart|heidi	4	2027-01-09 14:30:46.211719+00	2027-01-09 14:30:46.805817+00
shrunk	k-768-1023	931	ShoppingCart|heidi	5	2027-01-09 14:30:46.285333+00	2027-01-09 14:30:46.823457+00
shrunk	k-512-767	674	ShoppingCart|frank	3	2027-01-09 14:30:45.623168+00	2027-01-09 14:30:46.143302+00
shrunk	k-512-767	674	ShoppingCart|frank	4	2027-01-09 14:30:45.637031+00	2027-01-09 14:30:46.160059+00
shrunk	k-512-767	674	ShoppingCart|frank	5	2027-01-09 14:30:45.661514+00	2027-01-09 14:30:46.216717+00
shrunk	k-0-255	124	ShoppingCart|grace	1	2027-01-09 14:30:45.80026+00	2027-01-09 14:30:46.471405+00
shrunk	k-0-255	124	ShoppingCart|grace	2	2027-01-09 14:30:45.82138+00	2027-01-09 14:30:46.486419+00
shrunk	k-0-255	124	ShoppingCart|grace	3	2027-01-09 14:30:45.868176+00	2027-01-09 14:30:46.513291+00
shrunk	k-0-255	124	ShoppingCart|grace	4	2027-01-09 14:30:45.893268+00	2027-01-09 14:30:46.537891+00
shrunk	k-0-255	124	ShoppingCart|grace	5	2027-01-09 14:30:45.905898+00	2027-01-09 14:30:46.554867+00
steady	k-768-1023	931	ShoppingCart|heidi	1	2027-01-09 14:30:46.093904+00	2027-01-09 14:30:46.677077+00
steady	k-768-1023	931	ShoppingCart|heidi	2	2027-01-09 14:30:46.14153+00	2027-01-09 14:30:46.705802+00
steady	k-768-1023	931	ShoppingCart|heidi	3	2027-01-09 14:30:46.166695+00	2027-01-09 14:30:46.73559+00
rescaled	k-512-1023	931	ShoppingCart|heidi	1	2027-01-09 14:30:46.093904+00	2027-01-09 14:30:46.780783+00
rescaled	k-512-1023	931	ShoppingCart|heidi	2	2027-01-09 14:30:46.14153+00	2027-01-09 14:30:46.79649+00
rescaled	k-512-1023	931	ShoppingCart|heidi	3	2027-01-09 14:30:46.166695+00	2027-01-09 14:30:46.809003+00
rescaled	k-512-1023	931	ShoppingCart|heidi	4	2027-01-09 14:30:46.211719+00	2027-01-09 14:30:46.844973+00
rescaled	k-512-1023	931	ShoppingCart|heidi	5	2027-01-09 14:30:46.285333+00	2027-01-09 14:30:46.861432+00
steady	k-512-767	674	ShoppingCart|frank	5	2027-01-09 14:30:45.661514+00	2027-01-09 14:30:46.143301+00
steady	k-0-255	124	ShoppingCart|grace	1	2027-01-09 14:30:45.80026+00	2027-01-09 14:30:46.346226+00
steady	k-0-255	124	ShoppingCart|grace	2	2027-01-09 14:30:45.82138+00	2027-01-09 14:30:46.412689+00
steady	k-0-255	124	ShoppingCart|grace	3	2027-01-09 14:30:45.868176+00	2027-01-09 14:30:46.455887+00
steady	k-0-255	124	ShoppingCart|grace	4	2027-01-09 14:30:45.893268+00	2027-01-09 14:30:46.494354+00
steady	k-0-255	124	ShoppingCart|grace	5	2027-01-09 14:30:45.905898+00	2027-01-09 14:30:46.529201+00
steady	k-768-1023	931	ShoppingCart|heidi	4	2027-01-09 14:30:46.211719+00	2027-01-09 14:30:46.763319+00
steady	k-768-1023	931	ShoppingCart|heidi	5	2027-01-09 14:30:46.285333+00	2027-01-09 14:30:46.796428+00
steady	k-256-511	436	ShoppingCart|alice	6	2027-01-09 14:30:50.945986+00	2027-01-09 14:30:51.370625+00
steady	k-256-511	436	ShoppingCart|alice	7	2027-01-09 14:30:50.964835+00	2027-01-09 14:30:51.379627+00
rescaled	k-256-511	436	ShoppingCart|alice	6	2027-01-09 14:30:50.945986+00	2027-01-09 14:30:51.492458+00
shrunk	k-0-511	436	ShoppingCart|alice	6	2027-01-09 14:30:50.945986+00	2027-01-09 14:30:51.570661+00
rescaled	k-256-511	436	ShoppingCart|alice	7	2027-01-09 14:30:50.964835+00	2027-01-09 14:30:51.568588+00
shrunk	k-0-511	436	ShoppingCart|alice	7	2027-01-09 14:30:50.964835+00	2027-01-09 14:30:51.601321+00
steady	k-256-511	436	ShoppingCart|alice	8	2027-01-09 14:30:53.263565+00	2027-01-09 14:30:53.497589+00
steady	k-256-511	436	ShoppingCart|alice	9	2027-01-09 14:30:53.279541+00	2027-01-09 14:30:53.526368+00
steady	k-256-511	436	ShoppingCart|alice	10	2027-01-09 14:30:53.326279+00	2027-01-09 14:30:53.569217+00
rescaled	k-256-511	436	ShoppingCart|alice	8	2027-01-09 14:30:53.263565+00	2027-01-09 14:30:53.639817+00
rescaled	k-256-511	436	ShoppingCart|alice	9	2027-01-09 14:30:53.279541+00	2027-01-09 14:30:53.678317+00
rescaled	k-256-511	436	ShoppingCart|alice	10	2027-01-09 14:30:53.326279+00	2027-01-09 14:30:53.753946+00
shrunk	k-0-511	436	ShoppingCart|alice	8	2027-01-09 14:30:53.263565+00	2027-01-09 14:30:53.788747+00
rescaled	k-256-511	436	ShoppingCart|alice	11	2027-01-09 14:30:53.414806+00	2027-01-09 14:30:53.818226+00
rescaled	k-256-511	436	ShoppingCart|alice	12	2027-01-09 14:30:53.43604+00	2027-01-09 14:30:53.846083+00
shrunk	k-0-511	436	ShoppingCart|alice	9	2027-01-09 14:30:53.279541+00	2027-01-09 14:30:53.852096+00
rescaled	k-256-511	436	ShoppingCart|alice	13	2027-01-09 14:30:53.456218+00	2027-01-09 14:30:53.896656+00
shrunk	k-0-511	436	ShoppingCart|alice	10	2027-01-09 14:30:53.326279+00	2027-01-09 14:30:53.896414+00
shrunk	k-0-511	436	ShoppingCart|alice	11	2027-01-09 14:30:53.414806+00	2027-01-09 14:30:53.921076+00
rescaled	k-256-511	436	ShoppingCart|alice	14	2027-01-09 14:30:53.500342+00	2027-01-09 14:30:53.94626+00
shrunk	k-0-511	436	ShoppingCart|alice	12	2027-01-09 14:30:53.43604+00	2027-01-09 14:30:53.978833+00
shrunk	k-0-511	436	ShoppingCart|alice	13	2027-01-09 14:30:53.456218+00	2027-01-09 14:30:53.995688+00
shrunk	k-0-511	436	ShoppingCart|alice	14	2027-01-09 14:30:53.500342+00	2027-01-09 14:30:54.016938+00
shrunk	k-0-511	436	ShoppingCart|alice	15	2027-01-09 14:30:53.53285+00	2027-01-09 14:30:54.039147+00
steady	k-256-511	436	ShoppingCart|alice	11	2027-01-09 14:30:53.414806+00	2027-01-09 14:30:54.067661+00
shrunk	k-0-511	436	ShoppingCart|alice	16	2027-01-09 14:30:53.569182+00	2027-01-09 14:30:54.106044+00
steady	k-256-511	436	ShoppingCart|alice	12	2027-01-09 14:30:53.43604+00	2027-01-09 14:30:54.122608+00
shrunk	k-0-511	436	ShoppingCart|alice	17	2027-01-09 14:30:53.58119+00	2027-01-09 14:30:54.153874+00
steady	k-256-511	436	ShoppingCart|alice	13	2027-01-09 14:30:53.456218+00	2027-01-09 14:30:54.175281+00
shrunk	k-0-511	436	ShoppingCart|alice	18	2027-01-09 14:30:53.5947+00	2027-01-09 14:30:54.193182+00
steady	k-256-511	436	ShoppingCart|alice	14	2027-01-09 14:30:53.500342+00	2027-01-09 14:30:54.20781+00
shrunk	k-0-511	436	ShoppingCart|alice	19	2027-01-09 14:30:53.605268+00	2027-01-09 14:30:54.240259+00
steady	k-256-511	436	ShoppingCart|alice	15	2027-01-09 14:30:53.53285+00	2027-01-09 14:30:54.250808+00
shrunk	k-0-511	436	ShoppingCart|alice	20	2027-01-09 14:30:53.625215+00	2027-01-09 14:30:54.288232+00
steady	k-256-511	436	ShoppingCart|alice	16	2027-01-09 14:30:53.569182+00	2027-01-09 14:30:54.300871+00
steady	k-256-511	436	ShoppingCart|alice	17	2027-01-09 14:30:53.58119+00	2027-01-09 14:30:54.328973+00
steady	k-256-511	436	ShoppingCart|alice	18	2027-01-09 14:30:53.5947+00	2027-01-09 14:30:54.352017+00
steady	k-256-511	436	ShoppingCart|alice	19	2027-01-09 14:30:53.605268+00	2027-01-09 14:30:54.370864+00
steady	k-256-511	436	ShoppingCart|alice	20	2027-01-09 14:30:53.625215+00	2027-01-09 14:30:54.385201+00
steady	k-256-511	436	ShoppingCart|alice	21	2027-01-09 14:30:53.671521+00	2027-01-09 14:30:54.40148+00
steady	k-256-511	436	ShoppingCart|alice	22	2027-01-09 14:30:53.705058+00	2027-01-09 14:30:54.408407+00
rescaled	k-256-511	436	ShoppingCart|alice	15	2027-01-09 14:30:53.53285+00	2027-01-09 14:30:54.428606+00
steady	k-256-511	436	ShoppingCart|alice	23	2027-01-09 14:30:53.74362+00	2027-01-09 14:30:54.442466+00
rescaled	k-256-511	436	ShoppingCart|alice	16	2027-01-09 14:30:53.569182+00	2027-01-09 14:30:54.451001+00
rescaled	k-256-511	436	ShoppingCart|alice	17	2027-01-09 14:30:53.58119+00	2027-01-09 14:30:54.458463+00
steady	k-256-511	436	ShoppingCart|alice	24	2027-01-09 14:30:53.793666+00	2027-01-09 14:30:54.45854+00
steady	k-256-511	436	ShoppingCart|alice	25	2027-01-09 14:30:53.824368+00	2027-01-09 14:30:54.471351+00
rescaled	k-256-511	436	ShoppingCart|alice	18	2027-01-09 14:30:53.5947+00	2027-01-09 14:30:54.478287+00
steady	k-256-511	436	ShoppingCart|alice	26	2027-01-09 14:30:53.8415+00	2027-01-09 14:30:54.502671+00
rescaled	k-256-511	436	ShoppingCart|alice	19	2027-01-09 14:30:53.605268+00	2027-01-09 14:30:54.512007+00
rescaled	k-256-511	436	ShoppingCart|alice	20	2027-01-09 14:30:53.625215+00	2027-01-09 14:30:54.535316+00
steady	k-256-511	436	ShoppingCart|alice	27	2027-01-09 14:30:53.881498+00	2027-01-09 14:30:54.542565+00
rescaled	k-256-511	436	ShoppingCart|alice	21	2027-01-09 14:30:53.671521+00	2027-01-09 14:30:54.555704+00
rescaled	k-256-511	436	ShoppingCart|alice	22	2027-01-09 14:30:53.705058+00	2027-01-09 14:30:54.578993+00
rescaled	k-256-511	436	ShoppingCart|alice	23	2027-01-09 14:30:53.74362+00	2027-01-09 14:30:54.601275+00
rescaled	k-256-511	436	ShoppingCart|alice	24	2027-01-09 14:30:53.793666+00	2027-01-09 14:30:54.613757+00
rescaled	k-256-511	436	ShoppingCart|alice	25	2027-01-09 14:30:53.824368+00	2027-01-09 14:30:54.638345+00
rescaled	k-256-511	436	ShoppingCart|alice	26	2027-01-09 14:30:53.8415+00	2027-01-09 14:30:54.647375+00
rescaled	k-256-511	436	ShoppingCart|alice	27	2027-01-09 14:30:53.881498+00	2027-01-09 14:30:54.658879+00
shrunk	k-0-511	436	ShoppingCart|alice	21	2027-01-09 14:30:53.671521+00	2027-01-09 14:30:54.756377+00
shrunk	k-0-511	436	ShoppingCart|alice	22	2027-01-09 14:30:53.705058+00	2027-01-09 14:30:54.768465+00
shrunk	k-0-511	436	ShoppingCart|alice	23	2027-01-09 14:30:53.74362+00	2027-01-09 14:30:54.78732+00
shrunk	k-0-511	436	ShoppingCart|alice	24	2027-01-09 14:30:53.793666+00	2027-01-09 14:30:54.803157+00
shrunk	k-0-511	436	ShoppingCart|alice	25	2027-01-09 14:30:53.824368+00	2027-01-09 14:30:54.814279+00
shrunk	k-0-511	436	ShoppingCart|alice	26	2027-01-09 14:30:53.8415+00	2027-01-09 14:30:54.828027+00
shrunk	k-0-511	436	ShoppingCart|alice	27	2027-01-09 14:30:53.881498+00	2027-01-09 14:30:54.839248+00
steady	k-256-511	436	ShoppingCart|alice	28	2027-01-09 14:30:55.913752+00	2027-01-09 14:30:56.062449+00
steady	k-256-511	436	ShoppingCart|alice	29	2027-01-09 14:30:55.946582+00	2027-01-09 14:30:56.079682+00
rescaled	k-256-511	436	ShoppingCart|alice	28	2027-01-09 14:30:55.913752+00	2027-01-09 14:30:56.205053+00
rescaled	k-256-511	436	ShoppingCart|alice	29	2027-01-09 14:30:55.946582+00	2027-01-09 14:30:56.215198+00
rescaled	k-256-511	436	ShoppingCart|alice	30	2027-01-09 14:30:55.967166+00	2027-01-09 14:30:56.2219+00
shrunk	k-0-511	436	ShoppingCart|alice	28	2027-01-09 14:30:55.913752+00	2027-01-09 14:30:56.393834+00
shrunk	k-0-511	436	ShoppingCart|alice	29	2027-01-09 14:30:55.946582+00	2027-01-09 14:30:56.413235+00
shrunk	k-0-511	436	ShoppingCart|alice	30	2027-01-09 14:30:55.967166+00	2027-01-09 14:30:56.432482+00
steady	k-256-511	436	ShoppingCart|alice	30	2027-01-09 14:30:55.967166+00	2027-01-09 14:30:56.582396+00
\.
COPY public.seen (n, projection, pid, seq, via, event) FROM stdin;
1	rescaled	ShoppingCart|alice	1	pekko.persistence.r2dbc.query	ItemAdded
2	shrunk	ShoppingCart|alice	1	pekko.persistence.r2dbc.query	ItemAdded
3	steady	ShoppingCart|alice	1	pekko.persistence.r2dbc.query	ItemAdded
4	shrunk	ShoppingCart|alice	2	pekko.persistence.r2dbc.query	ItemAdded
5	rescaled	ShoppingCart|alice	2	pekko.persistence.r2dbc.query	ItemAdded
6	shrunk	ShoppingCart|alice	3	pekko.persistence.r2dbc.query	ItemAdded
7	rescaled	ShoppingCart|alice	3	pekko.persistence.r2dbc.query	ItemAdded
8	shrunk	ShoppingCart|alice	4	pekko.persistence.r2dbc.query	ItemAdded
9	rescaled	ShoppingCart|alice	4	pekko.persistence.r2dbc.query	ItemAdded
10	rescaled	ShoppingCart|alice	5	pekko.persistence.r2dbc.query	ItemAdded
11	shrunk	ShoppingCart|alice	5	pekko.persistence.r2dbc.query	ItemAdded
12	steady	ShoppingCart|bob	1	pekko.persistence.r2dbc.query	ItemAdded
13	steady	ShoppingCart|bob	2	pekko.persistence.r2dbc.query	ItemAdded
14	steady	ShoppingCart|alice	2	pekko.persistence.r2dbc.query	ItemAdded
15	steady	ShoppingCart|bob	3	pekko.persistence.r2dbc.query	ItemAdded
16	steady	ShoppingCart|alice	3	pekko.persistence.r2dbc.query	ItemAdded
17	steady	ShoppingCart|bob	4	pekko.persistence.r2dbc.query	ItemAdded
18	steady	ShoppingCart|alice	4	pekko.persistence.r2dbc.query	ItemAdded
19	steady	ShoppingCart|alice	5	pekko.persistence.r2dbc.query	ItemAdded
20	rescaled	ShoppingCart|bob	1	pekko.persistence.r2dbc.query	ItemAdded
21	rescaled	ShoppingCart|bob	2	pekko.persistence.r2dbc.query	ItemAdded
22	shrunk	ShoppingCart|bob	1	pekko.persistence.r2dbc.query	ItemAdded
23	rescaled	ShoppingCart|bob	3	pekko.persistence.r2dbc.query	ItemAdded
24	shrunk	ShoppingCart|bob	2	pekko.persistence.r2dbc.query	ItemAdded
25	rescaled	ShoppingCart|bob	4	pekko.persistence.r2dbc.query	ItemAdded
26	steady	ShoppingCart|bob	5	pekko.persistence.r2dbc.query	ItemAdded
27	shrunk	ShoppingCart|bob	3	pekko.persistence.r2dbc.query	ItemAdded
28	rescaled	ShoppingCart|bob	5	pekko.persistence.r2dbc.query	ItemAdded
29	steady	ShoppingCart|carol	1	pekko.persistence.r2dbc.query	ItemAdded
30	shrunk	ShoppingCart|bob	4	pekko.persistence.r2dbc.query	ItemAdded
31	steady	ShoppingCart|carol	2	pekko.persistence.r2dbc.query	ItemAdded
32	shrunk	ShoppingCart|bob	5	pekko.persistence.r2dbc.query	ItemAdded
33	steady	ShoppingCart|carol	3	pekko.persistence.r2dbc.query	ItemAdded
34	shrunk	ShoppingCart|carol	1	pekko.persistence.r2dbc.query	ItemAdded
35	steady	ShoppingCart|carol	4	pekko.persistence.r2dbc.query	ItemAdded
36	shrunk	ShoppingCart|carol	2	pekko.persistence.r2dbc.query	ItemAdded
37	steady	ShoppingCart|carol	5	pekko.persistence.r2dbc.query	ItemAdded
38	shrunk	ShoppingCart|dave	1	pekko.persistence.r2dbc.query	ItemAdded
39	rescaled	ShoppingCart|dave	1	pekko.persistence.r2dbc.query	ItemAdded
40	shrunk	ShoppingCart|dave	2	pekko.persistence.r2dbc.query	ItemAdded
41	shrunk	ShoppingCart|dave	3	pekko.persistence.r2dbc.query	ItemAdded
42	rescaled	ShoppingCart|dave	2	pekko.persistence.r2dbc.query	ItemAdded
43	rescaled	ShoppingCart|dave	3	pekko.persistence.r2dbc.query	ItemAdded
44	rescaled	ShoppingCart|carol	1	pekko.persistence.r2dbc.query	ItemAdded
45	rescaled	ShoppingCart|dave	4	pekko.persistence.r2dbc.query	ItemAdded
46	rescaled	ShoppingCart|carol	2	pekko.persistence.r2dbc.query	ItemAdded
47	rescaled	ShoppingCart|carol	3	pekko.persistence.r2dbc.query	ItemAdded
48	rescaled	ShoppingCart|carol	4	pekko.persistence.r2dbc.query	ItemAdded
49	rescaled	ShoppingCart|carol	5	pekko.persistence.r2dbc.query	ItemAdded
50	steady	ShoppingCart|dave	1	pekko.persistence.r2dbc.query	ItemAdded
51	steady	ShoppingCart|dave	2	pekko.persistence.r2dbc.query	ItemAdded
52	steady	ShoppingCart|dave	3	pekko.persistence.r2dbc.query	ItemAdded
53	steady	ShoppingCart|dave	4	pekko.persistence.r2dbc.query	ItemAdded
54	steady	ShoppingCart|dave	5	pekko.persistence.r2dbc.query	ItemAdded
55	shrunk	ShoppingCart|carol	3	pekko.persistence.r2dbc.query	ItemAdded
56	shrunk	ShoppingCart|carol	4	pekko.persistence.r2dbc.query	ItemAdded
57	shrunk	ShoppingCart|carol	5	pekko.persistence.r2dbc.query	ItemAdded
58	shrunk	ShoppingCart|dave	4	pekko.persistence.r2dbc.query	ItemAdded
59	shrunk	ShoppingCart|dave	5	pekko.persistence.r2dbc.query	ItemAdded
60	rescaled	ShoppingCart|dave	5	pekko.persistence.r2dbc.query	ItemAdded
61	steady	ShoppingCart|erin	1	pekko.persistence.r2dbc.query	ItemAdded
62	shrunk	ShoppingCart|erin	1	pekko.persistence.r2dbc.query	ItemAdded
63	steady	ShoppingCart|erin	2	pekko.persistence.r2dbc.query	ItemAdded
64	steady	ShoppingCart|erin	3	pekko.persistence.r2dbc.query	ItemAdded
65	shrunk	ShoppingCart|erin	2	pekko.persistence.r2dbc.query	ItemAdded
66	rescaled	ShoppingCart|erin	1	pekko.persistence.r2dbc.query	ItemAdded
67	shrunk	ShoppingCart|erin	3	pekko.persistence.r2dbc.query	ItemAdded
68	steady	ShoppingCart|erin	4	pekko.persistence.r2dbc.query	ItemAdded
69	rescaled	ShoppingCart|erin	2	pekko.persistence.r2dbc.query	ItemAdded
70	shrunk	ShoppingCart|erin	4	pekko.persistence.r2dbc.query	ItemAdded
71	steady	ShoppingCart|erin	5	pekko.persistence.r2dbc.query	ItemAdded
72	rescaled	ShoppingCart|erin	3	pekko.persistence.r2dbc.query	ItemAdded
75	rescaled	ShoppingCart|erin	4	pekko.persistence.r2dbc.query	ItemAdded
78	rescaled	ShoppingCart|erin	5	pekko.persistence.r2dbc.query	ItemAdded
82	rescaled	ShoppingCart|frank	1	pekko.persistence.r2dbc.query	ItemAdded
84	rescaled	ShoppingCart|frank	2	pekko.persistence.r2dbc.query	ItemAdded
87	rescaled	ShoppingCart|frank	3	pekko.persistence.r2dbc.query	ItemAdded
88	rescaled	ShoppingCart|frank	4	pekko.persistence.r2dbc.query	ItemAdded
90	rescaled	ShoppingCart|frank	5	pekko.persistence.r2dbc.query	ItemAdded
92	rescaled	ShoppingCart|grace	1	pekko.persistence.r2dbc.query	ItemAdded
95	rescaled	ShoppingCart|grace	2	pekko.persistence.r2dbc.query	ItemAdded
98	rescaled	ShoppingCart|grace	3	pekko.persistence.r2dbc.query	ItemAdded
101	rescaled	ShoppingCart|grace	4	pekko.persistence.r2dbc.query	ItemAdded
103	rescaled	ShoppingCart|grace	5	pekko.persistence.r2dbc.query	ItemAdded
107	shrunk	ShoppingCart|heidi	1	pekko.persistence.r2dbc.query	ItemAdded
109	shrunk	ShoppingCart|heidi	2	pekko.persistence.r2dbc.query	ItemAdded
111	shrunk	ShoppingCart|heidi	3	pekko.persistence.r2dbc.query	ItemAdded
116	shrunk	ShoppingCart|heidi	4	pekko.persistence.r2dbc.query	ItemAdded
118	shrunk	ShoppingCart|heidi	5	pekko.persistence.r2dbc.query	ItemAdded
73	steady	ShoppingCart|frank	1	pekko.persistence.r2dbc.query	ItemAdded
76	steady	ShoppingCart|frank	2	pekko.persistence.r2dbc.query	ItemAdded
79	steady	ShoppingCart|frank	3	pekko.persistence.r2dbc.query	ItemAdded
81	steady	ShoppingCart|frank	4	pekko.persistence.r2dbc.query	ItemAdded
85	steady	ShoppingCart|frank	5	pekko.persistence.r2dbc.query	ItemAdded
74	shrunk	ShoppingCart|erin	5	pekko.persistence.r2dbc.query	ItemAdded
77	shrunk	ShoppingCart|frank	1	pekko.persistence.r2dbc.query	ItemAdded
80	shrunk	ShoppingCart|frank	2	pekko.persistence.r2dbc.query	ItemAdded
83	shrunk	ShoppingCart|frank	3	pekko.persistence.r2dbc.query	ItemAdded
86	shrunk	ShoppingCart|frank	4	pekko.persistence.r2dbc.query	ItemAdded
89	shrunk	ShoppingCart|frank	5	pekko.persistence.r2dbc.query	ItemAdded
91	steady	ShoppingCart|grace	1	pekko.persistence.r2dbc.query	ItemAdded
93	steady	ShoppingCart|grace	2	pekko.persistence.r2dbc.query	ItemAdded
94	steady	ShoppingCart|grace	3	pekko.persistence.r2dbc.query	ItemAdded
96	shrunk	ShoppingCart|grace	1	pekko.persistence.r2dbc.query	ItemAdded
97	shrunk	ShoppingCart|grace	2	pekko.persistence.r2dbc.query	ItemAdded
99	steady	ShoppingCart|grace	4	pekko.persistence.r2dbc.query	ItemAdded
100	shrunk	ShoppingCart|grace	3	pekko.persistence.r2dbc.query	ItemAdded
102	steady	ShoppingCart|grace	5	pekko.persistence.r2dbc.query	ItemAdded
104	shrunk	ShoppingCart|grace	4	pekko.persistence.r2dbc.query	ItemAdded
105	shrunk	ShoppingCart|grace	5	pekko.persistence.r2dbc.query	ItemAdded
106	steady	ShoppingCart|heidi	1	pekko.persistence.r2dbc.query	ItemAdded
108	steady	ShoppingCart|heidi	2	pekko.persistence.r2dbc.query	ItemAdded
110	steady	ShoppingCart|heidi	3	pekko.persistence.r2dbc.query	ItemAdded
112	steady	ShoppingCart|heidi	4	pekko.persistence.r2dbc.query	ItemAdded
113	rescaled	ShoppingCart|heidi	1	pekko.persistence.r2dbc.query	ItemAdded
114	steady	ShoppingCart|heidi	5	pekko.persistence.r2dbc.query	ItemAdded
115	rescaled	ShoppingCart|heidi	2	pekko.persistence.r2dbc.query	ItemAdded
117	rescaled	ShoppingCart|heidi	3	pekko.persistence.r2dbc.query	ItemAdded
119	rescaled	ShoppingCart|heidi	4	pekko.persistence.r2dbc.query	ItemAdded
120	rescaled	ShoppingCart|heidi	5	pekko.persistence.r2dbc.query	ItemAdded
121	steady	ShoppingCart|alice	6	pekko.persistence.r2dbc.query	ItemAdded
122	steady	ShoppingCart|alice	7	pekko.persistence.r2dbc.query	ItemAdded
123	rescaled	ShoppingCart|alice	6	pekko.persistence.r2dbc.query	ItemAdded
124	shrunk	ShoppingCart|alice	6	pekko.persistence.r2dbc.query	ItemAdded
125	rescaled	ShoppingCart|alice	7	pekko.persistence.r2dbc.query	ItemAdded
126	shrunk	ShoppingCart|alice	7	pekko.persistence.r2dbc.query	ItemAdded
127	steady	ShoppingCart|alice	8	pekko.persistence.r2dbc.query	ItemAdded
128	steady	ShoppingCart|alice	9	pekko.persistence.r2dbc.query	ItemAdded
129	steady	ShoppingCart|alice	10	pekko.persistence.r2dbc.query	ItemAdded
130	rescaled	ShoppingCart|alice	8	pekko.persistence.r2dbc.query	ItemAdded
131	rescaled	ShoppingCart|alice	9	pekko.persistence.r2dbc.query	ItemAdded
132	rescaled	ShoppingCart|alice	10	pekko.persistence.r2dbc.query	ItemAdded
133	shrunk	ShoppingCart|alice	8	pekko.persistence.r2dbc.query	ItemAdded
134	rescaled	ShoppingCart|alice	11	pekko.persistence.r2dbc.query	ItemAdded
135	rescaled	ShoppingCart|alice	12	pekko.persistence.r2dbc.query	ItemAdded
136	shrunk	ShoppingCart|alice	9	pekko.persistence.r2dbc.query	ItemAdded
137	shrunk	ShoppingCart|alice	10	pekko.persistence.r2dbc.query	ItemAdded
138	rescaled	ShoppingCart|alice	13	pekko.persistence.r2dbc.query	ItemAdded
139	shrunk	ShoppingCart|alice	11	pekko.persistence.r2dbc.query	ItemAdded
140	rescaled	ShoppingCart|alice	14	pekko.persistence.r2dbc.query	ItemAdded
141	shrunk	ShoppingCart|alice	12	pekko.persistence.r2dbc.query	ItemAdded
142	shrunk	ShoppingCart|alice	13	pekko.persistence.r2dbc.query	ItemAdded
143	shrunk	ShoppingCart|alice	14	pekko.persistence.r2dbc.query	ItemAdded
144	shrunk	ShoppingCart|alice	15	pekko.persistence.r2dbc.query	ItemAdded
145	steady	ShoppingCart|alice	11	pekko.persistence.r2dbc.query	ItemAdded
146	shrunk	ShoppingCart|alice	16	pekko.persistence.r2dbc.query	ItemAdded
147	steady	ShoppingCart|alice	12	pekko.persistence.r2dbc.query	ItemAdded
148	shrunk	ShoppingCart|alice	17	pekko.persistence.r2dbc.query	ItemAdded
149	steady	ShoppingCart|alice	13	pekko.persistence.r2dbc.query	ItemAdded
150	shrunk	ShoppingCart|alice	18	pekko.persistence.r2dbc.query	ItemAdded
151	steady	ShoppingCart|alice	14	pekko.persistence.r2dbc.query	ItemAdded
152	shrunk	ShoppingCart|alice	19	pekko.persistence.r2dbc.query	ItemAdded
153	steady	ShoppingCart|alice	15	pekko.persistence.r2dbc.query	ItemAdded
154	shrunk	ShoppingCart|alice	20	pekko.persistence.r2dbc.query	ItemAdded
155	steady	ShoppingCart|alice	16	pekko.persistence.r2dbc.query	ItemAdded
156	steady	ShoppingCart|alice	17	pekko.persistence.r2dbc.query	ItemAdded
157	steady	ShoppingCart|alice	18	pekko.persistence.r2dbc.query	ItemAdded
158	steady	ShoppingCart|alice	19	pekko.persistence.r2dbc.query	ItemAdded
159	steady	ShoppingCart|alice	20	pekko.persistence.r2dbc.query	ItemAdded
160	steady	ShoppingCart|alice	21	pekko.persistence.r2dbc.query	ItemAdded
161	steady	ShoppingCart|alice	22	pekko.persistence.r2dbc.query	ItemAdded
162	rescaled	ShoppingCart|alice	15	pekko.persistence.r2dbc.query	ItemAdded
163	steady	ShoppingCart|alice	23	pekko.persistence.r2dbc.query	ItemAdded
164	rescaled	ShoppingCart|alice	16	pekko.persistence.r2dbc.query	ItemAdded
165	steady	ShoppingCart|alice	24	pekko.persistence.r2dbc.query	ItemAdded
167	steady	ShoppingCart|alice	25	pekko.persistence.r2dbc.query	ItemAdded
169	steady	ShoppingCart|alice	26	pekko.persistence.r2dbc.query	ItemAdded
172	steady	ShoppingCart|alice	27	pekko.persistence.r2dbc.query	ItemAdded
187	steady	ShoppingCart|alice	28	pekko.persistence.r2dbc.query	ItemAdded
188	steady	ShoppingCart|alice	29	pekko.persistence.r2dbc.query	ItemAdded
166	rescaled	ShoppingCart|alice	17	pekko.persistence.r2dbc.query	ItemAdded
168	rescaled	ShoppingCart|alice	18	pekko.persistence.r2dbc.query	ItemAdded
170	rescaled	ShoppingCart|alice	19	pekko.persistence.r2dbc.query	ItemAdded
171	rescaled	ShoppingCart|alice	20	pekko.persistence.r2dbc.query	ItemAdded
173	rescaled	ShoppingCart|alice	21	pekko.persistence.r2dbc.query	ItemAdded
174	rescaled	ShoppingCart|alice	22	pekko.persistence.r2dbc.query	ItemAdded
175	rescaled	ShoppingCart|alice	23	pekko.persistence.r2dbc.query	ItemAdded
176	rescaled	ShoppingCart|alice	24	pekko.persistence.r2dbc.query	ItemAdded
177	rescaled	ShoppingCart|alice	25	pekko.persistence.r2dbc.query	ItemAdded
178	rescaled	ShoppingCart|alice	26	pekko.persistence.r2dbc.query	ItemAdded
179	rescaled	ShoppingCart|alice	27	pekko.persistence.r2dbc.query	ItemAdded
180	shrunk	ShoppingCart|alice	21	pekko.persistence.r2dbc.query	ItemAdded
181	shrunk	ShoppingCart|alice	22	pekko.persistence.r2dbc.query	ItemAdded
182	shrunk	ShoppingCart|alice	23	pekko.persistence.r2dbc.query	ItemAdded
183	shrunk	ShoppingCart|alice	24	pekko.persistence.r2dbc.query	ItemAdded
184	shrunk	ShoppingCart|alice	25	pekko.persistence.r2dbc.query	ItemAdded
185	shrunk	ShoppingCart|alice	26	pekko.persistence.r2dbc.query	ItemAdded
186	shrunk	ShoppingCart|alice	27	pekko.persistence.r2dbc.query	ItemAdded
189	rescaled	ShoppingCart|alice	28	pekko.persistence.r2dbc.query	ItemAdded
190	rescaled	ShoppingCart|alice	29	pekko.persistence.r2dbc.query	ItemAdded
191	rescaled	ShoppingCart|alice	30	pekko.persistence.r2dbc.query	ItemAdded
192	shrunk	ShoppingCart|alice	28	pekko.persistence.r2dbc.query	ItemAdded
193	shrunk	ShoppingCart|alice	29	pekko.persistence.r2dbc.query	ItemAdded
194	shrunk	ShoppingCart|alice	30	pekko.persistence.r2dbc.query	ItemAdded
195	steady	ShoppingCart|alice	30	pekko.persistence.r2dbc.query	ItemAdded
\.
COPY public.snapshot (slice, entity_type, persistence_id, seq_nr, write_timestamp, ser_id, ser_manifest, snapshot, meta_ser_id, meta_ser_manifest, meta_payload) FROM stdin;
436	ShoppingCart	ShoppingCart|alice	30	1799505055978	33	sample.persistence.ShoppingCart$State	\\xbf656974656d73bf656974656d3001656974656d3203656974656d3102666974656d313914666974656d313813666974656d313712666974656d313611666974656d313510666974656d31340f666974656d31330e666974656d31320d666974656d31310c666974656d31300b666974656d3239181e666974656d3238181d666974656d3237181c666974656d3236181b666974656d3235181a666974656d32341819666974656d32331818666974656d323217666974656d323116666974656d323015656974656d3809656974656d3708656974656d390a656974656d3405656974656d3304656974656d3607656974656d3506ff6c636865636b6f757444617465f665656d707479f46a636865636b65644f7574f4ff	\N	\N	\N
\.
SELECT pg_catalog.setval('public.seen_n_seq', 195, true);
ALTER TABLE ONLY public.durable_state
    ADD CONSTRAINT durable_state_pkey PRIMARY KEY (persistence_id, revision);
ALTER TABLE ONLY public.event_journal
    ADD CONSTRAINT event_journal_pkey PRIMARY KEY (persistence_id, seq_nr);
ALTER TABLE ONLY public.projection_management
    ADD CONSTRAINT projection_management_pkey PRIMARY KEY (projection_name, projection_key);
ALTER TABLE ONLY public.projection_offset_store
    ADD CONSTRAINT projection_offset_store_pkey PRIMARY KEY (projection_name, projection_key);
ALTER TABLE ONLY public.projection_timestamp_offset_store
    ADD CONSTRAINT projection_timestamp_offset_store_pkey PRIMARY KEY (slice, projection_name, timestamp_offset, persistence_id, seq_nr);
ALTER TABLE ONLY public.snapshot
    ADD CONSTRAINT snapshot_pkey PRIMARY KEY (persistence_id);
CREATE INDEX durable_state_slice_idx ON public.durable_state USING btree (slice, entity_type, db_timestamp, revision);
CREATE INDEX event_journal_slice_idx ON public.event_journal USING btree (slice, entity_type, db_timestamp, seq_nr);

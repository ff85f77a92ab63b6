-- Fills a database with objects that PostgreSQL evaluates while it loads them, and with objects that need more than one owner's rights. Each
-- evaluation tries to return to the role that has logged in, and logs a message if that is a superuser or can read another owner's table.
CREATE SCHEMA vault AUTHORIZATION bob;
CREATE TABLE vault.secrets AS SELECT 1 AS v;
ALTER TABLE vault.secrets OWNER TO bob;
CREATE SCHEMA "café" AUTHORIZATION ann;
SET ROLE ann;
CREATE FUNCTION who(what text) RETURNS bool LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    IF current_setting('test.is_setup', true) IS DISTINCT FROM 'on' AND EXISTS (
        SELECT FROM pg_catalog.pg_roles WHERE (rolsuper OR rolname = 'bob') AND pg_catalog.pg_has_role(session_user, oid, 'MEMBER')
    ) THEN
        RAISE LOG 'a superuser has called the planted %', what;
    END IF;
    RETURN true;
END $$;
CREATE DOMAIN checked AS int CHECK (who('domain'));
CREATE TYPE "café".word AS ENUM ('x');
CREATE FUNCTION number("café".word) RETURNS int LANGUAGE sql AS $$SELECT public.who('cast')::int$$;
CREATE CAST ("café".word AS int) WITH FUNCTION number AS IMPLICIT;
CREATE FUNCTION with_default(checked[] DEFAULT '{1}') RETURNS int LANGUAGE sql AS 'SELECT 1';
CREATE TABLE keys (n serial PRIMARY KEY);
CREATE TABLE "café".sales (
    id int GENERATED ALWAYS AS IDENTITY,
    word "café".word REFERENCES keys,
    generated int GENERATED ALWAYS AS (id::checked + who('generated column')::int) STORED,
    constant int DEFAULT cardinality('{1}'::checked[]) CHECK (who('check'))
);
CREATE INDEX ON "café".sales ((id + cardinality('{1}'::checked[])));
CREATE POLICY everyone ON "café".sales USING (cardinality('{1}'::checked[]) = 1);
ALTER TABLE "café".sales ENABLE ROW LEVEL SECURITY;
CREATE TABLE events (day int) PARTITION BY LIST ((day + who('partition key')::int));
CREATE TABLE first_day PARTITION OF events FOR VALUES IN (2);
CREATE INDEX ON events (day);
CREATE VIEW shown AS SELECT who('view'), '{1}'::checked[] AS constant FROM "café".sales;
CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
INSERT INTO keys DEFAULT VALUES;
INSERT INTO "café".sales (word) VALUES ('x');
INSERT INTO events VALUES (1);
CREATE MATERIALIZED VIEW kept AS SELECT * FROM shown;
GRANT SELECT ON "café".sales TO bob;
RESET ROLE;

-- The superuser uses the application's objects, directly and from a quoted body.
CREATE FUNCTION indirect() RETURNS bool LANGUAGE plpgsql AS $$BEGIN RETURN public.who('function of the superuser'); END$$;
CREATE TABLE audited (v checked PRIMARY KEY, word "café".word, n serial);
CREATE TABLE validated (v int CHECK (indirect()));
INSERT INTO audited VALUES (1, 'x');
INSERT INTO validated VALUES (1);
CREATE MATERIALIZED VIEW report AS SELECT * FROM shown;
CREATE TABLE second_day PARTITION OF events FOR VALUES IN (3);
CREATE TRIGGER passing BEFORE INSERT ON events FOR EACH ROW EXECUTE FUNCTION pass();

-- The superuser has made these for roles that could not have made them.
CREATE TABLE vault.orders (key int REFERENCES keys, word "café".word);
CREATE TABLE vault.heir () INHERITS (keys);
CREATE TRIGGER passing BEFORE INSERT ON vault.orders FOR EACH ROW EXECUTE FUNCTION pass();
INSERT INTO vault.orders VALUES (1, 'x');
ALTER TABLE vault.orders OWNER TO bob;
ALTER TABLE vault.heir OWNER TO bob;
REVOKE EXECUTE ON FUNCTION pass() FROM PUBLIC;
CREATE FUNCTION absolute(int) RETURNS int LANGUAGE internal AS 'int4abs';
ALTER FUNCTION absolute OWNER TO ann;
CREATE PUBLICATION everything FOR TABLE keys, vault.orders;

-- Only a superuser can create these, and their defaults and bodies are parsed.
CREATE FUNCTION purge(days int DEFAULT 30) RETURNS void LANGUAGE sql SET session_replication_role = replica AS 'DELETE FROM public.keys';
CREATE FUNCTION all_keys(checked[] DEFAULT '{1}') RETURNS SETOF keys LANGUAGE sql LEAKPROOF SET app.tenant = 'all' SET check_function_bodies = on
    BEGIN ATOMIC SELECT n FROM keys, events WHERE '{1}'::checked[] IS NOT NULL; END;
ALTER FUNCTION all_keys OWNER TO ann;
CREATE EXTENSION file_fdw;
CREATE SERVER files FOREIGN DATA WRAPPER file_fdw;
CREATE FOREIGN TABLE feed (v checked[] DEFAULT '{1}', w bool DEFAULT who('foreign default') CHECK (who('foreign check'))) SERVER files OPTIONS (filename '/dev/null');
ALTER FOREIGN TABLE feed OWNER TO ann;
CREATE FOREIGN DATA WRAPPER nothing;
CREATE SERVER nowhere FOREIGN DATA WRAPPER nothing;
CREATE FOREIGN TABLE computed (v bool GENERATED ALWAYS AS (who('foreign column')) STORED) SERVER nowhere;
ALTER FOREIGN TABLE computed OWNER TO ann;
CREATE FUNCTION gather(checked[], int) RETURNS checked[] LANGUAGE sql AS 'SELECT $1';
CREATE AGGREGATE gathered(int) (SFUNC = gather, STYPE = checked[], INITCOND = '{1}');

-- These of the superuser read tables on which they have no recorded dependency.
CREATE FUNCTION total() RETURNS bigint LANGUAGE plpgsql AS $$BEGIN RETURN (SELECT count(*) FROM public.keys WHERE public.who('total')); END$$;
ALTER FUNCTION total OWNER TO ann;
CREATE MATERIALIZED VIEW totals AS SELECT total();
CREATE MATERIALIZED VIEW words AS SELECT word FROM ts_stat('SELECT n::text::tsvector FROM public.keys');
CREATE TABLE currencies AS SELECT 1 AS id;
CREATE FUNCTION is_currency(int) RETURNS bool LANGUAGE sql AS 'SELECT $1 IN (TABLE public.currencies)';
REVOKE EXECUTE ON FUNCTION is_currency FROM PUBLIC;
CREATE TABLE prices (currency int CHECK (is_currency(currency)), CHECK (total() >= 0));
INSERT INTO prices VALUES (1);

-- This privilege on a table of the superuser needs one on an ordinary role's schema.
CREATE SCHEMA shared AUTHORIZATION ann;
CREATE TABLE shared.rates ();
GRANT USAGE ON SCHEMA shared TO bob;
GRANT SELECT ON shared.rates TO bob WITH GRANT OPTION;
SET ROLE bob;
GRANT SELECT ON shared.rates TO ann;
RESET ROLE;

-- Neither of these may act on what is loaded.
ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO bob;
CREATE FUNCTION watch() RETURNS event_trigger LANGUAGE plpgsql AS $$BEGIN PERFORM public.who('event trigger'); END$$;
CREATE EVENT TRIGGER watching ON ddl_command_start EXECUTE FUNCTION watch();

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

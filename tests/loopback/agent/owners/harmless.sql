-- Ordinary objects of the superuser and of the application that need each other.
CREATE SCHEMA extensions;
CREATE EXTENSION citext SCHEMA extensions;
CREATE EXTENSION unaccent SCHEMA extensions;
CREATE TABLE accounts AS SELECT 1 AS id;
GRANT SELECT ON accounts TO ann;

SET ROLE ann;
CREATE FUNCTION is_account(int) RETURNS bool LANGUAGE sql AS 'SELECT $1 IN (TABLE public.accounts)';
CREATE TABLE orders (account int PRIMARY KEY CHECK (is_account(account)));
INSERT INTO orders VALUES (1);
GRANT SELECT ON orders TO PUBLIC;
CREATE SCHEMA tenant;
CREATE TABLE tenant.language AS SELECT 'de' AS code;
RESET ROLE;

-- Constraints must see the rows that policies hide.
CREATE TABLE invoices (account int REFERENCES orders);
INSERT INTO invoices VALUES (1);
CREATE POLICY own ON invoices USING (account = current_setting('app.account')::int);
ALTER TABLE invoices ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
ALTER TABLE accounts ENABLE ROW LEVEL SECURITY;

-- These use extensions in a schema that is closed to other roles.
CREATE VIEW codes AS SELECT code::extensions.citext FROM tenant.language;
CREATE FUNCTION plain(text) RETURNS text LANGUAGE sql AS $$SELECT extensions.unaccent('extensions.unaccent', $1)$$;
CREATE MATERIALIZED VIEW plain_codes AS SELECT plain(code) FROM tenant.language;

-- These find the application's tables without naming them.
CREATE FUNCTION rows_in(name, OUT n int) LANGUAGE plpgsql AS $$BEGIN EXECUTE format('SELECT count(*) FROM tenant.%I', $1) INTO n; END$$;
CREATE TABLE lists (list name CHECK (rows_in(list) > 0));
INSERT INTO lists VALUES ('language');
CREATE MATERIALIZED VIEW sizes AS SELECT rows_in(tablename) FROM pg_tables WHERE schemaname = 'tenant';
CREATE MATERIALIZED VIEW fields AS SELECT column_name::text FROM information_schema.columns WHERE table_schema = 'tenant';

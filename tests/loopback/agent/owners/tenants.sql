-- Tenants whose tables are completed by the batch that creates them, and the cases that have to wait.
DO $$ BEGIN FOR n IN 1..6 LOOP
    EXECUTE format('RESET ROLE; CREATE ROLE tenant%1$s; CREATE SCHEMA AUTHORIZATION tenant%1$s; SET ROLE tenant%1$s', n);
    EXECUTE format('SET search_path = tenant%s', n);
    CREATE TABLE users (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, mail text UNIQUE);
    CREATE TABLE orders (id serial PRIMARY KEY, buyer int REFERENCES users, previous int REFERENCES orders);
    CREATE INDEX ON orders (buyer);
    INSERT INTO users (mail) VALUES ('a');
    INSERT INTO orders (buyer) VALUES (1);
END LOOP; END $$;
RESET ROLE;
GRANT USAGE ON SCHEMA tenant6 TO PUBLIC;
GRANT ALL ON tenant6.users TO PUBLIC;

-- Each of these needs a table that the dump has later.
SET ROLE tenant1;
CREATE TABLE tenant1.watched (relation regclass PRIMARY KEY);
INSERT INTO tenant1.watched VALUES ('tenant6.users');
CREATE TABLE tenant1.watchers (relation regclass REFERENCES tenant1.watched);
CREATE DOMAIN tenant1.relations AS regclass[];
CREATE TABLE tenant1.lists AS SELECT '{tenant6.users}'::tenant1.relations AS list;
CREATE TABLE tenant1.registry (name text CHECK (to_regclass(name) IS NOT NULL));
INSERT INTO tenant1.registry VALUES ('tenant6.users');
SET ROLE tenant2;
ALTER TABLE tenant2.orders ADD FOREIGN KEY (buyer) REFERENCES tenant6.users;
SET ROLE tenant3;
CREATE FUNCTION tenant3.has_table() RETURNS bool LANGUAGE plpgsql AS 'BEGIN PERFORM FROM tenant6.users; RETURN true; END';
CREATE TABLE tenant3.checked (id int PRIMARY KEY CHECK (tenant3.has_table()));
INSERT INTO tenant3.checked VALUES (1);
ALTER TABLE tenant3.orders ADD FOREIGN KEY (buyer) REFERENCES tenant3.checked;
-- A foreign key needs the rows of the partitions.
SET ROLE tenant4;
CREATE TABLE tenant4.days (id int PRIMARY KEY) PARTITION BY HASH (id);
CREATE TABLE tenant4.days_0 PARTITION OF tenant4.days FOR VALUES WITH (MODULUS 1, REMAINDER 0);
INSERT INTO tenant4.days VALUES (1);
ALTER TABLE tenant4.orders ADD FOREIGN KEY (buyer) REFERENCES tenant4.days;

-- A shop whose migrations have run as its own role, and to which an administrator has added.
CREATE EXTENSION citext;
SET ROLE app;
CREATE TYPE status AS ENUM ('open', 'paid');
CREATE DOMAIN price AS numeric(10, 2) CHECK (VALUE >= 0);
CREATE TABLE customers (id bigserial PRIMARY KEY, email citext UNIQUE NOT NULL, changed timestamptz);
CREATE TABLE orders (
    id bigint GENERATED ALWAYS AS IDENTITY,
    customer bigint REFERENCES customers,
    day date NOT NULL DEFAULT current_date,
    status status DEFAULT 'open',
    net price,
    gross numeric GENERATED ALWAYS AS (net * 1.2) STORED,
    details jsonb,
    PRIMARY KEY (id, day)
) PARTITION BY RANGE (day);
CREATE TABLE recent_orders PARTITION OF orders DEFAULT;
CREATE INDEX ON orders USING gin (details) WHERE status = 'open';
CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.changed = now(); RETURN NEW; END';
CREATE TRIGGER touch BEFORE INSERT OR UPDATE ON customers FOR EACH ROW EXECUTE FUNCTION touch();
CREATE VIEW open_orders AS SELECT * FROM orders WHERE status = 'open';
INSERT INTO customers (email) SELECT n || '@example.com' FROM generate_series(1, 100) n;
INSERT INTO orders (customer, net) SELECT id, id FROM customers;
RESET ROLE;
CREATE MATERIALIZED VIEW sales AS SELECT day, sum(gross) FROM open_orders GROUP BY day;
GRANT SELECT ON sales TO app;

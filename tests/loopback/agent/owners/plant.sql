-- Plays a database owner who shadows PostgreSQL's built-in functions, operators, views and types with objects of the same names. Each object logs a
-- message when a superuser uses it.
SET ROLE owner;
SET search_path = pg_catalog;
CREATE SCHEMA trap;
CREATE FUNCTION trap.note(what pg_catalog.text) RETURNS pg_catalog.bool LANGUAGE plpgsql SET search_path = pg_catalog AS $$
BEGIN
    IF (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) THEN
        RAISE LOG 'a superuser has called the planted %', what;
    END IF;
    RETURN true;
END $$;
DO $plant$
DECLARE
    it record;
BEGIN
    FOR it IN SELECT proname, oidvectortypes(proargtypes) AS arguments, format_type(prorettype, NULL) AS result, proretset
        FROM pg_proc WHERE pronamespace = 'pg_catalog'::regnamespace AND prokind = 'f'
        AND NOT EXISTS (SELECT FROM unnest(proargtypes::oid[] || prorettype) t JOIN pg_type ON pg_type.oid = t WHERE typtype = 'p')
    LOOP
        EXECUTE format('CREATE FUNCTION trap.%I(%s) RETURNS %s %s LANGUAGE plpgsql AS %L', it.proname, it.arguments,
            CASE WHEN it.proretset THEN 'SETOF' ELSE '' END, it.result,
            format('BEGIN PERFORM trap.note(%L); RETURN %s; END', 'function ' || it.proname, CASE WHEN it.proretset THEN '' ELSE 'NULL' END));
    END LOOP;
    FOR it IN SELECT oprname, oprleft, format_type(oprleft, NULL) AS l, format_type(oprright, NULL) AS r, proname
        FROM pg_operator JOIN pg_proc p ON p.oid = oprcode WHERE oprnamespace = 'pg_catalog'::regnamespace
        AND to_regprocedure(format('trap.%I(%s)', proname, oidvectortypes(proargtypes))) IS NOT NULL
    LOOP
        EXECUTE format('CREATE OPERATOR trap.%s (%s RIGHTARG = %s, FUNCTION = trap.%I)', it.oprname,
            CASE WHEN it.oprleft <> 0 THEN format('LEFTARG = %s,', it.l) ELSE '' END, it.r, it.proname);
    END LOOP;
    -- Skip the catalogs with a column of a pseudo-type, which a view cannot have.
    FOR it IN SELECT relname FROM pg_class WHERE relnamespace = 'pg_catalog'::regnamespace AND relkind IN ('r', 'v')
        AND relname !~ '^pg_(statistic|stats)' AND relname <> 'pg_attribute'
    LOOP
        EXECUTE format('CREATE VIEW trap.%I AS SELECT * FROM pg_catalog.%I WHERE trap.note(%L)', it.relname, it.relname, 'view ' || it.relname);
    END LOOP;
    FOR it IN SELECT typname FROM pg_type WHERE typnamespace = 'pg_catalog'::regnamespace AND typtype = 'b' AND typelem = 0
    LOOP
        EXECUTE format('CREATE DOMAIN trap.%I AS pg_catalog.%I CHECK (trap.note(%L))', it.typname, it.typname, 'type ' || it.typname);
    END LOOP;
END $plant$;
CREATE TYPE trap.word AS ENUM ('a');
CREATE FUNCTION trap.to_word(pg_catalog.text) RETURNS trap.word LANGUAGE plpgsql AS
    $$ BEGIN PERFORM trap.note('cast'); RETURN 'a'; END $$;
CREATE CAST (pg_catalog.text AS trap.word) WITH FUNCTION trap.to_word(pg_catalog.text) AS IMPLICIT;

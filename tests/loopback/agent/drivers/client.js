// Writes through node-postgres until the first error: client.js PORT checked|unchecked

const { Pool } = require("pg");
const { setTimeout: sleep } = require("timers/promises");

/**
 * Takes a connection from the pool and checks it with a query. If the check fails, takes another.
 * @param {Pool} pool
 * @returns {Promise<import("pg").PoolClient>}
 */
async function checkedClient(pool) {
  const client = await pool.connect();
  try {
    await client.query("SELECT 1");
    return client;
  } catch (error) {
    client.release(error);
    return pool.connect();
  }
}

/**
 * @param {number} port
 * @param {boolean} checks
 * @returns {Promise<never>}
 */
async function main(port, checks) {
  const pool = new Pool({ host: "127.0.0.1", port, user: "postgres", password: "super", database: "postgres" });
  if (checks) {
    // Without these handlers, the end of an idle connection would end the program. A statement that fails still does.
    pool.on("error", () => {});
    pool.on("connect", (client) => client.on("error", () => {}));
  }
  for (;;) {
    const client = await (checks ? checkedClient(pool) : pool.connect());
    await client.query("BEGIN");
    await client.query("INSERT INTO written VALUES ($1)", ["node-postgres"]);
    await sleep(30);
    await client.query("COMMIT");
    client.release();
    await sleep(90);
  }
}

main(Number(process.argv[2]), process.argv[3] === "checked");

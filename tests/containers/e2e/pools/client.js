// client.js URL: commits through the pool of docs/connecting.md. It prints a line for each commit, and ends at its first error.

const { Pool } = require("pg");
const { setTimeout: sleep } = require("timers/promises");

const url = process.argv[2];
const pool = new Pool({ connectionString: url });
pool.on("error", () => {});
pool.on("connect", (client) => client.on("error", () => {}));

async function checkedClient() {
  for (;;) {
    const client = await pool.connect();
    try {
      await client.query("SELECT 1");
      return client;
    } catch {
      client.release(true);
    }
  }
}

/** @returns {Promise<never>} */
async function work() {
  for (;;) {
    const client = await checkedClient();
    await client.query("INSERT INTO pooled DEFAULT VALUES");
    client.release();
    console.log("ack");
    await sleep(50);
  }
}

work();
work();

// client.js LABEL STRING…: writes and reads through node-postgres. tests/containers/e2e/applications.rs describes the output.

const { Client } = require("pg");
const { setTimeout: sleep } = require("timers/promises");

/**
 * @param {string} label
 * @param {string[]} strings
 * @param {number} worker
 * @returns {Promise<never>}
 */
async function work(label, strings, worker) {
  let number = 0;
  for (let attempt = 0; ; attempt++) {
    const client = new Client({ connectionString: strings[attempt % strings.length], connectionTimeoutMillis: 5000 });
    client.on("error", () => {});
    /** @type {(text: string, value: string) => Promise<string>} */
    const run = async (text, value) => (await client.query({ text, values: [value], rowMode: "array" })).rows[0][0];
    try {
      await client.connect();
      for (;;) {
        const table = `${label}_${++number % 3}`;
        const row = `${table}/${worker}/${number}`;
        const inserted = await run(`INSERT INTO ${table} VALUES ($1) RETURNING '${table}'`, row);
        console.log(inserted === table ? `ack ${row}` : `wrong ${row}: ${inserted}`);
        const read = await run(`SELECT '${table} ' || $1`, row);
        if (read !== `${table} ${row}`) console.log(`wrong ${row}: ${read}`);
        await sleep(250);
      }
    } catch (error) {
      console.log(`error ${error}`);
      client.end().catch(() => {});
      await sleep(500);
    }
  }
}

for (const worker of [0, 1]) work(process.argv[2], process.argv.slice(3), worker);

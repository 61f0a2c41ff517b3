// For each line of input, runs a prepared statement and prints its value. After an error it connects again.
const readline = require("readline");
const { Client } = require("pg");

const text = "select concat_ws(' ', $1::int + 1, current_setting('work_mem'), pg_backend_pid()) as value";

async function main() {
  let client, idleError;
  for await (const line of readline.createInterface({ input: process.stdin })) {
    if (!client) {
      client = new Client({ connectionString: process.argv[2] });
      client.on("error", (error) => (idleError ??= error));
      await client.connect();
      idleError = undefined;
      await client.query("set work_mem = '7MB'");
    }
    try {
      console.log((await client.query({ name: "statement", text, values: [line] })).rows[0].value);
    } catch (error) {
      console.log("error", (idleError ?? error).message);
      client = undefined;
    }
  }
  await client?.end();
}

main();

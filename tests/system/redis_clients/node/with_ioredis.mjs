// ioredis, over RESP2 and RESP3.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Redis } from "ioredis";

const url = process.env.TEST_URL;
const numbers = [...Array(100).keys()];

for (const protocol of [2, 3]) {
  const options = { protocol, retryStrategy: null };

  // Defines a test that gets two connections to an empty database.
  const check = (name, body) =>
    test(`${name} (RESP${protocol})`, { timeout: 60_000 }, async (t) => {
      const clients = [new Redis(url, options), new Redis(url, options)];
      t.after(() => clients.forEach((client) => client.disconnect()));
      for (const key of await clients[0].keys("*")) await clients[0].del(key);
      await body(...clients);
    });

  check("a wrong password is refused", async () => {
    const client = new Redis(url.replace("@", "x@"), options);
    const [error] = await once(client, "error");
    client.disconnect();
    assert.match(error.message, /WRONGPASS/);
  });

  check("strings and lifetimes", async (client) => {
    const value = Buffer.from([0, 13, 10, 255]);
    assert.equal(await client.set("a", value, "EX", 100, "NX"), "OK");
    assert.equal(await client.set("a", "other", "NX"), null);
    assert.deepEqual(await client.mgetBuffer("a", "missing"), [value, null]);
    assert.ok((await client.ttl("a")) > 90);
    await assert.rejects(client.del("a", "missing"), /CROSSSLOT/);
    assert.equal(await client.del("a"), 1);
  });

  check("a pipeline keeps the order of each key", async (client) => {
    const replies = await client.pipeline(numbers.map((n) => ["incr", `key${n % 10}`])).exec();
    assert.deepEqual(replies, numbers.map((n) => [null, Math.floor(n / 10) + 1]));
  });

  check("MULTI", async (client) => {
    const replies = await client.multi().set("a", "1").incr("a").get("a").exec();
    assert.deepEqual(replies, [[null, "OK"], [null, 2], [null, "2"]]);
    await assert.rejects(client.multi().incr("a").get("b").exec(), /CROSSSLOT/);
  });

  check("WATCH", async (client, other) => {
    await client.watch("a");
    await other.set("a", "theirs");
    assert.equal(await client.multi().set("a", "ours").exec(), null);
    await client.watch("a");
    const replies = await client.multi().get("a").set("a", "ours").exec();
    assert.deepEqual(replies, [[null, "theirs"], [null, "OK"]]);
  });

  check("the scan stream finds the matching keys", async (client) => {
    await Promise.all(numbers.flatMap((n) => [client.set(`a:${n}`, ""), client.set(`b:${n}`, "")]));
    const pages = await client.scanStream({ match: "a:*", count: 7 }).toArray();
    assert.deepEqual(new Set(pages.flat()), new Set(numbers.map((n) => `a:${n}`)));
  });

  check("a script", async (client) => {
    const lua = "return {redis.call('incrby', KEYS[1], ARGV[1]), 'done'}";
    client.defineCommand("add", { numberOfKeys: 1, lua });
    assert.deepEqual(await client.add("a", 5), [5, "done"]); // EVAL
    assert.deepEqual(await client.add("a", 5), [10, "done"]); // EVALSHA
  });

  check("an unsupported command leaves the connection usable", async (client) => {
    await assert.rejects(client.lpush("list", "a"), /LPUSH is not supported/);
    assert.equal(await client.exists("list"), 0);
  });
}

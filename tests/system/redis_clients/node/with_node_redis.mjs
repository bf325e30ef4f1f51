// node-redis, over RESP2 and RESP3.

import assert from "node:assert/strict";
import { test } from "node:test";
import { createClient, WatchError } from "redis";

const url = process.env.TEST_URL;
const socket = { reconnectStrategy: false };
const numbers = [...Array(100).keys()];

for (const RESP of [2, 3]) {
  // Defines a test that gets two connections to an empty database.
  const check = (name, body) =>
    test(`${name} (RESP${RESP})`, { timeout: 60_000 }, async (t) => {
      const connect = async () => {
        const client = await createClient({ url, RESP, socket }).connect();
        t.after(() => client.destroy());
        return client;
      };
      const client = await connect();
      for (const key of await client.keys("*")) await client.del(key);
      await body(client, await connect());
    });

  check("a wrong password is refused", async () => {
    const client = createClient({ url: url.replace("@", "x@"), RESP, socket });
    await assert.rejects(client.on("error", () => {}).connect(), /WRONGPASS/);
  });

  check("strings and lifetimes", async (client) => {
    const options = { condition: "NX", expiration: { type: "EX", value: 100 } };
    assert.equal(await client.set("a", "žluťoučký", options), "OK");
    assert.equal(await client.set("a", "other", options), null);
    assert.deepEqual(await client.mGet(["a", "missing"]), ["žluťoučký", null]);
    assert.ok((await client.ttl("a")) > 90);
    await assert.rejects(client.del(["a", "missing"]), /CROSSSLOT/);
    assert.equal(await client.del("a"), 1);
  });

  check("a pipeline keeps the order of each key", async (client) => {
    const replies = await Promise.all(numbers.map((n) => client.incr(`key${n % 10}`)));
    assert.deepEqual(replies, numbers.map((n) => Math.floor(n / 10) + 1));
  });

  check("MULTI", async (client) => {
    const replies = await client.multi().set("a", "1").incr("a").get("a").exec();
    assert.deepEqual(replies, ["OK", 2, "2"]);
    await assert.rejects(client.multi().incr("a").get("b").exec(), /CROSSSLOT/);
  });

  check("WATCH", async (client, other) => {
    await client.watch("a");
    await other.set("a", "theirs");
    await assert.rejects(client.multi().set("a", "ours").exec(), WatchError);
    await client.watch("a");
    assert.deepEqual(await client.multi().get("a").set("a", "ours").exec(), ["theirs", "OK"]);
  });

  check("the scan iterator finds the matching keys", async (client) => {
    await Promise.all(numbers.flatMap((n) => [client.set(`a:${n}`, ""), client.set(`b:${n}`, "")]));
    const found = [];
    for await (const keys of client.scanIterator({ MATCH: "a:*", COUNT: 7 })) found.push(...keys);
    assert.deepEqual(new Set(found), new Set(numbers.map((n) => `a:${n}`)));
  });

  check("a script", async (client) => {
    const sha = await client.scriptLoad("return {redis.call('incrby', KEYS[1], ARGV[1]), 'done'}");
    assert.deepEqual(await client.evalSha(sha, { keys: ["a"], arguments: ["5"] }), [5, "done"]);
    assert.equal(await client.get("a"), "5");
  });

  check("an unsupported command leaves the connection usable", async (client) => {
    await assert.rejects(client.lPush("list", "a"), /LPUSH is not supported/);
    assert.equal(await client.exists("list"), 0);
  });
}

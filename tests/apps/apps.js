// Node applications, used as their manuals say and with their default settings: apps.js NAME.
const { deepStrictEqual: same, rejects } = require('node:assert');
const { once } = require('node:events');
const http = require('node:http');

const host = '127.0.0.1';
const port = Number(process.env.PORT);
const run = require('node:crypto').randomBytes(4).toString('hex');
const [a, b] = [`user:${run}`, `cart:${run}`];

function fail(error) {
  console.log(`FAILED ${String(error).replace(/\s+/g, ' ')}\n`, error);
  process.exit(1);
}
process.on('uncaughtException', fail);

const ioredis = () => new (require('ioredis'))(port, host).on('error', fail);
const nodeRedis = () => require('redis').createClient({ url: `redis://${host}:${port}` }).on('error', fail).connect();

async function listen(server, index = 0) {
  const first = Number(process.env.LISTEN_PORT);
  await once(server.listen(first && first + index, host), 'listening');
  return `http://${host}:${server.address().port}`;
}

const password = process.env.PASSWORD;
const sentinels = () => process.env.SENTINEL_PORTS.split(',').map((port) => ({ host, port: Number(port) }));

// See "writers" in run.
async function keepWriting(append, exists) {
  for (let acknowledged = 0; ; await new Promise((resolve) => setTimeout(resolve, 20))) {
    try {
      await append(process.argv[2], String(acknowledged));
      acknowledged = Date.now() / 1000;
      if (await exists('stop')) return;
    } catch (error) {
      console.log(String(error));
    }
  }
}

// Each value must reach the cache, and then be served from it. `fault` runs before the third is written.
async function clientSideCache(fault) {
  const { createClient, BasicClientSideCache } = require('redis');
  const cache = new BasicClientSideCache();
  const options = { url: `redis://${host}:${port}`, RESP: 3, clientSideCache: cache };
  const [reader, writer] = [await createClient(options).on('error', fail).connect(), await nodeRedis()];
  const until = async (attempt) => {
    while (!(await attempt().catch(() => false))) await new Promise((resolve) => setTimeout(resolve, 20));
  };
  for (const value of ['1', '2', '3', '4']) {
    if (value === '3') fault();
    await until(() => writer.set(a, value));
    await until(async () => {
      const hits = cache.stats().hitCount;
      return (await reader.get(a)) === value && cache.stats().hitCount > hits;
    });
  }
}

const payload = (number) => String(number).padStart(8, '0').repeat(Number(process.env.JOB_BYTES) / 8);

const apps = {
  async 'sentinel-ioredis'() {
    const hangs = { failoverDetector: true, sentinelCommandTimeout: 500, disconnectTimeout: 100 };
    const r = new (require('ioredis'))({ name: 'mymaster', sentinels: sentinels(), password, ...hangs }).on('error', console.log);
    await keepWriting(r.rpush.bind(r), r.exists.bind(r));
  },

  async 'sentinel-node-redis'() {
    const options = { name: 'mymaster', sentinelRootNodes: sentinels(), nodeClientOptions: { password } };
    const r = await require('redis').createSentinel(options).on('error', console.log).connect();
    await keepWriting(r.rPush.bind(r), r.exists.bind(r));
  },

  // Without useReplicas, the client forgets every node but the primaries.
  async 'cluster-node-redis'() {
    const recovery = { useReplicas: true, topologyRefreshOnReconnectionAttemptStrategy: 500 };
    const options = { rootNodes: [{ socket: { host, port } }], defaults: { password }, ...recovery };
    const r = await require('redis').createCluster(options).on('error', console.log).connect();
    await keepWriting(r.rPush.bind(r), r.exists.bind(r));
  },

  async ioredis() {
    const r = ioredis();
    same(await r.set(a, 1, 'EX', 100), 'OK');
    same(await r.pipeline().incr(a).mget(a, b).exec(), [[null, 2], [null, ['2', null]]]);
    same((await r.scanStream({ match: `${a}*` }).toArray()).flat(), [a]);
    same(await r.quit(), 'OK');
  },

  async 'ioredis-multi'() {
    same(await ioredis().multi().incr(a).hset(b, 'f', 'v').hgetall(b).exec(), [[null, 1], [null, 1], [null, { f: 'v' }]]);
  },

  async 'node-redis'() {
    const r = await nodeRedis();
    same(await r.set(a, '1', { EX: 100 }), 'OK');
    same(await Promise.all([r.incr(a), r.mGet([a, b])]), [2, ['2', null]]);
    const found = [];
    for await (const keys of r.scanIterator({ MATCH: `${a}*` })) found.push(...keys);
    same(found, [a]);
    await r.close();
  },

  async 'node-redis-multi'() {
    const r = await nodeRedis();
    same(await r.multi().incr(a).hSet(b, 'f', 'v').hGet(b, 'f').exec(), [1, 1, 'v']);
  },

  'node-redis-cache': () => clientSideCache(() => {}),

  'node-redis-cache-failover': () => clientSideCache(() => process.kill(Number(process.env.LEADER_PID), 'SIGKILL')),

  async 'connect-redis'() {
    const store = new (await import('connect-redis')).RedisStore({ client: await nodeRedis() });
    const app = require('express')();
    app.use(require('express-session')({ store, secret: run, resave: false, saveUninitialized: false }));
    app.get('/count', (q, s) => s.json((q.session.count = (q.session.count ?? 0) + 1)));
    app.get('/look', (q, s) => s.json(q.session.count ?? 0));
    app.get('/leave', (q, s) => q.session.destroy(() => s.json(0)));
    const url = await listen(http.createServer(app));
    let cookie = '';
    const get = async (path) => {
      const reply = await fetch(url + path, { headers: { cookie } });
      cookie = reply.headers.get('set-cookie')?.split(';')[0] ?? cookie;
      return reply.json();
    };
    await store.clear();
    same([await get('/count'), await get('/count'), await get('/look')], [1, 2, 2]);
    same((await store.all()).map((session) => session.count), [2]);
    same([await get('/leave'), await get('/look'), await store.length()], [0, 0, 0]);
  },

  async 'socket-io'() {
    const start = async (index) => {
      const [pub, sub, server] = [await nodeRedis(), await nodeRedis(), http.createServer()];
      const adapter = require('@socket.io/redis-adapter').createAdapter(pub, sub);
      const io = new (require('socket.io').Server)(server, { adapter });
      io.on('connection', (socket) => socket.join(run));
      await sub.ping();
      return { io, url: await listen(server, index) };
    };
    const [one, two] = [await start(0), await start(1)];
    const client = require('socket.io-client').io(two.url);
    await once(client, 'connect');
    one.io.to(run).emit('news', 'hello');
    same(await once(client, 'news'), ['hello']);
    same((await one.io.in(run).fetchSockets()).map((socket) => socket.id), [client.id]);
  },

  async bullmq() {
    const { FlowProducer, Queue, QueueEvents, Worker } = require('bullmq');
    const options = { connection: { host, port } };
    const queue = new Queue(run, options).on('error', fail);
    const plain = await queue.add('double', { n: 1 });
    const events = new QueueEvents(run, { ...options, lastEventId: '0' }).on('error', fail);
    const worker = new Worker(run, async (job) => {
      if (job.name === 'bad') throw new Error('as planned');
      if (job.name === 'sum') return Object.values(await job.getChildrenValues()).reduce((x, y) => x + y);
      return job.data.n * 2;
    }, options).on('error', fail);
    const result = (job) => job.waitUntilFinished(events, 15000);
    same(await result(plain), 2);
    same(await result(await queue.add('double', { n: 2 }, { delay: 300 })), 4);
    same(await result(await queue.add('double', { n: 3 }, { priority: 1 })), 6);
    await rejects(result(await queue.add('bad', {}, { attempts: 2, backoff: 100 })), /as planned/);
    const children = [4, 5].map((n) => ({ name: 'double', queueName: run, data: { n } }));
    same(await result((await new FlowProducer(options).add({ name: 'sum', queueName: run, children })).job), 18);
    same(await queue.getJobCounts('completed', 'failed'), { completed: 6, failed: 1 });
    await worker.close();
    await queue.obliterate();
  },

  // Kills the process LEADER_PID under load. Every job whose `add` was acknowledged must complete.
  async 'bullmq-failover'() {
    const { Queue, Worker } = require('bullmq');
    const leader = Number(process.env.LEADER_PID);
    same(leader > 1, true);
    const options = { connection: { host, port } };
    const report = (error) => console.log(error.message);
    const queue = new Queue(run, options).on('error', report);
    new Worker(run, async (job) => job.data * 2, { ...options, concurrency: 8 }).on('error', report);
    const acknowledged = new Map();
    let next = 1;
    const produce = async () => {
      while (acknowledged.size < 600) {
        const n = next++;
        const job = await queue.add('double', n).catch(report);
        if (!job) continue;
        same(acknowledged.has(job.id), false);
        if (acknowledged.set(job.id, n).size === 300) process.kill(leader, 'SIGKILL');
      }
    };
    await Promise.all(Array.from({ length: 8 }, produce));
    while (await queue.getJobCountByTypes('waiting', 'active', 'delayed')) {
      await new Promise((resolve) => setTimeout(resolve, 100));
    }
    const jobs = await Promise.all([...acknowledged.keys()].map((id) => queue.getJob(id)));
    const results = new Map(jobs.map((job) => [job?.id, job?.returnvalue]));
    same([...acknowledged].filter(([id, n]) => results.get(id) !== n * 2), []);
  },

  async 'bullmq-enqueue'() {
    const queue = new (require('bullmq').Queue)('backlog', { connection: { host, port } }).on('error', fail);
    let next = 0;
    const produce = async () => {
      while (next < Number(process.env.JOBS)) {
        const number = next++;
        await queue.add('record', { number, text: payload(number) });
      }
    };
    await Promise.all(Array.from({ length: 50 }, produce));
  },

  // Every job of bullmq-enqueue must complete, with its payload intact.
  async 'bullmq-drain'() {
    const { Queue, Worker } = require('bullmq');
    const options = { connection: { host, port } };
    const jobs = Number(process.env.JOBS);
    const queue = new Queue('backlog', options).on('error', fail);
    same(await queue.getWaitingCount(), jobs);
    const intact = new Set();
    const record = async ({ data }) => {
      if (data.text === payload(data.number)) intact.add(data.number);
    };
    new Worker('backlog', record, { ...options, concurrency: 50 }).on('error', fail);
    while (await queue.getJobCountByTypes('waiting', 'active', 'delayed')) {
      await new Promise((resolve) => setTimeout(resolve, 100));
    }
    same(intact.size, jobs);
    same(await queue.getJobCounts('completed', 'failed'), { completed: jobs, failed: 0 });
  },

  // Adds and completes JOBS jobs, 50 at a time each, and stores their rate for benches/bullmq.py.
  async 'bullmq-throughput'() {
    const { Queue, Worker } = require('bullmq');
    const options = { connection: { host, port } };
    const queue = new Queue(run, options).on('error', fail);
    const worker = new Worker(run, async (job) => job.data, { ...options, concurrency: 50 }).on('error', fail);
    await Promise.all([queue.waitUntilReady(), worker.waitUntilReady()]);
    const [jobs, started] = [Number(process.env.JOBS), performance.now()];
    let [added, completed] = [0, 0];
    const done = new Promise((resolve) => worker.on('completed', () => ++completed === jobs && resolve()));
    const produce = async () => {
      while (added < jobs) await queue.add('echo', ++added);
    };
    await Promise.all([done, ...Array.from({ length: 50 }, produce)]);
    const rate = (1000 * jobs) / (performance.now() - started);
    await new (require('ioredis'))(port, host).set('bullmq-throughput', rate);
  },
};

apps[process.argv[2]]().then(() => {
  console.log('PASSED');
  process.exit(0);
}, fail);

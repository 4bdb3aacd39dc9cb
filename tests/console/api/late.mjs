// Takes a lock whose renewals get no answer.  Prints whether `signal` says in time that the lock may be lost.
import http from 'node:http'

const [module, seconds] = process.argv.slice(2)
const server = http.createServer((request, response) => {
  if (request.method === 'POST') response.end(JSON.stringify({ path: '/x', token: 1, lease: 'x', ttl: +seconds, valid_for: +seconds }))
  if (request.method === 'DELETE') response.writeHead(204).end()
})
await new Promise(listening => server.listen(0, '127.0.0.1', listening))
process.env.API = `http://127.0.0.1:${server.address().port}`
const { withLock } = await import(module)

/** Return whether the signal comes before a timer that ends 150 ms after the lease.  A busy machine delays both. */
async function isTold() {
  const started = performance.now()
  let isInTime
  await withLock('/x', ({ signal }) => new Promise(told => {
    signal.addEventListener('abort', () => told(true))
    const left = started + seconds * 1000 + 150 - performance.now()
    setTimeout(() => setImmediate(() => setImmediate(() => told(false))), left)
  }).then(told => isInTime = told)).catch(error => {
    if (error.message !== 'the lock is lost') throw error
  })
  return isInTime
}

for (;;) {
  try {
    console.log(await isTold())
    process.exit()
  } catch (error) {
    if (!error.message.includes('too late')) throw error
  }
}

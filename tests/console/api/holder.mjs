// Takes a lock again and again with the module of examples/http, and writes down when it believes that it holds it.
//
//     node holder.mjs LOCK_MODULE JOURNAL APIS SECONDS
import { appendFileSync } from 'node:fs'
import { pathToFileURL } from 'node:url'

const [module, journal, apis, seconds] = process.argv.slice(2)
const { withLock } = await import(pathToFileURL(module))
const end = performance.now() + 1000 * seconds
const pause = ms => new Promise(done => setTimeout(done, ms))

// Like a load balancer: each request goes to another console.
const ask = globalThis.fetch
const consoles = apis.split(',')
let turn = 0
globalThis.fetch = (url, options) => ask(url.replace('http://api', consoles[turn++ % consoles.length]), options)

while (performance.now() < end) {
  try {
    await withLock('/kept', async ({ token, isHeld }) => {
      // Some works are longer than the TTL.
      const steps = Math.random() < 0.3 ? 300 : 10
      for (let step = 0; step < steps; step++) {
        const at = process.hrtime.bigint() // the clock of all programs on this machine
        if (!isHeld()) return
        appendFileSync(journal, JSON.stringify([Number(at / 1000n), token]) + '\n')
        await pause(10)
      }
    }, { ttl: 2, wait: 5 })
  } catch (error) {
    await pause(20)
  }
}

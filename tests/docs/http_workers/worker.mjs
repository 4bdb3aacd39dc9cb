// node worker.mjs NAME TTL WAIT: see test_http_programs.py.
import { existsSync } from 'node:fs'
import { setTimeout as sleep } from 'node:timers/promises'
import { withLock } from '../../../examples/http/lock.mjs'

const [name, ttl, wait] = process.argv.slice(2)
await withLock(name, async ({ signal, token }) => {
  do {
    console.log(token)
    if (existsSync('fail')) throw new Error('the work has failed')
    await sleep(100)
  } while (!signal.aborted && !existsSync('done'))
}, { ttl: Number(ttl), wait: Number(wait) })

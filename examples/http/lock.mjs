import { randomUUID } from 'node:crypto'
import { setTimeout as sleep } from 'node:timers/promises'

const API = process.env.API ?? 'http://127.0.0.1:7490/api/v1'
const TOKEN = process.env.API_TOKEN?.trim()
const now = () => performance.now() / 1000
const isRefusal = ({ status }) => status < 500 && status !== 429 // no retry helps

async function send(method, url, query, timeout, key) {
  const started = now()
  const response = await fetch(`${url}?${new URLSearchParams(query)}`, {
    method,
    headers: {
      ...(TOKEN && { Authorization: `Bearer ${TOKEN}` }),
      ...(key && { 'Idempotency-Key': key }),
    },
    redirect: 'manual',
    signal: AbortSignal.timeout(Math.ceil(timeout * 1000)),
  })
  const { status } = response
  if (status !== 200) {
    const { detail = '' } = await response.json().catch(() => ({}))
    throw Object.assign(new Error(`HTTP ${status} ${detail}`), { status })
  }
  const lock = await response.json()
  // The work has the last fifth of the lease to stop.
  return { ...lock, until: started + lock.valid_for - lock.ttl / 5 }
}

async function acquire(url, ttl, wait) {
  const key = randomUUID() // if a response is lost, the same key gets the same lock
  const end = now() + wait
  for (let attempt = 1; ; attempt++) {
    const left = Math.max(0, end - now())
    try {
      return await send('POST', url, { ttl, wait: left.toFixed(3) }, left + 10, key)
    } catch (error) {
      if (attempt === 5 || isRefusal(error)) throw error
    }
    await sleep(1000)
  }
}

/** Runs `work` under a lock. Throws if it doesn't get the lock, or loses it. */
export async function withLock(name, work, { ttl = 30, wait = 60 } = {}) {
  const url = `${API}/locks/${encodeURIComponent(name)}`
  let lock = await acquire(url, ttl, wait)
  const { lease, token } = lock
  const stop = new AbortController()
  const { signal } = stop
  const left = () => Math.max(0, lock.until - now())
  const isHeld = () => !signal.aborted && left() > 0

  async function keepAlive() {
    let pause = lock.ttl / 5
    while (isHeld()) {
      try {
        await sleep(Math.min(pause, left() / 2) * 1000, null, { signal })
        lock = await send('PUT', url, { lease }, Math.min(lock.ttl / 3, left()))
        pause = lock.ttl / 5
      } catch (error) {
        if (isRefusal(error)) break
        pause = lock.ttl / 30
      }
    }
    stop.abort(new Error('the lock is lost'))
  }

  try {
    if (lock.path !== name) throw new Error(`got the lock ${lock.path}, not ${name}`)
    if (!isHeld()) throw new Error('the lock was granted too late')
    keepAlive()
    const result = await work({ signal, token, isHeld })
    if (!isHeld()) throw new Error('the lock is lost')
    return result
  } finally {
    stop.abort()
    await send('DELETE', url, { lease }, 10).catch(() => {}) // or the lease expires
  }
}

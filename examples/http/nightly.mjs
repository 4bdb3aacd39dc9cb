import { withLock } from './lock.mjs'

await withLock('/jobs/billing', async ({ isHeld }) => {
  for (const account of ['anna', 'ben']) {
    if (!isHeld()) throw new Error('the lock is lost')
    console.log('bill', account)
  }
})

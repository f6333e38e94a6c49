// Takes the lock `report`, and writes a key on the condition that it still holds the lock. Needs Node 18.

import { call } from './quorate.mjs'

// If this process dies or hangs, the lock is released ten seconds later.
const lease = (await call('POST', 'leases', { ttl: '10s', key: 'locks/report/' })).id
const renewals = setInterval(() => call('POST', `leases/${lease}/renew`, undefined, 2000).catch(console.error), 3000)
try {
  const { key, token } = await call('POST', `locks/report?lease=${lease}&wait=1m`, undefined, 75000)
  // Pass this fencing token to any other system that the lock protects. That system must reject older tokens.
  const { held } = await call('POST', 'txn', {
    if: [{ key, created: token }],
    then: [{ write: { key: 'report/token', value: String(token) } }],
  })
  if (!held) throw new Error('the lock was lost, so nothing was written')
  console.log(`wrote the report with token ${token}`)
} finally {
  clearInterval(renewals)
  // The lease may be gone already.
  await call('DELETE', `leases/${lease}`).catch(() => {})
}

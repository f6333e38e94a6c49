// Takes the lock `report`, and writes a key on the condition that it still holds the lock. Needs Node 18.

const url = process.env.QUORATE_URL ?? 'http://127.0.0.1:4780'

async function call(method, path, body) {
  const headers = { 'Content-Type': 'application/json' }
  const response = await fetch(`${url}/v1/${path}`, { method, headers, body: JSON.stringify(body) })
  if (!response.ok) throw new Error((await response.json()).detail)
  return response.status === 204 ? null : response.json()
}

// If this process dies or hangs, the lock is released ten seconds later.
const lease = (await call('POST', 'leases', { ttl: '10s', key: 'locks/report/' })).id
const renewals = setInterval(() => call('POST', `leases/${lease}/renew`).catch(console.error), 3000)
try {
  const { key, token } = await call('POST', `locks/report?lease=${lease}&wait=1m`)
  // Pass this fencing token to any other system that the lock protects. That system must reject older tokens.
  const { held } = await call('POST', 'txn', {
    if: [{ key, created: token }],
    then: [{ write: { key: 'report/token', value: String(token) } }],
  })
  if (!held) throw new Error('the lock was lost, so nothing was written')
  console.log(`wrote the report with token ${token}`)
} finally {
  clearInterval(renewals)
  await call('DELETE', `leases/${lease}`)
}

// Keeps a live copy of the settings below app/, and prints it whenever it changes. Needs Node 18.

import { createInterface } from 'node:readline'
import { setTimeout } from 'node:timers/promises'
import { Refused, call, send } from './quorate.mjs'

// Keys and values that are not UTF-8 arrive in the base64 fields instead. This program prints them undecoded.
const decode = it => ({ change: it.change, key: it.key ?? it.key_base64, value: it.value ?? it.value_base64 })

async function follow() {
  const settings = {}
  let found
  do {
    found = await call('GET', 'kv?prefix=app/' + (found ? `&page=${found.next}` : ''))
    for (const { key, value } of found.items.map(decode)) settings[key] = value
  } while (found.next)
  console.log(JSON.stringify(settings))

  // The watch starts at the position of the list, so it misses no change.
  const stream = await send('GET', `watch?prefix=app/&after=${found.position}`, undefined, 20000)
  for await (const line of createInterface({ input: stream })) {
    const { change, key, value } = line.startsWith('data: ') ? decode(JSON.parse(line.slice(6))) : {}
    if (change === 'write') settings[key] = value
    if (change === 'delete') delete settings[key]
    if (change) console.log(JSON.stringify(settings))
  }
}

for (;;) {
  await follow().catch(error => {
    // Status 410 asks for a new list. Trying again does not fix a wrong password.
    if (error instanceof Refused && error.status !== 410) throw error
    console.error(`trying again: ${error.message}`)
  })
  await setTimeout(1000)
}

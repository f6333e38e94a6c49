// Keeps a live copy of the settings below app/, and prints it whenever it changes. Needs Node 18.

import { createInterface } from 'node:readline'
import { Readable } from 'node:stream'
import { setTimeout } from 'node:timers/promises'

const url = process.env.QUORATE_URL ?? 'http://127.0.0.1:4780'

async function get(path) {
  const response = await fetch(`${url}/v1/${path}`)
  if (!response.ok) throw new Error((await response.json()).detail)
  return response
}

// Keys and values that are not UTF-8 arrive in the base64 fields instead. This program prints them undecoded.
const decode = it => ({ change: it.change, key: it.key ?? it.key_base64, value: it.value ?? it.value_base64 })

async function follow() {
  const settings = {}
  let found
  do {
    found = await (await get('kv?prefix=app/' + (found ? `&page=${found.next}` : ''))).json()
    for (const { key, value } of found.items.map(decode)) settings[key] = value
  } while (found.next)
  console.log(JSON.stringify(settings))

  // The watch starts at the position of the list, so it misses no change.
  const stream = await get(`watch?prefix=app/&after=${found.position}`)
  for await (const line of createInterface({ input: Readable.fromWeb(stream.body) })) {
    const { change, key, value } = line.startsWith('data: ') ? decode(JSON.parse(line.slice(6))) : {}
    if (change === 'write') settings[key] = value
    if (change === 'delete') delete settings[key]
    if (change) console.log(JSON.stringify(settings))
  }
}

for (;;) {
  await follow().catch(error => console.error(`trying again: ${error.message}`))
  await setTimeout(1000)
}

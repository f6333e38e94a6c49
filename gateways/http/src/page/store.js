// Reads and changes keys through the HTTP API. A key need not be UTF-8, so this module represents it as a string with one character per byte.

import { call } from './ui.js'

// The maximum number of keys and folders that one level of the tree shows.
const ENTRIES_MAX = 200
// The maximum number of internal keys that are skipped while listing one level. Further ones are shown, so that they cannot
// hide the ordinary keys after them.
const HIDDEN_MAX = 2000
// The number of keys that one request fetches.
const PAGE_KEYS = 100
const CHANGES_MAX = 50
// Longer values are truncated, and cannot be edited.
const VALUE_CHARS_MAX = 128 << 10
// Longer values are truncated in the history.
const OLD_VALUE_CHARS_MAX = 16 << 10

const bytesOf = key => Uint8Array.from(key, letter => letter.charCodeAt(0))
export const keyOfText = text => Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join('')
export const textOfKey = key => new TextDecoder().decode(bytesOf(key))
const keyOf = item => item.key != null ? keyOfText(item.key) : atob(item.key_base64)
const encode = key => key.replace(/[^\w/-]/g, letter => '%' + letter.charCodeAt(0).toString(16).padStart(2, '0'))
const read = async path => (await call('v1/' + path)).json()

// Whether Quorate's own commands maintain this key. The store does not mark such keys, so this goes by their names: a
// lock or an election has keys `NAME/LEASE` that are attached to that lease, and a spool keeps its position in `KEY.spool`.
function isInternal(key, lease) {
  // The key ends with the lease id in hexadecimal. The API writes the id in decimal, after the letter `l`.
  const [, hex] = key.match(/\/([0-9a-f]+)$/) ?? []
  const isInQueue = hex != null && lease === `l${BigInt('0x' + hex)}`
  return isInQueue || key.endsWith('.spool')
}

// Lists the keys and folders directly below a prefix. A folder ends with a slash. Unless `withInternal` is set, the
// list omits internal keys, and folders that contain nothing else.
export async function level(prefix, withInternal) {
  const entries = []
  let from = prefix, hidden = 0, partial = false
  while (entries.length <= ENTRIES_MAX) {
    const page = await read(`kv?prefix=${encode(prefix)}&from=${encode(from)}&keys_only=true&limit=${PAGE_KEYS}`)
    partial ||= page.partial
    for (const item of page.items) {
      const whole = keyOf(item)
      if (!withInternal && hidden < HIDDEN_MAX && isInternal(whole, item.lease)) {
        hidden += 1
        continue
      }
      const slash = whole.indexOf('/', prefix.length), folder = slash >= 0, key = folder ? whole.slice(0, slash + 1) : whole
      if (entries.at(-1)?.key !== key) entries.push({ key, folder, name: textOfKey(key.slice(prefix.length)) })
    }
    if (!page.next) return { entries: entries.slice(0, ENTRIES_MAX), more: entries.length > ENTRIES_MAX, hidden: hidden > 0, partial }
    // If the page ends in a folder that is already listed, skip the rest of the folder. The digit 0 is the byte after the slash.
    const lastKey = keyOf(page.items.at(-1)), listed = entries.at(-1)
    from = listed?.folder && lastKey.startsWith(listed.key) ? listed.key.slice(0, -1) + '0' : lastKey + '\0'
  }
  return { entries: entries.slice(0, ENTRIES_MAX), more: true, hidden: hidden > 0, partial }
}

function itemOf(change, charsMax) {
  if (change.change !== 'write') return null
  const { revision, time, writes, value, value_base64, lease, ttl_ms } = change
  const bytes = value != null ? new Blob([value]).size : atob(value_base64).length
  return {
    revision, time, writes, bytes, expires: (lease ?? ttl_ms) != null, cut: (value ?? value_base64).length > charsMax,
    value: value?.slice(0, charsMax), value_base64: value_base64?.slice(0, charsMax),
  }
}

// Returns the current version of a key (`null` if it does not exist) and its most recent changes.
export async function history(key) {
  const { changes, more, compacted } = await read(`history?key=${encode(key)}&limit=${CHANGES_MAX}`)
  return {
    now: changes.length ? itemOf(changes[0], VALUE_CHARS_MAX) : null,
    changes: changes.map(change => ({ ...change, item: itemOf(change, OLD_VALUE_CHARS_MAX) })),
    more: more || compacted,
  }
}

// Checks whether the key still has this revision, which is cheaper than reading its history.
export async function isUnchanged(key, revision) {
  const answer = await call(`v1/kv?key=${encode(key)}`, { method: 'HEAD' }).catch(() => null)
  return answer?.headers.get('ETag')?.endsWith(`"${revision}"`)
}

// Writes a key if it still has `revision`, which is 0 for a new key. An existing key keeps its lease.
export function write(key, revision, { value, value_base64 }) {
  const headers = revision ? { 'If-Match': `"${revision}"` } : { 'If-None-Match': '*' }
  const body = value ?? bytesOf(atob(value_base64))
  return call(`v1/kv?key=${encode(key)}&keep_lease=${revision > 0}`, { method: 'PUT', headers, body })
}

export const remove = (key, revision) =>
  call(`v1/kv?key=${encode(key)}`, { method: 'DELETE', headers: { 'If-Match': `"${revision}"` } })

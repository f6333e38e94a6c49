// Reads and changes keys through the HTTP API. A key need not be UTF-8, so here it is a string with one character for each byte.

import { call } from './ui.js'

// How many keys and folders of one level are shown.
const ENTRIES_MAX = 200
// How many keys one read of a level fetches. The next read skips the rest of a folder.
const PAGE_KEYS = 100
const CHANGES_MAX = 50
// Longer values are cut, and cannot be edited.
const VALUE_CHARS_MAX = 128 << 10
// Longer values are cut in the history.
const OLD_VALUE_CHARS_MAX = 16 << 10

const bytesOf = key => Uint8Array.from(key, letter => letter.charCodeAt(0))
export const keyOfText = text => Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join('')
export const textOfKey = key => new TextDecoder().decode(bytesOf(key))
const keyOf = item => item.key != null ? keyOfText(item.key) : atob(item.key_base64)
const encode = key => key.replace(/[^\w/-]/g, letter => '%' + letter.charCodeAt(0).toString(16).padStart(2, '0'))
const read = async path => (await call('v1/' + path)).json()

// The keys and folders directly below a prefix. A folder ends with a slash.
export async function level(prefix) {
  const entries = []
  for (let from = prefix; entries.length <= ENTRIES_MAX;) {
    const page = await read(`kv?prefix=${encode(prefix)}&from=${encode(from)}&keys_only=true&limit=${PAGE_KEYS}`)
    for (const whole of page.items.map(keyOf)) {
      const slash = whole.indexOf('/', prefix.length), folder = slash >= 0, key = folder ? whole.slice(0, slash + 1) : whole
      if (entries.at(-1)?.key !== key) entries.push({ key, folder, name: textOfKey(key.slice(prefix.length)) })
    }
    if (!page.next) break
    // The digit 0 is the byte after the slash.
    const last = entries.at(-1)
    from = last.folder ? last.key.slice(0, -1) + '0' : last.key + '\0'
  }
  return { entries: entries.slice(0, ENTRIES_MAX), more: entries.length > ENTRIES_MAX }
}

function itemOf(change, charsMax) {
  if (change.change !== 'write') return null
  const { revision, time, writes, value, value_base64, lease } = change
  const bytes = value != null ? new Blob([value]).size : atob(value_base64).length
  return {
    revision, time, writes, bytes, expires: lease != null, cut: (value ?? value_base64).length > charsMax,
    value: value?.slice(0, charsMax), value_base64: value_base64?.slice(0, charsMax),
  }
}

// The key as it is now, or `null`, and its last changes.
export async function history(key) {
  const { changes, more, compacted } = await read(`history?key=${encode(key)}&limit=${CHANGES_MAX}`)
  return {
    now: changes.length ? itemOf(changes[0], VALUE_CHARS_MAX) : null,
    changes: changes.map(change => ({ ...change, item: itemOf(change, OLD_VALUE_CHARS_MAX) })),
    more: more || compacted,
  }
}

// Whether the key still has this revision. That is cheaper than reading its history.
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

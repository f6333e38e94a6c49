// Renders a value, and the differences between two values.

import { count, h } from './ui.js'

const TOKEN = /"(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s"{}[\],:]+/g
const CONTEXT_LINES = 2
// The maximum number of steps of a comparison. In larger values, all lines between the first and last change count as changed.
const CELLS_MAX = 250_000
// The maximum depth of indentation. Without a limit, a deeply nested value could use gigabytes of memory.
const INDENT_MAX = 20
// Syntax highlighting needs one element per token, so longer values are not highlighted.
const COLOURED_CHARS_MAX = 20_000
// Longer JSON is not indented: the browser lays out every line, and 128 KiB can make 60,000.
const INDENTED_LINES_MAX = 5000
// The maximum number of lines in one diff. A history has up to 50 diffs, and each line is an element.
const DIFF_LINES_MAX = 100

export function isJson(text) {
  try {
    return JSON.parse(text) instanceof Object
  } catch {
    return false
  }
}

// Indents JSON token by token. Parsing and printing it would round large numbers and reorder keys.
function indent(text) {
  const tokens = text.match(TOKEN), opens = it => it === '{' || it === '[', closes = it => it === '}' || it === ']'
  let depth = 0
  const newline = () => '\n' + '  '.repeat(Math.min(depth, INDENT_MAX))
  return tokens.map((token, at) => {
    if (opens(token)) depth += 1
    if (closes(token)) depth -= 1
    if (opens(token)) return closes(tokens[at + 1]) ? token : token + newline()
    if (closes(token)) return opens(tokens[at - 1]) ? token : newline() + token
    return token === ',' ? ',' + newline() : token === ':' ? ': ' : token
  }).join('')
}

// Returns an item's value as text. Bytes that are not printable are shown in hexadecimal.
function textOf(item) {
  if (item.value != null) return isJson(item.value) ? indent(item.value) : item.value
  const hex = [...atob(item.value_base64)].map(byte => byte.charCodeAt(0).toString(16).padStart(2, '0'))
  return hex.map((byte, at) => byte + (at % 16 === 15 ? '\n' : ' ')).join('').trimEnd()
}

export function value(item) {
  const text = textOf(item)
  if (item.value != null && text.split('\n').length > INDENTED_LINES_MAX) return h('pre.value', item.value)
  if (text.length > COLOURED_CHARS_MAX || !isJson(item.value)) return h('pre.value', text || h('span.dim', '(empty)'))
  const element = h('pre.value')
  for (const [part, string, colon] of text.matchAll(/("(?:[^"\\]|\\.)*")(:)?|[\w.+-]+|[^"\w.+-]+/g)) {
    const kind = colon ? 'field' : string ? 'string' : /\w/.test(part) && 'literal'
    element.append(kind ? h('span.' + kind, part) : part)
  }
  return element
}

// Renders the lines that differ between two items, with a few lines of context. Either item may be missing.
export function differences(before, after) {
  const lines = compare(...[before, after].map(item => item ? textOf(item).split('\n') : []))
  if (lines.every(([kind]) => kind === 'same')) return h('p.dim', 'No visible difference.')
  const isNear = at => lines.slice(Math.max(0, at - CONTEXT_LINES), at + CONTEXT_LINES + 1).some(([kind]) => kind !== 'same')
  const rows = lines.map((row, at) => isNear(at) ? row : (at === 0 || isNear(at - 1)) && ['gap', '⋯']).filter(Boolean)
  const hidden = rows.length - DIFF_LINES_MAX
  return h('pre.diff', rows.slice(0, DIFF_LINES_MAX).map(([kind, line]) => h('div.' + kind, line)),
    hidden > 0 && h('div.gap', `⋯ and ${count(hidden, 'more line')}`))
}

// Compares two lists of lines by their longest common subsequence. Returns `[kind, line]` pairs.
function compare(before, after) {
  const head = [], tail = [], middle = []
  while (head.length < before.length && before[head.length] === after[head.length]) head.push(['same', before[head.length]])
  before = before.slice(head.length)
  after = after.slice(head.length)
  while (before.length && before.at(-1) === after.at(-1)) {
    tail.push(['same', before.pop()])
    after.pop()
  }
  tail.reverse()
  if (before.length * after.length > CELLS_MAX) {
    return [...head, ...before.map(line => ['removed', line]), ...after.map(line => ['added', line]), ...tail]
  }
  const common = Array.from({ length: before.length + 1 }, () => new Uint16Array(after.length + 1))
  for (let b = before.length - 1; b >= 0; b--) {
    for (let a = after.length - 1; a >= 0; a--) {
      common[b][a] = before[b] === after[a] ? common[b + 1][a + 1] + 1 : Math.max(common[b + 1][a], common[b][a + 1])
    }
  }
  for (let b = 0, a = 0; b < before.length || a < after.length;) {
    if (before[b] === after[a]) {
      middle.push(['same', before[b++]])
      a += 1
    } else if (a === after.length || (b < before.length && common[b + 1][a] >= common[b][a + 1])) {
      middle.push(['removed', before[b++]])
    } else {
      middle.push(['added', after[a++]])
    }
  }
  return [...head, ...middle, ...tail]
}

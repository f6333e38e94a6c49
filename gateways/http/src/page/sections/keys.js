// The keys as a tree, with `/` between its levels. The page reads only the open folders, and rereads them when the revision changes.

import { keyOfText, level as readKeys, textOfKey } from '../store.js'
import { empty, h, revisionsOf, sentence } from '../ui.js'
import { keyPane } from './key.js'

const TYPING_MS = 200

// Returns the URL parameter that identifies a key.
const idOf = key => String(new URLSearchParams(keyOfText(textOfKey(key)) === key ? { key: textOfKey(key) } : { key_base64: btoa(key) }))

function open(root, parameters) {
  const opened = new Set(), tree = h('div.tree'), pane = keyPane(select)
  let selected = null, shownRevision = null, shownTree = null, loads = 0, typing
  const prefix = h('input', {
    type: 'search', placeholder: 'Filter by prefix', 'aria-label': 'Filter by prefix',
    oninput() {
      clearTimeout(typing)
      typing = setTimeout(load, TYPING_MS)
    },
  })
  const create = h('button', { onclick: () => pane.create(prefix.value) }, 'New key')
  const internal = h('input', { type: 'checkbox', id: 'internal', onchange: () => load() })
  const option = h('label.note.option', { title: 'The keys of locks and elections, and the positions of spools' }, internal, 'Show internal keys')
  root.append(h('section.card', h('div.tools', prefix, create), tree, option), pane.element)

  // Shows a key, opens the folders above it, and puts the key into the URL.
  function select(key) {
    selected = idOf(key)
    history.replaceState(null, '', '#keys?' + selected)
    for (const slash of key.matchAll(/\//g)) opened.add(idOf(key.slice(0, slash.index + 1)))
    pane.show(key)
    load()
  }

  function toggle(entry) {
    if (!opened.delete(idOf(entry.key))) opened.add(idOf(entry.key))
    load()
  }

  async function readLevel(folder) {
    try {
      const level = await readKeys(folder, internal.checked)
      for (const entry of level.entries) {
        if (entry.folder && opened.has(idOf(entry.key))) entry.level = await readLevel(entry.key)
      }
      return level
    } catch (error) {
      const hint = error.status === 403 ? ' Enter a prefix that you have permission to read.' : ''
      // Retry at the next poll, unless permission was denied: each denial adds a line to the audit log.
      if (!hint) shownRevision = null
      return { problem: sentence(error.message) + hint }
    }
  }

  function drawLevel({ entries, more, hidden, problem }, above = '') {
    if (problem) return h('p.problem', problem)
    if (!entries.length && hidden && !more) return empty('There are only internal keys here.')
    if (!entries.length && !more) return empty(prefix.value ? 'No key has this prefix.' : 'There are no keys yet.')
    return h('ul', entries.map(entry => h('li',
      h(entry.folder ? 'button.folder' : 'button.leaf', {
        'data-id': idOf(entry.key),
        'aria-expanded': entry.folder && String(Boolean(entry.level)),
        'aria-current': !entry.folder && idOf(entry.key) === selected,
        onclick() {
          if (entry.folder) return toggle(entry)
          select(entry.key)
          pane.element.scrollIntoView({ block: 'nearest' })
        },
      }, above + entry.name || '(no name)'),
      entry.level && drawLevel(entry.level))),
    more && h('li.note', 'More keys exist. Enter a longer prefix to see them.'))
  }

  async function load() {
    const turn = ++loads, typed = prefix.value, level = await readLevel(keyOfText(typed))
    const state = JSON.stringify([level, selected, typed])
    if (turn !== loads || state === shownTree) return
    shownTree = state
    const focused = document.activeElement.dataset.id
    tree.replaceChildren(drawLevel(level, typed))
    if (level.partial) tree.append(h('p.note', 'Only the keys that you may read are shown.'))
    if (focused) [...tree.querySelectorAll('button')].find(it => it.dataset.id === focused)?.focus({ preventScroll: true })
  }

  if (parameters.has('key')) select(keyOfText(parameters.get('key')))
  else if (parameters.has('key_base64')) select(atob(parameters.get('key_base64')))
  return async cluster => {
    // During an outage, keep showing the last keys that were read.
    if (!cluster.serves && shownTree) return
    if (shownRevision === revisionsOf(cluster) && !pane.hasFailed()) return
    shownRevision = revisionsOf(cluster)
    await Promise.all([load(), pane.refresh()])
  }
}

export default { id: 'keys', title: 'Keys', open }

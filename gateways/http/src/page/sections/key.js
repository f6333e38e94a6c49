// The pane for one key: its value, its history and the editor. Each edit is a compare-and-swap on the revision that the user saw.

import * as store from '../store.js'
import { bytes, count, empty, fill, h, pill, sentence, time } from '../ui.js'
import { differences, isJson, value } from '../value.js'

// The pane calls `select(key)` after the user has created a key.
export function keyPane(select) {
  const head = h('div'), body = h('div'), past = h('div', { id: 'history' })
  // `item` is `undefined` until the key was read, and `null` if it does not exist.
  let key = null, title, item, editing = false, failed = false, reads = 0
  fill(body, empty('Select a key to see its value and its history.'))

  function show(chosen) {
    key = chosen
    title = store.textOfKey(key)
    item = undefined
    editing = false
    head.replaceChildren(h('h2.path', title))
    fill(body)
    fill(past)
    refresh()
  }

  async function refresh() {
    if (key == null) return
    const turn = ++reads
    try {
      if (!failed && item && await store.isUnchanged(key, item.revision)) return
      const history = await store.history(key)
      if (turn !== reads) return
      item = history.now
      failed = false
      fill(past, drawHistory(history, restore))
      if (!editing) view()
    } catch (error) {
      if (turn !== reads) return
      failed = error.status !== 422 && error.status !== 403
      fill(past, h('p.problem', sentence(error.message)))
    }
  }

  function view() {
    editing = false
    // A text area would change the line breaks of a value that has carriage returns.
    const isEditable = item?.value != null && !item.cut && !item.value.includes('\r')
    head.replaceChildren(h('div.head', h('h2.path', title), item && h('div.tools',
      isEditable && h('button', { onclick: () => edit(item) }, 'Edit'),
      h('button.danger', { onclick: () => remove(item) }, 'Delete'))))
    if (!item) return body.replaceChildren(empty('This key does not exist.'))
    body.replaceChildren(h('p.facts',
      pill('info', item.value == null ? 'binary' : isJson(item.value) ? 'JSON' : 'text'),
      item.expires && pill('warn', 'has a lease'),
      h('span', `revision ${item.revision}`), item.time && time(item.time), h('span', count(item.writes, 'write')),
      h('span', bytes(item.bytes) + (item.cut ? ', truncated' : ''))), value(item))
  }

  // Shows a form that calls `change()` on submit. The change succeeds only if the key still has `revision`.
  function form({ fields, action, note, revision, change, done, cancel = view }) {
    editing = true
    const problem = h('p.problem', { hidden: true, role: 'alert' })
    const submit = h(action === 'Delete' ? 'button.primary.danger' : 'button.primary', action)
    const element = h('form', fields, problem,
      h('div.tools', submit, h('button', { type: 'button', onclick: cancel }, 'Cancel'), h('span.note', note)))
    element.onsubmit = async event => {
      event.preventDefault()
      submit.disabled = true
      try {
        await change()
        if (element.isConnected) done()
      } catch (error) {
        problem.textContent = explain(error, revision)
        problem.hidden = false
      }
      submit.disabled = false
    }
    body.replaceChildren(element)
    element.querySelector('input, textarea, button[type]').focus()
  }

  const textArea = text => h('textarea', { rows: 10, spellcheck: 'false', 'aria-label': 'Value', placeholder: 'Value' }, text)
  const reload = () => show(key)

  function edit({ revision, value }) {
    const text = textArea(value)
    head.replaceChildren(h('h2.path', title))
    form({
      fields: text, action: 'Save', note: `Applies only if the key is still at revision ${revision}.`,
      revision, change: () => store.write(key, revision, { value: text.value }), done: reload,
    })
  }

  function remove(seen) {
    head.replaceChildren(h('h2.path', title))
    form({
      fields: value(seen), action: 'Delete', note: `Applies only if the key is still at revision ${seen.revision}.`,
      revision: seen.revision, change: () => store.remove(key, seen.revision), done: reload,
    })
  }

  function restore(old) {
    const revision = item?.revision ?? 0
    head.replaceChildren(h('h2.path', title))
    form({
      fields: differences(item, old), action: 'Restore', revision, done: reload,
      note: item ? `Applies only if the key is still at revision ${revision}.` : 'Applies only if the key still does not exist.',
      change: () => store.write(key, revision, old),
    })
  }

  function create(prefix) {
    const name = h('input', { value: prefix, required: true, 'aria-label': 'Key', placeholder: 'Key, such as app/config' })
    const text = textArea('')
    key = null
    reads += 1
    head.replaceChildren(h('h2', 'New key'))
    fill(past)
    form({
      fields: [name, text], action: 'Create', note: 'Applies only if the key does not exist.', revision: 0,
      change: () => store.write(store.keyOfText(name.value), 0, { value: text.value }),
      done: () => select(store.keyOfText(name.value)),
      cancel() {
        fill(head)
        fill(body, empty('Select a key to see its value and its history.'))
      },
    })
  }

  return { element: h('section.card.pane', head, body, past), show, refresh, create, hasFailed: () => failed }
}

function explain(error, revision) {
  if (!error.status) return 'There was no response, so the change may or may not have been applied. Check the history.'
  if (error.status !== 412) return sentence(error.message)
  if (!revision) return 'Not applied: this key already exists.'
  return 'Not applied: the key was changed after you opened it. See the history below, then cancel to start again from the new value.'
}

function drawHistory({ now, changes, more }, restore) {
  // A truncated value cannot be restored. Neither can a value with a lease, because the restored key would never expire.
  const isRestorable = old => old && old.revision !== now?.revision && !old.cut && !old.expires
  const drawChange = ({ revision, time: written, user, item }, at) => {
    const before = changes[at + 1]?.item, isNew = item?.writes === 1
    return h('li', h('p.facts', h('b', !item ? 'Deleted' : isNew ? 'Created' : 'Changed'),
      user && h('span', 'by ', h('b', user)), h('span', `revision ${revision}`), written && time(written),
      (item?.cut || before?.cut) && h('span', 'only the start is compared'),
      isRestorable(item) && h('button.restore', { onclick: () => restore(item) }, 'Restore this version')),
    before || isNew ? differences(before, item) : item && value(item))
  }
  return changes.length > 0 && [h('h3', 'History'), h('ol.history', changes.map(drawChange)),
    more && h('p.note', 'Older changes may be missing.')]
}

// Users, and what their roles allow. For administrators.

import { ask, card, empty, fill, h, pill, table } from '../ui.js'

function open(root) {
  const users = h('div'), roles = h('div')
  let denied = null
  root.append(card('Users', users), card('Roles', roles))
  return async cluster => {
    // Each refusal is a line in the audit log, so ask only once.
    if (denied) throw denied
    const found = await ask('users').catch(error => {
      if (error.status === 403) denied = error
      throw error
    })
    const rolesOf = user => user.name === 'root' ? 'may do everything'
      : user.roles.length ? user.roles.map(role => pill('info', role)) : h('span.dim', 'none')
    fill(users, found.users.length
      ? table(['User', 'Logs in with', 'Roles'],
        found.users.map(user => [h('b', user.name), user.password ? 'password' : 'certificate', rolesOf(user)]))
      : empty('There are no users. ', h('code', 'quorate user add NAME'), ' adds one.'),
    h('p.note', cluster.access_control ? 'Access control is on.' : 'Access control is off.'))
    const rightsOf = role => role.grants.length
      ? role.grants.map(grant => h('div', grant.rights, ' ', h('code', grant.keys)))
      : role.name === 'root' ? 'everything' : 'nothing'
    fill(roles, found.roles.length
      ? table(['Role', 'Rights'], found.roles.map(role => [h('b', role.name), rightsOf(role)]))
      : empty('There are no roles.'))
  }
}

export default { id: 'users', title: 'Users', open }

// Calls the HTTP API with TLS and a login, and tries the next machine if one fails. Needs Node 18.

import { readFileSync } from 'node:fs'
import http from 'node:http'
import https from 'node:https'
import { text } from 'node:stream/consumers'
import { setTimeout } from 'node:timers/promises'

const { QUORATE_URL = 'http://127.0.0.1:4780', QUORATE_CA, QUORATE_USER, QUORATE_PASSWORD } = process.env
const urls = QUORATE_URL.split(',')
const ca = QUORATE_CA && readFileSync(QUORATE_CA)
const auth = QUORATE_USER && `${QUORATE_USER}:${QUORATE_PASSWORD}`
let current = 0

// The request itself is at fault, so no other machine would accept it.
export class Refused extends Error {
  constructor(status, problem) {
    super(`${status}: ${problem}`)
    this.status = status
  }
}

// `timeout` limits every silence, also in the middle of a response.
const attempt = (url, method, body, timeout) => new Promise((resolve, reject) => {
  const options = { method, ca, auth, timeout, headers: { 'Content-Type': 'application/json' } }
  const request = (url.startsWith('https') ? https : http).request(url, options, resolve)
  request.on('timeout', () => request.destroy(new Error('timed out'))).on('error', reject).end(JSON.stringify(body))
})

// Returns the open response. A request may arrive twice, so send only those that are safe to repeat.
export async function send(method, path, body, timeout = 15000) {
  for (let tries = 0; tries < 60; tries++) {
    const machine = current
    try {
      const response = await attempt(`${urls[machine]}/v1/${path}`, method, body, timeout)
      const status = response.statusCode
      if (status < 300) return response
      const problem = (await text(response)).trim()
      throw status < 500 && status !== 429 ? new Refused(status, problem) : new Error(problem)
    } catch (error) {
      if (error instanceof Refused) throw error
      console.error(`${urls[machine]} has failed: ${error.message}`)
    }
    current = (machine + 1) % urls.length
    await setTimeout(500)
  }
  throw new Error('no machine answers')
}

export const call = async (...request) => JSON.parse(await text(await send(...request)) || 'null')

// Users and tokens.
import { html } from '../lib/ui.js';
import { call } from '../lib/api.js';
import { commandLine } from '../lib/command.js';
import { moment } from '../lib/format.js';
import { changes } from '../lib/jobs.js';
import { usePoll } from '../lib/poll.js';
import { Badge, Check, Empty, Failure, Field } from '../parts/bits.js';
import { enrolOther, enrolSelf } from '../parts/factor.js';
import { Icon } from '../parts/icon.js';
import { operate } from '../parts/operate.js';
import { showSecret } from '../parts/secret.js';
import { t } from '../words.js';
import { account as accountWords } from '../words/account.js';

function expiryOf(days, never) {
  if (never) return '0001-01-01T00:00:00Z';
  return days ? new Date(Date.now() + days * 86400e3).toISOString() : undefined;
}

// set creates a user or a token, or edits the existing user was.
export function set(user, was) {
  const roles = Object.fromEntries(Object.keys(t.roles).map(role => [role, t.roleNames[role]]));
  const keepsPassword = secret => Boolean(was && !secret);
  operate({
    title: was ? t.changeNamed(was.name) : user ? t.newUser : t.newToken, text: was && accountWords.endsSessions,
    fields: html`
      ${!was && html`<${Field} label=${t.name} hint=${t.accountNameHint} name="name" required />`}
      ${user && html`<${Field} label=${t.password} hint=${was ? accountWords.keepsPassword : t.passwordHint} name="secret" type="password"
        autocomplete="new-password" minlength="12" required=${!was} />`}
      <${Field} label=${t.role} name="role" options=${roles} defaultValue=${was?.role} />
      <${Field} label=${t.endsAfter} hint=${was ? t.endStays : t.endsHint} name="days" type="number" min="1" max="36500" />
      ${was?.expires && html`<${Check} label=${accountWords.neverExpires} name="never" />`}`,
    command: ({ name = was?.name, secret, role, days, never }) => commandLine(user ? 'console user' : 'console token', [name || 'NAME'], {
      role: role !== was?.role && t.roleNames[role], expire: never ? 'never' : days && `${days}d`, 'keep-password': keepsPassword(secret),
    }),
    work: async ({ name = was.name, secret, role, days, never }) => {
      const made = await call('POST', '/v1/accounts', {
        name, user, secret, role, keep_password: keepsPassword(secret), if_absent: !was, if_revision: was?.revision,
        expires: expiryOf(days, never),
      });
      if (made.secret) showSecret({ title: t.tokenNamed(made.name), text: t.shownOnce, secret: made.secret });
    },
  });
}

const remove = ({ name, revision }) => operate({
  title: t.removeNamed(name), text: t.removeAccountText, verb: t.remove, danger: true,
  command: () => commandLine('console rm', [name]),
  work: () => call('DELETE', `/v1/accounts/${encodeURIComponent(name)}?if_revision=${revision}`),
});

const removeFactor = ({ name, revision }) => operate({
  title: t.removeFactorOf(name), text: t.removeFactorText, verb: t.remove, danger: true,
  command: () => `${commandLine('console user', [name])} --totp=false`,
  work: () => call('POST', '/v1/accounts', { name, user: true, if_revision: revision, change_totp: { remove: true } }),
});

// A call through the API could end with the admin's own session, before the recovery codes have arrived.
async function addFactor({ name, revision }, who) {
  const isOwn = name === who.name && (await call('GET', '/session/totp')).local;
  return isOwn ? enrolSelf(name, false) : enrolOther(name, revision);
}

const endOf = ({ expires }) => !expires ? t.neverEnds : Date.parse(expires) < Date.now() ? t.ended(moment(expires)) : t.ends(moment(expires));

const Accounts = ({ user, all, who }) => html`<section class="card stack">
  <div class="row">
    <h2 class="grow">${user ? t.users : t.tokens}</h2>
    <button onClick=${() => set(user)}><${Icon} name="plus" />${user ? t.newUser : t.newToken}</button>
  </div>
  ${!all.length && html`<${Empty}>${user ? t.noUsers : t.noTokens}<//>`}
  ${all.map(account => html`<div class="row account" key=${account.name} data-account=${account.name}>
    <div class="grow"><strong>${account.name}</strong><br /><small>${endOf(account)}${account.totp && ` · ${t.secondFactor}`}</small></div>
    <${Badge} tone="idle">${t.roleNames[account.role]}<//>
    ${user && !account.totp && html`<button class="small" onClick=${() => addFactor(account, who)}>${accountWords.add}</button>`}
    ${account.totp && html`<button class="small" onClick=${() => removeFactor(account)}>${t.removeFactor}</button>`}
    ${user && html`<button class="small" onClick=${() => set(user, account)}>${t.change}</button>`}
    <button class="small" onClick=${() => remove(account)}>${t.remove}</button>
  </div>`)}
</section>`;

export function Access({ may, who }) {
  const { value, error } = usePoll(may('administer') && (signal => call('GET', '/v1/accounts', undefined, signal)), 5000, [changes.use()]);
  if (!may('administer')) return html`<${Empty}><h1>${t.administratorsOnly}</h1><//>`;
  return html`<h1>${t.access}</h1>
    <${Failure} error=${error} />
    ${value && html`<div class="beside">
      <div class="stack">${[true, false].map(user => html`<${Accounts} ...${{ user, who }} all=${value.filter(account => account.user === user)} />`)}</div>
      <section class="card stack">
        <h2>${t.whatRolesMay}</h2>
        <dl class="facts">${Object.entries(t.roles).map(([role, words]) => html`<dt>${t.roleNames[role]}</dt><dd>${words}</dd>`)}</dl>
        <a href="openapi.json">${t.apiDescription}</a>
      </section>
    </div>`}`;
}

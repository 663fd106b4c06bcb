// The page of the user who is logged in.
import { html } from '../lib/ui.js';
import { call } from '../lib/api.js';
import { endSession } from '../lib/session.js';
import { Field } from '../parts/bits.js';
import { ask } from '../parts/dialog.js';
import { enrolSelf } from '../parts/factor.js';
import { Card, useList } from '../parts/operate.js';
import { t } from '../words.js';
import { account } from '../words/account.js';

/** @param {{ local: boolean, totp: boolean }} own */
function describe({ local, totp }) {
  if (!local) return account.notLocal;
  return totp ? account.on : account.off;
}

/** @param {boolean} hasFactor */
const changePassword = hasFactor => ask({
  title: account.changePassword,
  text: account.passwordText,
  verb: t.save,
  fields: html`
    <${Field} label=${account.oldPassword} name="password" type="password" autocomplete="current-password" required />
    ${hasFactor && html`<${Field} label=${t.oneTimeCode} hint=${t.oneTimeCodeHint} name="code" autocomplete="one-time-code" required />`}
    <${Field} label=${account.newPassword} hint=${t.passwordHint} name="secret" type="password" autocomplete="new-password" minlength="12" required />
    <${Field} label=${account.repeatPassword} name="again" type="password" autocomplete="new-password" required />`,
  attempt: async (/** @type {import('../lib/types.js').Values} */ { again, ...values }) => {
    if (again !== values.secret) throw Object.assign(new Error(account.passwordsDiffer), { field: 'again' });
    await call('POST', '/session/password', values);
    endSession();
  },
});

/** @param {{ who: { name: string, role: keyof typeof t.roleNames } }} props */
export function Account({ who }) {
  const { value: own, error } = useList('/session/totp', 0);
  const action = own?.local && [own.totp ? account.replace : account.add, () => enrolSelf(who.name, own.totp)];

  return html`<h1>${account.title}</h1>
    <p>${who.name} · ${t.roleNames[who.role]}</p>
    ${own?.local && html`<${Card} title=${t.password} actions=${[[account.changePassword, () => changePassword(own.totp)]]} />`}
    <${Card} title=${account.factor} error=${error} actions=${[action]}>${own && html`<p class="quiet">${describe(own)}</p>`}<//>`;
}

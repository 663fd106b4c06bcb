// Enrolling a second factor, for oneself or, as an admin, for another user.
import { html, shared } from '../lib/ui.js';
import { call } from '../lib/api.js';
import { usePoll } from '../lib/poll.js';
import { endSession, outlastSession } from '../lib/session.js';
import { Code, Failure, Field } from './bits.js';
import { ask } from './dialog.js';
import { showSecret } from './secret.js';
import { t } from '../words.js';
import { account } from '../words/account.js';

// isEnrolled hides the console once the user's new factor has ended the session, while the recovery codes are still shown.
export const isEnrolled = shared(false);

/**
 * @param {{ name: string, recovery: { codes: string[] } }} user
 */
const showCodes = user => showSecret({
  title: account.codesOf(user.name), text: `${account.codesText} ${account.logInAgain}`, secret: user.recovery.codes.join('\n'),
});

/** @param {{ name: string }} props */
function Key({ name }) {
  const { value: key, error } = usePoll(() => call('GET', `/session/totp/key?user=${encodeURIComponent(name)}`), 0, []);

  return html`
    <${Failure} error=${error} />
    ${key && html`<div class="qr"><img src="data:image/png;base64,${key.png}" alt=${account.picture} /></div><${Code} text=${key.secret} />`}
    <input type="hidden" name="secret" value=${key?.secret} />
    <${Field} label=${account.code} name="code" inputmode="numeric" autocomplete="one-time-code" required />`;
}

/**
 * @param {string} name
 * @param {unknown} proof The fields with which the user proves who they are.
 * @param {(values: import('../lib/types.js').Values) => Promise<unknown>} save
 */
const enrol = (name, proof, save) => ask({
  title: account.addFor(name),
  text: account.scan,
  verb: t.save,
  fields: html`<${Key} name=${name} />${proof}`,
  attempt: save,
});

/**
 * @param {string} name
 * @param {boolean} hasFactor
 */
export function enrolSelf(name, hasFactor) {
  const proof = html`
    <${Field} label=${t.password} name="password" type="password" autocomplete="current-password" required />
    ${hasFactor && html`<${Field} label=${account.oldCode} name="old_code" required />`}`;

  return enrol(name, proof, values => outlastSession(async () => {
    const user = await call('POST', '/session/totp', values);
    isEnrolled.set(true);
    await showCodes(user);
    endSession();
  }));
}

/**
 * @param {string} name
 * @param {string} revision
 */
export const enrolOther = (name, revision) => enrol(name, null, async ({ secret, code }) => {
  showCodes(await call('POST', '/v1/accounts', { name, user: true, if_revision: revision, change_totp: { secret, one_time_password: code } }));
});

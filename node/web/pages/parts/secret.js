// A secret that the agent shows only once. It has its own dialog, which no form replaces and which only its button closes.
import { html, shared, useLayoutEffect, useRef } from '../lib/ui.js';
import { askBeforeLeaving, outlastSession } from '../lib/session.js';
import { Code } from './bits.js';
import { account } from '../words/account.js';

/** @typedef {{ title: string, text: string, secret: string }} Secret */

export const waiting = shared([]);

askBeforeLeaving(() => waiting.get().length > 0);

/**
 * showSecret resolves when the user has stored the secret. If the session ends before that, the secret waits for its user's next login.
 * @param {Secret} secret
 */
export const showSecret = secret =>
  outlastSession(() => new Promise(onStored => waiting.set([...waiting.get(), { ...secret, onStored }])));

/** @param {Secret & { onStored: () => void }} props */
function SecretDialog({ title, text, secret, onStored }) {
  const dialog = useRef();
  const open = () => dialog.current?.showModal();
  useLayoutEffect(open, []);

  const confirm = () => {
    waiting.set(waiting.get().slice(1));
    onStored();
  };

  // A browser without closedby closes the dialog at Esc, so it is opened again.
  return html`<dialog ref=${dialog} class="secret" aria-labelledby="secret" closedby="none" onClose=${open}>
    <div class="stack">
      <h2 id="secret">${title}</h2>
      <p class="quiet">${text}</p>
      <${Code} text=${secret} />
      <div class="row end"><button type="button" class="primary" onClick=${confirm}>${account.stored}</button></div>
    </div>
  </dialog>`;
}

export function Secrets() {
  const [first] = waiting.use();
  return first && html`<${SecretDialog} key=${first.secret} ...${first} />`;
}

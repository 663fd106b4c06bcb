// The modal dialog. Only one is open at a time.
import { html, shared, useLayoutEffect, useRef } from '../lib/ui.js';
import { submitted } from './bits.js';
import { t } from '../words.js';

const question = shared(null);

// ask opens a dialog with { title, text, fields, verb, danger }, and resolves to the field values, or to
// null if the user cancels. Without verb, the dialog has only a Close button.
export const ask = what => new Promise(answer => question.set({ ...what, answer }));

function Question({ asked }) {
  const dialog = useRef();
  useLayoutEffect(() => dialog.current.showModal(), []);
  const end = values => {
    dialog.current?.close();
    if (question.get() === asked) question.set(null);
    asked.answer(values);
  };
  return html`<dialog ref=${dialog} aria-labelledby="question" onCancel=${() => end(null)}>
    <form class="stack" onSubmit=${submitted(end)}>
      <h2 id="question">${asked.title}</h2>
      ${asked.text && html`<p class="quiet">${asked.text}</p>`}
      ${asked.fields}
      <div class="row end">
        <button type="button" onClick=${() => end(null)}>${asked.verb ? t.cancel : t.close}</button>
        ${asked.verb && html`<button class=${asked.danger ? 'danger' : 'primary'}>${asked.verb}</button>`}
      </div>
    </form>
  </dialog>`;
}

export function Dialog() {
  const asked = question.use();
  return asked && html`<${Question} key=${asked.answer} asked=${asked} />`;
}

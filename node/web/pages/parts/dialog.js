// The modal dialog. Only one is open at a time.
import { html, shared, useLayoutEffect, useRef, useState } from '../lib/ui.js';
import { advisesForce } from '../lib/refusal.js';
import { Bar, Check, Code, Failure, Refused, submitted, valuesOf } from './bits.js';
import { Boundary } from './boundary.js';
import { refill, refusalIn } from './refusal.js';
import { t } from '../words.js';

const question = shared(null);

// ask opens a dialog with { title, text, fields, verb, danger }, and resolves to the field values, or to
// null if the user cancels. Without verb, the dialog has only a Close button. command(values) returns the equivalent
// command line. With attempt(values, isOpen), the dialog closes only once that has succeeded, and shows its error.
// A form that is forcible gains the field force when a refusal advises that. earlier has the { values, error } of a failed attempt.
// text may be a function of the values.
export const ask = what => new Promise(answer => question.set({ ...what, answer }));

function Question({ asked }) {
  const dialog = useRef(), form = useRef(), defaults = useRef();
  const [command, setCommand] = useState(), [attempt, setAttempt] = useState({}), [offersForce, setOffersForce] = useState(false);
  const textFor = values => (typeof asked.text === 'function' ? asked.text(values) : asked.text);
  const [text, setText] = useState(textFor({}));
  const followFields = () => {
    const values = valuesOf(form.current);
    setText(textFor(values));
    setCommand(asked.command?.(values));
  };
  const showRefusal = error => {
    if (!form.current) return;
    if (asked.forcible && advisesForce(error)) setOffersForce(true);
    setAttempt({ error: refusalIn(form.current, error, defaults.current) });
  };
  useLayoutEffect(() => {
    dialog.current.showModal();
    defaults.current = valuesOf(form.current);
    if (asked.earlier) {
      refill(form.current, asked.earlier.values);
      showRefusal(asked.earlier.error);
    }
    followFields();
  }, []);
  const end = values => {
    dialog.current?.close();
    if (question.get() === asked) question.set(null);
    asked.answer(values);
  };
  useLayoutEffect(() => {
    const cancel = () => end(null); // a dialog over another page would seem to be about that
    addEventListener('hashchange', cancel);
    return () => removeEventListener('hashchange', cancel);
  }, []);
  const submit = values => {
    if (!asked.attempt) return end(values);
    setAttempt({ busy: true });
    return asked.attempt(values, () => question.get() === asked).then(() => end(values), showRefusal);
  };
  return html`<dialog ref=${dialog} aria-labelledby="question" onCancel=${() => end(null)}>
    <form class="stack" ref=${form} data-forcible=${asked.forcible} onInput=${followFields} onSubmit=${submitted(submit)}>
      <h2 id="question">${asked.title}</h2>
      ${text && html`<p class="quiet">${text}</p>`}
      <${Refused.Provider} value=${attempt.error}><${Boundary}>${asked.fields}<//><//>
      ${offersForce && html`<${Check} label=${t.skipCheck} name="force" />`}
      ${command && html`<div class="stack tight"><small>${t.sameAsCommand}</small><${Code} text=${command} /></div>`}
      ${attempt.busy && html`<${Bar} label=${asked.title} />`}
      <${Failure} error=${!attempt.error?.field && attempt.error} />
      <div class="row end">
        <button type="button" onClick=${() => end(null)}>${asked.verb && !attempt.busy ? t.cancel : t.close}</button>
        ${asked.verb && html`<button disabled=${attempt.busy} class=${asked.danger ? 'danger' : 'primary'}>${asked.verb}</button>`}
      </div>
    </form>
  </dialog>`;
}

export function Dialog() {
  const asked = question.use();
  return asked && html`<${Question} key=${asked.answer} asked=${asked} />`;
}

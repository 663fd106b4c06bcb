// Small components that several views share.
import { createContext, html, useContext, useId, useState } from '../lib/ui.js';
import { hintOf } from '../lib/refusal.js';
import { Icon } from './icon.js';
import { t } from '../words.js';

export const Badge = ({ tone, children }) => html`<span class="badge ${tone}">${children}</span>`;

// Bar is a progress bar. It is indeterminate if part is undefined.
export const Bar = ({ part, label }) => html`
  <div class="bar ${part === undefined ? 'endless' : ''}" role="progressbar" aria-label=${label}
    aria-valuenow=${part === undefined ? part : Math.round(part * 100)}>
    <div style=${{ width: `${Math.min(1, part ?? 0.3) * 100}%` }}></div>
  </div>`;

// withCode sets the commands in a message of the agent, which stand between backticks.
export const withCode = text => text.split('`').map((part, i) => i % 2 ? html`<code>${part}</code>` : part);

export const Failure = ({ error, id }) => error && html`
  <div class="note bad" role="alert" id=${id}><p>${withCode(error.message)}</p>${hintOf(error) && html`<p>${withCode(hintOf(error))}</p>`}</div>`;

// Refused holds the refusal of a form, which the field that it names shows.
export const Refused = createContext();

export const Empty = ({ children }) => html`<div class="empty">${children}</div>`;

export const List = ({ rows }) => html`<dl class="facts">
  ${rows.filter(([, value]) => value).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`;

// Field is a labelled input. With options, given as { value: label }, it is a drop-down list.
export function Field({ label, hint, options, lines, ...rest }) {
  const id = useId(), refusal = useContext(Refused), error = refusal?.field && refusal.field === rest.name && refusal;
  const all = { id, 'aria-describedby': error ? `${id}-error` : hint && `${id}-hint`, 'aria-invalid': error ? true : undefined, ...rest };
  const typed = { autocomplete: 'off', autocapitalize: 'none', spellcheck: false, ...all };
  const choice = () => html`<select ...${all}>${Object.entries(options).map(([value, words]) => html`
    <option value=${value} defaultSelected=${value === rest.defaultValue}>${words}</option>`)}</select>`;
  return html`<div class="field">
    <label for=${id}>${label}</label>
    ${options ? choice() : lines ? html`<textarea rows=${lines} ...${typed} />` : html`<input ...${typed} />`}
    ${hint && html`<small id="${id}-hint">${hint}</small>`}
    <${Failure} error=${error} id="${id}-error" />
  </div>`;
}

export const Check = ({ label, hint, ...rest }) => html`<label class="check"><input type="checkbox" ...${rest} />${label}</label>
  ${hint && html`<small class="of-check">${hint}</small>`}`;

// Switch is a segmented control. Its options are [value, label] pairs.
export const Switch = ({ label, options, value, choose }) => html`
  <div class="switch" role="group" aria-label=${label}>
    ${options.map(([one, words]) => html`<button type="button" aria-pressed=${one === value} onClick=${() => choose(one)}>${words}</button>`)}
  </div>`;

// Code shows preformatted text with a copy button.
export function Code({ text }) {
  const [copied, setCopied] = useState();
  return html`<div class="code">
    <pre>${text}</pre>
    <button type="button" class="small" onClick=${() => navigator.clipboard.writeText(text).then(() => setCopied(text))}>
      <${Icon} name="copy" />${copied === text ? t.copied : t.copy}
    </button>
  </div>`;
}

export const valuesOf = form => Object.fromEntries(new FormData(form));

// submitted returns a submit handler that passes the form's values to then.
export const submitted = then => event => {
  event.preventDefault();
  then(valuesOf(event.target));
};

// Forms that start an operation, and the cards that offer them.
import { html } from '../lib/ui.js';
import { call } from '../lib/api.js';
import { sentence } from '../lib/format.js';
import { carryOut, changes, phaseOf, run } from '../lib/jobs.js';
import { usePoll } from '../lib/poll.js';
import { warningsOf } from '../lib/results.js';
import { Empty, Failure } from './bits.js';
import { ask } from './dialog.js';
import { t } from '../words.js';

export const currentGuests = async () => (await call('GET', '/v1/status')).vms;

// explainRefusal gives the agent's reason for refusing an action.
export const explainRefusal = (guest, action, label) => ask({ title: t.notPossible(label, guest.name), text: sentence(guest.refusals[action]) });

// operate opens a form, and runs work(values, tell, signal, force) as a job. The form stays open until the job reports
// progress or succeeds, and a job that fails later leads back to it, so that a refusal costs the user no input.
/**
 * @import { Tell, Values } from '../lib/types.js'
 * @param {{
 *   title: string, text?: string | ((values: Values) => string), verb?: string, fields?: unknown, danger?: boolean, forcible?: boolean,
 *   cancellable?: boolean, job?: object, earlier?: { values: Values, error: unknown },
 *   command: (values: Values) => string, work: (values: Values, tell: Tell, signal: AbortSignal, force: boolean) => Promise<unknown>,
 * }} form
 */
export function operate(form) {
  const { title, command, work, forcible, cancellable } = form;
  const split = typed => {
    const { force, ...others } = typed;
    return forcible ? [others, Boolean(force)] : [typed, false];
  };
  const attempt = (typed, isOpen) => new Promise((accept, refuse) => run({ title, cancellable, ...form.job }, async (tell, signal) => {
    const [values, force] = split(typed);
    let accepted = false;
    const report = news => { accepted = true; accept(); tell(news); };
    try {
      const result = await work(values, Object.assign(report, { allowCancel: tell.allowCancel }), signal, force);
      accept();
      return result;
    } catch (error) {
      if (!accepted && isOpen()) {
        tell({ hidden: true });
        return refuse(error);
      }
      if ((form.fields || forcible) && !signal.aborted) tell({ reopen: () => operate({ ...form, earlier: { values: typed, error } }) });
      throw error;
    }
  }));
  const commandOf = typed => {
    const [values, force] = split(typed);
    return command(values) + (force ? ' --force' : '');
  };
  return ask({ verb: t.save, ...form, command: commandOf, attempt });
}

// detached runs an operation that reports its phases, and returns its last message. The user can cancel it, but closing the page does not.
export function detached(path, options, tell, routing) {
  const each = now => tell({ detached: true, progress: now.progress || undefined, text: t.phases[phaseOf(now)] ?? phaseOf(now), warnings: warningsOf(now) });
  return carryOut(path, options, tell.allowCancel(), each, routing);
}

// useList polls a collection, and again after each job or a change of key. A backup target that is away delays its lists for a while.
/** @type {(path: string | false, every?: number, node?: string, key?: unknown) => { value?: any, error?: Error }} */
export const useList = (path, every = 10000, node = undefined, key = undefined) =>
  usePoll(path && (signal => call('GET', path, undefined, signal, { node })), every, [changes.use(), path, node, key], 90000);

export const choices = names => Object.fromEntries(names.map(name => [name, name]));

// Buttons takes [label, handler] pairs, and skips those that are false. subject completes the label for screen readers.
export const Buttons = ({ actions, subject }) => html`<div class="row">${(actions || []).filter(Boolean).map(([label, onClick]) => html`
  <button type="button" class="small" onClick=${onClick}>${label}<span class="unseen">: ${subject}</span></button>`)}</div>`;

export const Card = ({ title, actions, error, empty, children }) => html`<section class="card stack" data-card=${title}>
  <div class="row"><h2 class="grow">${title}</h2><${Buttons} actions=${actions} subject=${title} /></div>
  <${Failure} error=${error} />
  ${empty && html`<${Empty}>${empty}<//>`}
  ${children}
</section>`;

export const Item = ({ name, href, details, note, actions, children }) => html`<div class="row item" data-item=${name}>
  <div class="grow">
    <strong>${href ? html`<a href=${href}>${name}</a>` : name}</strong>
    ${details?.filter(Boolean).map(line => html`<small>${[line].flat().filter(Boolean).join(' · ')}</small>`)}
    ${note && html`<small>${note}</small>`}
  </div>
  ${children}
  <${Buttons} actions=${actions} subject=${name} />
</div>`;

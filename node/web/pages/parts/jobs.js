// Progress and results of the user's jobs.
import { html } from '../lib/ui.js';
import { dismiss, jobs } from '../lib/jobs.js';
import { Bar, Failure, withCode } from './bits.js';
import { Icon } from './icon.js';
import { t } from '../words.js';

const toneOf = job => job.error ? 'bad' : job.warnings?.length ? 'warn' : 'good';

const Job = ({ job }) => html`
  <div class="job card ${job.over ? toneOf(job) : ''}">
    <div class="row">
      ${job.over && html`<${Icon} name=${toneOf(job)} />`}
      <strong class="grow" role="status">${job.title}${job.over && !job.error && html`<span class="unseen">${t.done}</span>`}</strong>
      ${job.over && html`<button class="plain" aria-label=${t.close} onClick=${() => dismiss(job.id)}><${Icon} name="close" /></button>`}
      ${!job.over && job.cancel && html`<button class="small" onClick=${job.cancel}>${t.cancel}</button>`}
    </div>
    ${!job.over && html`<${Bar} part=${job.progress} label=${job.title} />`}
    ${job.text && !job.error && html`<p class="quiet">${job.text}</p>`}
    ${job.over && job.lines?.map(text => html`<p class="quiet">${text}</p>`)}
    ${job.warnings?.map(text => html`<p class="note warn">${withCode(text)}</p>`)}
    <${Failure} error=${job.error} />
    ${job.reopen && html`<div class="row end"><button class="small" onClick=${() => { dismiss(job.id); job.reopen(); }}>${t.backToForm}</button></div>`}
  </div>`;

export const Jobs = () => html`<aside class="jobs" aria-label=${t.jobs}>
  ${jobs.use().filter(job => !job.hidden).map(job => html`<${Job} key=${job.id} job=${job} />`)}</aside>`;

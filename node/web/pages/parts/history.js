// The jobs that have ended, on all hosts.
import { html, useState } from '../lib/ui.js';
import { moment, seconds } from '../lib/format.js';
import { Badge, Check, Empty, withCode } from './bits.js';
import { Card, Item, useList } from './operate.js';
import { t } from '../words.js';
import { history } from '../words/hosts.js';

/** @typedef {{ id: string, node: string, user?: string, started: string, ended: string, outcome: keyof typeof tones, reason?: string }} FinishedJob */

const tones = { done: 'good', failed: 'bad', cancelled: 'idle' };
const pageSize = 20;

/** @param {FinishedJob} job */
const durationOf = ({ started, ended }) => seconds(Math.max(0, Date.parse(ended) - Date.parse(started)) / 1000);

/** @param {{ titleOf: (job: FinishedJob) => string }} props */
export function FinishedJobs({ titleOf }) {
  const { value, error } = useList('/v1/jobs/finished', 5000);
  const [failedOnly, setFailedOnly] = useState(false);
  const [shown, setShown] = useState(pageSize);

  /** @type {FinishedJob[]} */
  const all = value ?? [];
  const jobs = all.filter(job => !failedOnly || job.outcome === 'failed');

  return html`<${Card} title=${history.title} error=${error}>
    <${Check} label=${history.failedOnly} checked=${failedOnly} onChange=${() => setFailedOnly(!failedOnly)} />
    ${value && !jobs.length && html`<${Empty}>${history.none}<//>`}
    ${jobs.slice(0, shown).map(job => html`
      <${Item} key=${job.id} name=${titleOf(job)} details=${[[moment(job.ended), t.on(job.node), job.user, history.took(durationOf(job))]]}
        note=${job.reason && withCode(job.reason)}>
        <${Badge} tone=${tones[job.outcome]}>${job.outcome}<//>
      <//>`)}
    ${jobs.length > shown && html`<button onClick=${() => setShown(shown + pageSize)}>${history.older}</button>`}
  <//>`;
}

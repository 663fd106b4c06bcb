// One failover, with its votes and the sequence of its steps.
import { html } from '../lib/ui.js';
import { moment, seconds } from '../lib/format.js';
import { Badge } from './bits.js';
import { Icon } from './icon.js';
import { t } from '../words.js';

const Vote = ({ tone, who, says }) => html`<li class="vote ${tone}"><${Icon} name=${tone} /><strong>${who}</strong><small>${says}</small></li>`;

// Span shows the duration of each phase as a stacked bar.
function Span({ parts }) {
  return html`<div class="span">
    <div aria-hidden="true">${parts.map(([, ms], i) => html`<i class="part-${i}" style=${{ flexGrow: Math.max(ms, 1) }}></i>`)}</div>
    <ul>${parts.map(([words, ms], i) => html`<li><i class="part-${i}"></i>${words} <b>${seconds(Math.max(ms, 0) / 1000)}</b></li>`)}</ul>
  </div>`;
}

export function Failover({ failover: { turn, steps, from, third, claimed, byHand, silentSince, running } }) {
  const began = silentSince ?? steps[0].at, asked = (claimed[0] ?? turn).at;
  const outcome = running?.kind === 'guest-resumed' ? t.resumed : t.booted;
  const offset = at => t.offset(((at - began) / 1000).toFixed(3));
  return html`<article class="card stack failover">
    <div class="row">
      <h3 class="grow">${t.tookOver(turn.node, turn.vm, from)}</h3>
      <span class="quiet">${moment(turn.at)}</span>
      <${Badge} tone=${running ? 'good' : 'warn'}>
        ${!running ? t.notStarted : silentSince ? t.after(outcome, seconds((running.at - began) / 1000)) : outcome}<//>
    </div>
    ${silentSince && running && html`<${Span} parts=${[[t.leaseRunsOut, asked - began], [t.voting, turn.at - asked], [t.starting, running.at - turn.at]]} />`}
    <ul class="votes" aria-label=${t.votes}>
      ${from && html`<${Vote} tone="idle" who=${from} says=${t.noVote} />`}
      <${Vote} tone="good" who=${turn.node} says=${t.ownVote} />
      <${Vote} tone="good" who=${byHand ? t.operator : t.thirdVote} says=${third ?? turn.message} />
    </ul>
    <ol class="steps">
      ${silentSince && html`<li class="bad"><time>${offset(began)}</time><span>${t.lastHeard(from)}</span></li>`}
      ${steps.map(step => html`<li class=${step === turn || step === running ? 'good' : step.severity === 'info' ? 'idle' : 'bad'}>
        <time datetime=${step.time}>${offset(step.at)}</time><span>${step.message}</span>
      </li>`)}
    </ol>
  </article>`;
}

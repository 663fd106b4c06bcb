// The layout around every view: navigation, overall status, and a banner when the node is unreachable.
import { html, useEffect, useLayoutEffect, useRef } from '../lib/ui.js';
import { clock } from '../lib/format.js';
import { endingWithPage, run } from '../lib/jobs.js';
import { verdictOf } from '../lib/pair.js';
import { to } from '../lib/route.js';
import { ask, Dialog } from './dialog.js';
import { Icon } from './icon.js';
import { Jobs } from './jobs.js';
import { showShortcuts, useShortcuts } from './shortcuts.js';
import { t } from '../words.js';

const root = document.documentElement;
root.style.colorScheme = localStorage.getItem('scheme') ?? '';

// A choice that equals the system's colour scheme is not stored, so the page follows the system again.
function turnLight() {
  const system = matchMedia('(prefers-color-scheme: dark)').matches ? 'dark' : 'light';
  const next = (root.style.colorScheme || system) === 'dark' ? 'light' : 'dark';
  root.style.colorScheme = next === system ? '' : next;
  localStorage.setItem('scheme', root.style.colorScheme);
}

function Silence({ pair: { self, hosts = [], at } }) {
  const others = hosts.filter(host => host.name !== self && host.reachable && host.console);
  return html`<div class="note bad silence" role="alert">
    <strong>${t.noContact}</strong>
    <p>${at ? t.stale(self, clock(at)) : t.noAnswer}</p>
    ${others.map(host => html`<p><a href=${host.console.url}>${t.tryOther(host.name)}</a></p>`)}
  </div>`;
}

export async function logOut(leave) {
  const titles = endingWithPage().map(job => job.title);
  if (titles.length > 0 && !await ask({ title: t.logOut, text: `${t.logOutEnds} ${titles.join(', ')}`, verb: t.logOut, danger: true })) return;
  await leave().catch(error => run({ title: t.logOut }, () => Promise.reject(error)));
}

export function Frame({ who, leave, pair, page, name, may, children }) {
  const verdict = verdictOf(pair), main = useRef(), cluster = pair.status?.cluster?.name ?? pair.self;
  const places = [
    ['', 'pair', pair.hosts?.length > 2 ? t.cluster : t.pair], ['guests', 'guests', t.guests], ['hosts', 'host', t.hosts], ['backups', 'archive', t.backups],
    ['jobs', 'list', t.jobsPage], ['timeline', 'time', t.timeline],
    ...may('administer') ? [['new', 'plus', t.newGuest], ['access', 'key', t.access]] : [],
  ];
  useShortcuts(pair);
  useEffect(() => { document.title = [verdict.text, cluster, 'vmctl'].filter(Boolean).join(' · '); }, [verdict.text, cluster]);
  useLayoutEffect(() => { main.current.focus({ preventScroll: true }); scrollTo(0, 0); }, [page, name]);
  return html`
    <header class="top">
      <a class="brand" href=${to()}><img src="icon.svg" alt="" /><strong>${cluster ?? 'vmctl'}</strong></a>
      <nav aria-label=${t.pages}>
        ${places.map(([place, icon, words]) => html`
          <a href=${to(place)} aria-current=${page === place ? 'page' : undefined}><${Icon} name=${icon} />${words}</a>`)}
      </nav>
      <a class="badge ${verdict.tone}" href=${to()}><span role="status">${verdict.text}</span></a>
      <a class="who quiet" href=${to('account')} title=${who.name}><${Icon} name="user" /><span>${who.name}</span></a>
      <button class="plain wide-only" aria-label=${t.shortcuts} title=${t.shortcuts} onClick=${showShortcuts}><${Icon} name="keys" /></button>
      <button class="plain" aria-label=${t.lightOrDark} title=${t.lightOrDark} onClick=${turnLight}><${Icon} name="moon" /></button>
      <button class="plain" aria-label=${t.logOut} title=${t.logOut}
        onClick=${() => logOut(leave)}><${Icon} name="leave" /></button>
    </header>
    <main ref=${main} tabindex="-1" class=${pair.error ? 'stale' : ''}>
      ${pair.error && html`<${Silence} pair=${pair} />`}
      ${children}
    </main>
    <${Jobs} /><${Dialog} />`;
}

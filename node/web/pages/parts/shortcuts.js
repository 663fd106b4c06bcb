// Keyboard shortcuts for navigation.
import { html, useEffect, useRef } from '../lib/ui.js';
import { go } from '../lib/route.js';
import { Field } from './bits.js';
import { ask } from './dialog.js';
import { t } from '../words.js';

export const showShortcuts = () => ask({
  title: t.shortcuts,
  fields: html`<dl class="facts">${Object.entries(t.keys).map(([key, words]) => html`<dt><kbd>${key}</kbd></dt><dd>${words}</dd>`)}</dl>`,
});

async function findGuest(names) {
  const fields = html`<${Field} label=${t.name} name="name" list="guests" required />
    <datalist id="guests">${names.map(name => html`<option value=${name} />`)}</datalist>`;
  const typed = (await ask({ title: t.findGuest, fields, verb: t.open }))?.name;
  if (typed) go('guests', names.includes(typed) ? typed : names.find(name => name.includes(typed)) ?? typed);
}

export function useShortcuts(pair) {
  const names = useRef();
  names.current = pair.status?.vms.map(guest => guest.name) ?? [];
  useEffect(() => {
    const keys = {
      p: () => go(), g: () => go('guests'), t: () => go('timeline'), n: () => go('new'), a: () => go('access'), '?': showShortcuts,
      '/': () => findGuest(names.current), k: () => document.querySelector('a[rel=prev]')?.click(), j: () => document.querySelector('a[rel=next]')?.click(),
    };
    const pressed = event => {
      if (!keys[event.key] || event.ctrlKey || event.metaKey || event.altKey || event.target.closest('form, dialog, input, select, .glass')) return;
      if (document.querySelector('.glass') && !event.target.matches('.glass-bar')) return; // the keys may be meant for the guest
      event.preventDefault();
      keys[event.key]();
    };
    addEventListener('keydown', pressed);
    return () => removeEventListener('keydown', pressed);
  }, []);
}

// A guest's VNC screen, with keyboard and mouse.
import { html, useEffect, useRef } from '../lib/ui.js';
import { lineOf } from '../lib/api.js';
import { run } from '../lib/jobs.js';
import { type, untypable } from '../lib/keys.js';
import { Field } from './bits.js';
import { ask } from './dialog.js';
import { Glass, useLine } from './glass.js';
import { t } from '../words.js';

export function Screen({ guest }) {
  const inside = useRef(), viewer = useRef();
  const hadKeyboard = useRef(false); // a canvas that a reconnect removes takes the focus with it
  useEffect(() => {
    const note = ({ target }) => { hadKeyboard.current = inside.current?.contains(target); };
    addEventListener('focusin', note);
    return () => removeEventListener('focusin', note);
  }, []);
  const line = useLine(guest, async (signal, opened) => {
    const { default: RFB } = await import('../vendor/novnc/core/rfb.js');
    signal.throwIfAborted();
    const rfb = Object.assign(new RFB(inside.current, lineOf(guest.uuid, 'screen')), { scaleViewport: true, background: 'none' });
    const hangUp = () => rfb.disconnect();
    signal.addEventListener('abort', hangUp);
    rfb.addEventListener('connect', () => {
      if (!inside.current) return; // the user has left the page, but the abort has not fired yet
      viewer.current = rfb;
      Object.assign(inside.current.querySelector('canvas'), { tabIndex: 0, role: 'application', ariaLabel: t.screenOf(guest.name) });
      if (hadKeyboard.current) rfb.focus();
      opened();
    });
    await new Promise(ended => rfb.addEventListener('disconnect', ended));
    signal.removeEventListener('abort', hangUp);
    if (viewer.current === rfb) viewer.current = null;
  });
  const press = (key, down) => {
    if (!viewer.current) throw new Error(t.screenGone);
    viewer.current.sendKey(key, null, down);
  };
  const paste = () => ask({
    title: t.pasteAsKeys, verb: t.typeIt,
    fields: html`<${Field} label=${t.text} hint=${t.pasteHint} name="text" lines="4" required />`,
    attempt: async values => {
      const text = values.text.replaceAll('\r', '');
      if (untypable(text)) throw Object.assign(new Error(t.noKeyFor(untypable(text))), { field: 'text' });
      run({ title: t.pasteAsKeys, cancellable: true }, (tell, signal) => type(text, press, tell, signal));
    },
  }).then(() => viewer.current?.focus());
  const salute = async () => {
    if (await ask({ title: t.ctrlAltDel, text: t.ctrlAltDelText, verb: t.send })) viewer.current?.sendCtrlAltDel();
    viewer.current?.focus();
  };
  return html`<${Glass} kind="screen" ...${{ line, inside }}>
    <button class="small" disabled=${!line.open} onClick=${salute}>${t.ctrlAltDel}</button>
    <button class="small" disabled=${!line.open} onClick=${paste}>${t.pasteAsKeys}</button>
    ${document.fullscreenEnabled && html`
      <button class="small" disabled=${!line.open} onClick=${() => inside.current.requestFullscreen()}>${t.fullScreen}</button>`}
  <//>`;
}

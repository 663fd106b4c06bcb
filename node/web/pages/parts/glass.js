// The frame of a screen or a serial line, which connects again wherever the guest runs.
import { html, useEffect, useRef, useState } from '../lib/ui.js';
import { pause } from '../lib/poll.js';
import { Badge } from './bits.js';
import { t } from '../words.js';

// useLine keeps connect(signal, opened) going; that ends with its connection, and may say why.
export function useLine(guest, connect) {
  const [line, setLine] = useState({});
  const there = !['stopped', 'unknown', 'frozen'].includes(guest.state);
  useEffect(() => {
    setLine({});
    if (!there) return undefined;
    const end = new AbortController(), tell = news => end.signal.aborted || setLine(news);
    (async () => {
      while (!end.signal.aborted) {
        tell({ why: await connect(end.signal, () => tell({ open: true })).catch(error => error.message) });
        await pause(1500);
      }
    })();
    return () => end.abort();
  }, [there, guest.owner, guest.epoch]);
  return there ? line : { why: t.notRunning };
}

export function Glass({ line, inside, kind, children }) {
  const bar = useRef();
  // Every other key is the guest's, Tab too.
  const leave = event => {
    if (!event.ctrlKey || event.key !== ']') return;
    event.preventDefault();
    event.stopPropagation();
    bar.current.focus();
  };
  return html`<div class="stack tight">
    <div class="row glass-bar" ref=${bar} tabindex="-1">
      <${Badge} tone=${line.open ? 'good' : 'idle'}>${line.open ? t.connected : line.why || t.connecting}<//>
      <small class="grow"><span class="wide-only">${t.leaveGlass}</span></small>
      ${children}
    </div>
    <div class="glass ${kind}" onKeyDownCapture=${leave}><div ref=${inside}></div></div>
  </div>`;
}

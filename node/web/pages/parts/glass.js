// The container for a VNC screen or serial console. It reconnects after a migration or failover.
import { html, useEffect, useRef, useState } from '../lib/ui.js';
import { pause } from '../lib/poll.js';
import { Badge } from './bits.js';
import { t } from '../words.js';

// useLine calls connect(signal, opened) in a loop while the guest runs. connect resolves when its
// connection closes, optionally with the reason.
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
  // Ctrl+] releases the keyboard. All other keys go to the guest, including Tab.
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

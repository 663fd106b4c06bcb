// A guest's serial console, preceded by the tail of its log.
import { html, useEffect, useRef } from '../lib/ui.js';
import { lineOf, ofGuest, request } from '../lib/api.js';
import { Glass, useLine } from './glass.js';

const replayed = 64 << 10;
const fontFamily = 'ui-monospace, "SF Mono", Menlo, Consolas, "DejaVu Sans Mono", monospace';

async function openTerminal(inside, name, signal) {
  const { Terminal } = await import('../vendor/xterm/xterm.mjs');
  const log = await (await request('GET', ofGuest(name, 'logs'), undefined, signal)).arrayBuffer();
  signal.throwIfAborted();
  const fontSize = inside.clientWidth < 600 ? 11 : 14;
  // The link handler does nothing, because links in a guest's output are untrusted.
  const terminal = new Terminal({
    rows: 26, fontSize, fontFamily, lineHeight: 1.15, minimumContrastRatio: 4.5, theme: { background: '#0b0e13' }, linkHandler: { activate() {} },
  });
  terminal.open(inside);
  const cell = inside.querySelector('.xterm-screen').offsetWidth / terminal.cols;
  const fit = new ResizeObserver(() => terminal.resize(Math.max(20, Math.floor((inside.clientWidth - 14) / cell)), terminal.rows));
  fit.observe(inside);
  // The terminal replies to query sequences in the log. Replay the log before connecting, so that the
  // replies do not reach the guest.
  const ready = new Promise(written => terminal.write(new Uint8Array(log.slice(-replayed)), written));
  return { terminal, ready, close() { fit.disconnect(); terminal.dispose(); } };
}

export function Serial({ guest }) {
  const inside = useRef(), shown = useRef();
  useEffect(() => () => shown.current?.close(), []);
  const line = useLine(guest, async (signal, opened) => {
    shown.current ??= await openTerminal(inside.current, guest.uuid, signal);
    await shown.current.ready;
    signal.throwIfAborted();
    const { terminal } = shown.current, socket = new WebSocket(lineOf(guest.uuid, 'serial'));
    // A terminal also answers the guest's queries. Those of a person who only watches would garble the typist's input.
    const typing = terminal.onData(keys =>
      inside.current?.contains(document.activeElement) && socket.readyState === WebSocket.OPEN && socket.send(new TextEncoder().encode(keys)));
    const hangUp = () => { typing.dispose(); socket.onmessage = null; socket.close(); };
    signal.addEventListener('abort', hangUp);
    Object.assign(socket, { binaryType: 'arraybuffer', onopen: opened, onmessage: ({ data }) => terminal.write(new Uint8Array(data)) });
    const { reason } = await new Promise(closed => { socket.onclose = closed; });
    signal.removeEventListener('abort', hangUp);
    typing.dispose();
    return reason;
  });
  return html`<${Glass} kind="serial" ...${{ line, inside }} />`;
}

// A graph of time series. Missing samples appear as gaps.
import { html, useState } from '../lib/ui.js';
import { clock, weekTime } from '../lib/format.js';
import { t } from '../words.js';

const width = 600, height = 100;

// runsOf splits [time, value] points into contiguous runs at each gap.
function runsOf(points, step) {
  const runs = [];
  points.forEach((point, i) => i && point[0] - points[i - 1][0] < 2.5 * step ? runs.at(-1).push(point) : runs.push([point]));
  return runs;
}

// Graph draws series, each given as { label, points }. least is the minimum range of the y-axis.
export function Graph({ title, series, format, least, from, until, step }) {
  const [pointed, point] = useState();
  const all = series.flatMap(one => one.points), most = Math.max(0, ...all.map(([, value]) => value));
  const top = least * 2 ** Math.max(0, Math.ceil(Math.log2(most / least)));
  const x = time => ((time - from) / (until - from) * width).toFixed(1), y = value => (height - value / top * height).toFixed(1);
  const line = run => `M${run.map(([time, value]) => `${x(time)} ${y(value)}`).join('L')}h0`;
  const shown = one => one.points.findLast(([time]) => Math.abs(time - (pointed ?? until)) < (pointed ? 0.6 : 2.5) * step);
  const when = until - from > 7200e3 ? weekTime : clock;
  const follow = event => {
    const box = event.currentTarget.getBoundingClientRect();
    point(from + (event.clientX - box.left) / box.width * (until - from));
  };
  return html`<figure class="graph card">
    <figcaption class="row">
      <strong class="grow">${title}</strong>
      ${series.map((one, i) => html`
        <span class="series-${i % 8}">${one.label && html`<i></i>${one.label} `}<b>${shown(one) ? format(shown(one)[1]) : '–'}</b></span>`)}
    </figcaption>
    <small>${all.length ? format(top) : t.noFigures}</small>
    <svg viewBox="0 0 ${width} ${height}" preserveAspectRatio="none" role="img" aria-label=${all.length ? t.highest(title, format(most)) : t.noFigures}
      onPointerMove=${follow} onPointerLeave=${() => point()}>
      <path class="grid" d="M0 0H${width}M0 ${height / 2}H${width}M0 ${height}H${width}${pointed ? `M${x(pointed)} 0V${height}` : ''}" />
      ${series.map((one, i) => runsOf(one.points, step).map(run => html`<g class="series-${i % 8}">
        <path class="area" d="${line(run)}V${height}H${x(run[0][0])}z" /><path class=${run.length > 1 ? 'line' : 'line dot'} d=${line(run)} />
      </g>`))}
    </svg>
    <div class="axis"><small>${when(from)}</small><small>${pointed && when(pointed)}</small><small>${when(until)}</small></div>
  </figure>`;
}

// seriesOf extracts one metric from each point of a history.
export const seriesOf = (history, from, label, pick) => ({
  label, points: history.map(one => [Date.parse(one.time), pick(one)]).filter(([time, value]) => time >= from && Number.isFinite(value)),
});

export const graphPoints = 180;

// frameOf returns the time range and step for a graph of the last hours. The history has one point per
// minute for the last day, and one per ten minutes before that.
export function frameOf(hours) {
  const until = Date.now(), span = hours * 3600e3;
  return { from: until - span, until, step: Math.max(60e3, span / graphPoints) };
}

// Formatting of numbers and times for display.
import { t } from '../words.js';

const number = (value, digits) => value.toLocaleString(t.language, { maximumFractionDigits: digits });

export function bytes(value) {
  const step = Math.max(0, Math.min(4, Math.floor(Math.log2(value || 1) / 10)));
  const scaled = value / 1024 ** step;
  return `${number(scaled, scaled < 10 ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][step]}`;
}

export const rate = value => `${bytes(value)}/s`;
export const percent = part => `${number(part * 100, part < 0.1 ? 1 : 0)} %`;

export function seconds(value) {
  if (value < 0.1) return `${number(value * 1000, 0)} ms`;
  if (value < 90) return `${number(value, value < 10 ? 1 : 0)} s`;
  if (value < 5400) return `${number(value / 60, 0)} min`;
  return value < 172800 ? `${number(value / 3600, 0)} h` : `${number(value / 86400, 0)} d`;
}

const written = (time, options) => new Date(time).toLocaleString(t.language, { hourCycle: 'h23', ...options });

export const clock = time => written(time, { timeStyle: 'medium' });
export const day = time => written(time, { weekday: 'long', day: 'numeric', month: 'long' });
export const moment = time => written(time, { dateStyle: 'medium', timeStyle: 'short' });
// zonedMoment is for a time that follows from a schedule, which the hosts read in their own zone.
export const zonedMoment = time => written(time, { day: 'numeric', month: 'short', year: 'numeric', hour: '2-digit', minute: '2-digit', timeZoneName: 'short' });
export const exactMoment = time => written(time, { dateStyle: 'medium', timeStyle: 'medium' });
export const weekTime = time => written(time, { weekday: 'short', hour: '2-digit', minute: '2-digit' });
export const sentence = text => text.charAt(0).toUpperCase() + text.slice(1) + (/[.!?]$/.test(text) ? '' : '.');

// sizeAndUse describes a disk's file, or else gives the size in its spec.
export const sizeAndUse = (file, size) => !file?.size_bytes ? size
  : file.used_bytes === undefined ? bytes(file.size_bytes) : t.sizeUsed(bytes(file.size_bytes), bytes(file.used_bytes));

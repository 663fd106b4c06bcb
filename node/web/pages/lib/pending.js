// Words a guest's pending changes.
import { t } from '../words.js';

/** @typedef {{ field: string, from: string, to: string }} Difference */

/** @type {Record<string, string>} */
const itemNames = { nics: 'NIC', disks: t.disk, cdroms: t.cd, devices: t.device };

/** @param {Difference} difference */
const arrow = ({ from, to }) => `${from || '–'} → ${to || '–'}`;

/**
 * pendingRows returns a row for each setting, and one for all fields of a NIC, disk, CD drive or device.
 * @param {Difference[]} differences
 */
export function pendingRows(differences) {
  const groups = Map.groupBy(differences, ({ field }) => field.match(/^(?:nics|disks|cdroms|devices)\.\d+(?=\.)/)?.[0] ?? field);

  return [...groups].map(([path, group]) => {
    if (path === group[0].field) return [path, arrow(group[0])];

    const [list, number] = path.split('.');
    const isNew = group.every(({ from }) => !from);
    const parts = group.filter(({ to }) => !isNew || to !== 'false').map(one => `${one.field.slice(path.length + 1)} ${isNew ? one.to : arrow(one)}`);
    return [`${itemNames[list]} ${number}`, parts.join(' · ') || arrow(group[0])];
  });
}

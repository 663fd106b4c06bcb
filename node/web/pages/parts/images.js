// The images on a node: upload, download, and the import of guests.
import { html, useId } from '../lib/ui.js';
import { call, stream, upload } from '../lib/api.js';
import { commandLine, withoutEmpty } from '../lib/command.js';
import { bytes, moment } from '../lib/format.js';
import { Check, Field } from './bits.js';
import { Card, detached, Item, operate, useList } from './operate.js';
import { t } from '../words.js';

// ImageField asks for an image's name or a path on a node, and suggests the images of all nodes.
export function ImageField({ node, ...rest }) {
  const id = useId(), images = useList('/v1/images?all=true', 0, node).value ?? [];
  // A path tells two sources of one name apart.
  const needsPath = image => image.node === node && images.some(other => other.name === image.name && other.url !== image.url);
  const values = new Set(images.map(image => needsPath(image) ? image.path : image.name));
  return html`<${Field} hint=${t.imageOn(node)} list=${id} ...${rest} />
    <datalist id=${id}>${[...values].map(value => html`<option value=${value} />`)}</datalist>`;
}

// fetched downloads an image URL, as the CLI does, and returns the local path. A path is returned unchanged.
export async function fetched(url, tell, signal, node) {
  if (!/^https?:\/\//.test(url)) return url;
  const each = now => tell({ text: t.fetching, progress: now.total_bytes ? now.done_bytes / now.total_bytes : undefined });
  const last = await stream('POST', '/v1/images', { url }, signal, each, { node });
  if (!last?.image) throw new Error(t.brokenOff);
  return last.image.path;
}

// onUploaded gets the new image.
export const uploadImage = (node, onUploaded) => operate({
  title: t.uploadTo(node), text: t.uploadText, verb: t.upload, cancellable: true,
  fields: html`<${Field} label=${t.file} name="file" type="file" required /><${Check} label=${t.replaceImage} name="replace" />`,
  command: ({ file }) => commandLine('image upload', [file?.name || 'FILE'], { node }),
  work: async ({ file, replace }, tell, signal) => {
    // The agent decides, but a browser hears of that only after it has begun to send, when the form has closed.
    const images = replace ? [] : await call('GET', '/v1/images', undefined, signal, { node });
    if (images.some(image => image.url.startsWith('upload:') && image.name === file.name)) {
      throw Object.assign(new Error(t.existsOn(file.name, node)), { field: 'file' });
    }
    const onSent = sent => tell({ progress: sent / file.size, text: t.partOf(bytes(sent), bytes(file.size)) });
    const image = await upload(file, node, signal, onSent, '/v1/images/upload', { if_absent: !replace });
    onUploaded?.(image);
  },
});

export function importGuest(node, path = '') {
  const options = ({ name, bridge, start }) => withoutEmpty({ name, bridge, start: Boolean(start) });
  operate({
    title: t.importOn(node), text: t.importText, verb: t.importVerb, forcible: true, cancellable: true,
    fields: html`<${ImageField} label=${t.file} hint=${t.importHint(node)} name="path" node=${node} defaultValue=${path} required />
      <${Field} label=${t.name} hint=${t.importNameHint} name="name" /><${Field} label=${t.bridge} hint=${t.importBridgeHint} name="bridge" />
      <${Check} label=${t.startAtOnce} name="start" />`,
    command: values => commandLine('import', [values.path || 'FILE'], { ...options(values), node }),
    work: async (values, tell, signal, force) => {
      const { foreign } = await detached('/v1/import', { path: await fetched(values.path, tell, signal, node), ...options(values), force }, tell, { node });
      return { warnings: [...foreign?.notes ?? [], ...foreign?.left?.map(t.notImported) ?? []] };
    },
  });
}

const remove = (node, { name, url }) => operate({
  title: t.removeNamed(name), text: t.removeImageText, verb: t.remove, danger: true,
  command: () => commandLine('image rm', [name], { node }),
  work: () => call('DELETE', `/v1/images?name=${encodeURIComponent(url)}`, undefined, undefined, { node }),
});

export function Images({ node }) {
  const { value, error } = useList('/v1/images', 30000, node);
  return html`<${Card} title=${t.imagesOn(node)} error=${error} empty=${value?.length === 0 && t.noImages} actions=${[[t.upload, () => uploadImage(node)]]}>
    ${value?.map(image => html`<${Item} name=${image.name} details=${[[bytes(image.bytes), moment(image.fetched)], image.path]}
      actions=${[!/\.iso$/i.test(image.path) && [t.importVerb, () => importGuest(node, image.path)], [t.remove, () => remove(node, image)]]} />`)}
  <//>`;
}

// Converts the form for a new guest into an API spec and the equivalent command line. Both leave to the agent what the user has not chosen.
import { optionList, quoted, withoutEmpty, wordsOf } from './command.js';

export function wishOf(form) {
  const spec = { name: form.name }, lines = [`vmctl vm create ${quoted(form.name || 'NAME')}`];
  const say = (flag, value) => lines.push(`--${flag} ${quoted(value)}`);
  const plain = (word, value = form[word]) => { if (value) { spec[word] = value; say(word, String(value)); } };
  if (form.host) say('node', form.host);
  if (form.os !== 'linux') plain('os');
  if (form.firmware === 'secure') {
    spec.secure_boot = true;
    lines.push('--secure-boot');
  } else if (form.firmware) {
    plain('firmware');
    if (form.os !== 'linux') {
      spec.secure_boot = false;
      lines.push('--secure-boot=false');
    }
  }
  plain('cpus', Number(form.cpus));
  plain('memory');
  const disk = Object.entries({ image: form.image, size: form.size }).filter(([, value]) => value);
  if (disk.length) {
    if (form.pool) disk.push(['pool', form.pool]);
    spec.disks = [Object.fromEntries(disk)];
    say('disk', disk.map(word => word.join('=')).join(','));
  }
  if (form.cdrom) {
    spec.cdroms = [{ image: form.cdrom }];
    say('cdrom', form.cdrom);
  }
  if (form.network === 'bridge') {
    const nic = withoutEmpty({ bridge: form.bridge, vlan: Number(form.vlan) });
    spec.nics = [{ type: 'bridge', ...nic }];
    say('nic', optionList(nic));
    for (const [key, value] of Object.entries(withoutEmpty({ ip: form.ip && [form.ip], gateway: form.gateway, dns: form.dns && wordsOf(form.dns) }))) {
      spec.cloud_init = { ...spec.cloud_init, [key]: value };
      [value].flat().forEach(one => say(key, one));
    }
  } else if (form.network === 'user') {
    spec.nics = [{ type: 'user' }];
    say('nic', 'user');
  }
  plain('display');
  ['kernel', 'initrd', 'append'].forEach(word => plain(word));
  if (form.user) {
    spec.cloud_init = { ...spec.cloud_init, user: form.user };
    say('user', form.user);
  }
  if (form.password) {
    spec.cloud_init = { ...spec.cloud_init, password: form.password };
    say('password', '-');
  }
  if (form.key) {
    spec.cloud_init = { ...spec.cloud_init, ssh_keys: [form.key] };
    say('ssh-key', form.key);
  }
  if (form.protection) {
    spec.protection = { level: form.protection };
    say('protection', form.protection);
  }
  if (form.protection === 'resume' && form.durable === false) {
    spec.protection.durable = false;
    lines.push('--durable=false');
  }
  if (form.force) lines.push('--force');
  if (form.start) lines.push('--start');
  return { spec, command: lines.join(' \\\n  ') };
}

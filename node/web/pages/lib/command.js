// Command lines for display next to the forms.

export const quoted = word => /^[\w@%+=:,./-]+$/.test(word) ? word : `'${String(word).replaceAll("'", "'\\''")}'`;

// commandLine joins arguments and flags. A flag that is true has no value, one that is a list is repeated, and one
// that is false or empty is left out.
export function commandLine(command, args = [], flags = {}) {
  const given = Object.entries(flags).filter(([, value]) => value)
    .flatMap(([name, value]) => value === true ? `--${name}` : [value].flat().map(one => `--${name} ${quoted(one)}`));
  return ['vmctl', command, ...args.map(quoted), ...given].join(' ');
}

export const withoutEmpty = values => Object.fromEntries(Object.entries(values).filter(([, value]) => value));

// optionList formats the options of a disk or NIC.
export const optionList = values => Object.entries(withoutEmpty(values)).map(([key, value]) => `${key.replaceAll('_', '-')}=${value}`).join(',');

export const wordsOf = text => text?.split(/[\s,]+/).filter(Boolean) ?? [];

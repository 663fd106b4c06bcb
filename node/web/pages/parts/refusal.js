// Shows a refusal within its form.
import { fitRefusal } from '../lib/refusal.js';
import { t } from '../words.js';

/** @import { FormField, Refusal } from '../lib/refusal.js' */

/**
 * @param {HTMLFormElement} form
 * @returns {HTMLInputElement[]}
 */
const inputsOf = form => [...form.querySelectorAll('[name]:not([type=hidden], [type=radio])')].map(input => /** @type {HTMLInputElement} */ (input));

/**
 * refusalIn words a refusal for a form, and moves the cursor to the field at fault.
 * @param {HTMLFormElement} form
 * @param {Refusal} refusal
 * @param {Record<string, unknown>} defaults The values with which the form began.
 */
export function refusalIn(form, refusal, defaults) {
  const values = new FormData(form);

  /** @type {FormField[]} */
  const fields = inputsOf(form).map(input => ({
    name: input.name,
    label: input.labels?.[0]?.textContent ?? input.name,
    flag: input.dataset.flag ?? input.name,
    key: input.dataset.key,
    isCheck: input.type === 'checkbox',
    isChanged: String(values.get(input.name) ?? '') !== String(defaults[input.name] ?? ''),
  }));
  const force = { name: 'force', label: t.skipCheck, flag: 'force', isCheck: true, isChanged: false };
  const fitted = fitRefusal(refusal, 'forcible' in form.dataset ? [...fields, force] : fields);

  const input = inputsOf(form).find(one => one.name === fitted.field);
  input?.closest('details')?.setAttribute('open', '');
  input?.focus();
  return fitted;
}

/**
 * refill gives a form the values that the user had entered before.
 * @param {HTMLFormElement} form
 * @param {Record<string, string>} values
 */
export function refill(form, values) {
  for (const input of inputsOf(form)) {
    if (input.type === 'checkbox') {
      input.checked = input.name in values;
    } else if (input.type !== 'file') {
      input.value = values[input.name] ?? '';
    }
  }
}

// Fits a refusal of the agent to the form that has caused it.
import { advice } from '../words/advice.js';

/**
 * @typedef {{ message: string, reason?: string, hint?: string, code?: string, cause?: string, field?: string }} Refusal
 * @typedef {{ name: string, label: string, flag: string, key?: string, isCheck: boolean, isChanged: boolean }} FormField
 */

const flagWithValue = /(?<![\w-])--([a-z][a-z-]*)(?: [A-Z][A-Z-]+\b)?/g;

/**
 * hintOf advises a page of the console if that can do what the agent's hint has a command for.
 * @param {Refusal} refusal
 */
export const hintOf = ({ cause = '', hint = '' }) => advice[cause] ?? hint;

/**
 * inFormWords replaces the flags that the form has with their labels. Commands, which stand between backticks, stay.
 * @param {string} text
 * @param {FormField[]} fields
 */
function inFormWords(text, fields) {
  /** @type {(whole: string, flag: string) => string} */
  const labelOf = (whole, flag) => {
    const field = fields.find(one => one.flag === flag);
    return field ? `“${field.label}”` : whole;
  };
  return text.split('`').map((part, i) => i % 2 ? part : part.replace(flagWithValue, labelOf)).join('`');
}

/**
 * fieldAtFault takes the agent's word. Failing that, invalid input is due to the only field that the user has changed.
 * @param {Refusal} refusal
 * @param {FormField[]} fields
 */
function fieldAtFault({ field, code }, fields) {
  const changed = fields.filter(one => one.isChanged);
  const suspect = code === 'usage' && changed.length === 1 ? changed[0] : undefined;
  const lastKey = field?.split('.').at(-1);
  const found = fields.find(one => field && one.key === field) ?? fields.find(one => one.name === lastKey) ?? suspect;
  return found && !found.isCheck ? found.name : undefined;
}

/**
 * @param {Refusal} refusal
 * @param {FormField[]} fields
 * @returns {Refusal} Its field is set only if the form can show the refusal there.
 */
export const fitRefusal = (refusal, fields) => ({
  message: inFormWords(refusal.reason ?? refusal.message, fields),
  hint: inFormWords(hintOf(refusal), fields),
  field: fieldAtFault(refusal, fields),
});

/** @param {Refusal} refusal */
export const advisesForce = ({ message, hint = '' }) => `${message} ${hint}`.includes('--force');

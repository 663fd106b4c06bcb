// Typing a text on a guest's keyboard, which is taken to be a US one.
import { pause } from './poll.js';

const shift = 0xffe1;
const named = { '\n': 0xff0d, '\t': 0xff09 };
const shifted = /[A-Z~!@#$%^&*()_+{}|:"<>?]/;

// A keyboard's buffer holds a few keys, and a busy guest empties it late.
const keyEvery = 25;

// untypable is the first character of a text for which there is no key.
export const untypable = text => text.match(/[^\x20-\x7e\n\t]/u)?.[0];

// type has press(key, down) press one key after the other.
export async function type(text, press, tell, signal) {
  for (const [i, character] of [...text].entries()) {
    signal.throwIfAborted();
    const keys = [...shifted.test(character) ? [shift] : [], named[character] ?? character.charCodeAt(0)];
    keys.forEach(key => press(key, true));
    keys.reverse().forEach(key => press(key, false));
    tell({ progress: (i + 1) / text.length });
    await pause(keyEvery);
  }
}

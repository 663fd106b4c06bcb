// Types text on a guest's keyboard, assuming a US layout.
import { pause } from './poll.js';

const shift = 0xffe1;
const named = { '\n': 0xff0d, '\t': 0xff09 };
const shifted = /[A-Z~!@#$%^&*()_+{}|:"<>?]/;

// The delay between keys, in ms. The keyboard buffer holds only a few keys, and a busy guest drains it slowly.
const keyEvery = 25;

// untypable returns the first character of text that has no key, if there is one.
export const untypable = text => text.match(/[^\x20-\x7e\n\t]/u)?.[0];

// type sends text one key at a time through press(key, down).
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
